//! Every field of a request, image property and extra spec takes effect or is refused by name.

use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, BOB, Cloud, PUBLIC_KEY, merged, on_cloud};
use super::hosts::on_hosts;
use super::moves::request;

/// An image property, a value that is refused, and one that describes every guest. Those that begin with `hw_` or
/// `os_` are extra specs too.
const HARDWARE: &[[&str; 3]] = &[
    ["hw_boot_menu", "true", "False"],
    ["hw_cdrom_bus", "usb", "scsi"],
    ["hw_cpu_cores", "2", "1"],
    ["hw_cpu_dedicated_mask", "0", ""],
    ["hw_cpu_max_sockets", "0", "4"],
    ["hw_cpu_policy", "dedicated", "shared"],
    ["hw_cpu_realtime", "yes", "no"],
    ["hw_cpu_sockets", "2", "1"],
    ["hw_cpu_thread_policy", "isolate", "prefer"],
    ["hw_cpu_threads", "2", "1"],
    ["hw_emulation_architecture", "aarch64", "x86_64"],
    ["hw_emulator_threads_policy", "isolate", ""],
    ["hw_ephemeral_encryption", "true", "false"],
    ["hw_firmware_stateless", "true", "false"],
    ["hw_hide_hypervisor_id", "true", "false"],
    ["hw_locked_memory", "true", "false"],
    ["hw_maxphysaddr_mode", "emulate", ""],
    ["hw_mem_encryption", "true", "false"],
    ["hw_mem_page_size", "large", "small"],
    ["hw_numa_nodes", "2", ""],
    ["hw_pmem", "4GB", ""],
    ["hw_redirected_usb_ports", "1", "0"],
    ["hw_rng_allowed", "False", "True"],
    ["hw_rng_model", "other", "virtio"],
    ["hw_rng_rate_bytes", "8", "0"],
    ["hw_serial_port_count", "2", "1"],
    ["hw_sound_model", "ac97", ""],
    ["hw_tpm_model", "tpm-crb", ""],
    ["hw_usb_model", "qemu-xhci", "none"],
    ["hw_viommu_model", "intel", ""],
    ["hw_vm_mode", "xen", "hvm"],
    ["hw_watchdog_action", "pause", "disabled"],
    ["os_secure_boot", "required", "optional"],
    ["architecture", "aarch64", "amd64"],
    ["hypervisor_type", "vmware", "qemu"],
    ["img_hide_hypervisor_id", "true", "false"],
    ["img_hv_type", "hyperv", "kvm"],
    ["kernel_id", "2f0c4f4e-6a3e-4a0e-9c55-0f1d5c1b7a10", "nokernel"],
    ["trait:HW_CPU_X86_AVX2", "required", ""],
    ["vm_mode", "exe", "hvm"],
];

const OTHER_SPECS: [&str; 9] = [
    "accel:device_profile",
    "capabilities:cpu_info:arch",
    "hw:disk_bus",
    "hw:vif_model",
    "pci_passthrough:alias",
    "quota:disk_read_iops_sec",
    "resources:VGPU",
    "resources1:CUSTOM_GOLD",
    "trait:CUSTOM_GOLD",
];

fn spec(property: &str) -> Option<String> {
    let name = property.replacen('_', ":", 1).replace("hw:rng_", "hw_rng:");
    (property.starts_with("hw_") || property.starts_with("os_")).then_some(name)
}

#[tokio::test]
async fn hardware_that_no_host_provides_is_refused_wherever_a_server_would_get_it() {
    on_cloud(async |cloud| {
        let server = cloud.boot(json!({})).await;
        let create = async |fields| cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await;
        let act = async |action| cloud.post(ALICE, &format!("/v2.1/servers/{server}/action"), action).await;
        let models = ["hw_architecture", "hw_disk_bus", "hw_firmware_type", "hw_machine_type", "hw_scsi_model", "hw_tpm_version", "hw_video_model", "hw_vif_model"];
        for [name, value, _] in HARDWARE.iter().copied().chain(models.map(|name| [name, "other", ""])) {
            let image = cloud.new_image(json!({ name: value })).await;
            let root = json!({ "source_type": "image", "uuid": image, "destination_type": "volume", "volume_size": 1, "boot_index": 0 });
            create(json!({ "imageRef": image })).await.refused(name);
            create(json!({ "imageRef": "", "block_device_mapping_v2": [root] })).await.refused(name);
            act(json!({ "rebuild": { "imageRef": image } })).await.refused(name);
            act(json!({ "rescue": { "rescue_image_ref": image } })).await.refused(name);
        }
        let specs = HARDWARE.iter().filter_map(|[name, value, _]| Some((spec(name)?, *value)));
        for (key, value) in specs.chain(OTHER_SPECS.map(|key| (key.to_owned(), "required"))) {
            let flavor = cloud.new_flavor(json!({}), json!({ &key: value })).await;
            create(json!({ "flavorRef": flavor })).await.refused(&key);
            act(json!({ "resize": { "flavorRef": flavor } })).await.refused(&key);
        }
        let provided = HARDWARE.iter().filter(|[.., value]| !value.is_empty());
        let image = cloud.new_image(provided.clone().map(|[name, _, value]| (*name, *value)).collect()).await;
        let specs = provided.filter_map(|[name, _, value]| Some((spec(name)?, *value))).collect();
        cloud.boot(json!({ "imageRef": image, "flavorRef": cloud.new_flavor(json!({}), specs).await })).await;
    })
    .await;
}

#[tokio::test]
async fn an_image_can_require_a_config_drive_and_quiesced_snapshots() {
    on_cloud(async |cloud| {
        let properties = json!({ "img_config_drive": "mandatory", "os_require_quiesce": "yes", "hw_qemu_guest_agent": "no" });
        let image = cloud.new_image(properties).await;
        let id = cloud.boot(json!({ "imageRef": image, "config_drive": false })).await;
        assert!(cloud.settled(&id).await.config_drive);
        let snapshot = json!({ "createImage": { "name": "copy" } });
        request(cloud, &id, snapshot.clone()).await.refused("os_require_quiesce");
        cloud.act(&id, json!({ "os-stop": null })).await;
        cloud.act(&id, snapshot).await;
    })
    .await;
}

/// A field that create and rebuild have in common, a value, and where an administrator then sees that value.
fn common_fields(suffix: &str) -> Vec<(&'static str, Value, &'static str)> {
    vec![
        ("name", json!(format!("name{suffix}")), "name"),
        ("description", json!(format!("text{suffix}")), "description"),
        ("hostname", json!(format!("host{suffix}")), "OS-EXT-SRV-ATTR:hostname"),
        ("accessIPv4", json!(format!("192.0.2.{suffix}")), "accessIPv4"),
        ("accessIPv6", json!(format!("2001:db8::{suffix}")), "accessIPv6"),
        ("OS-DCF:diskConfig", json!(if suffix == "1" { "AUTO" } else { "MANUAL" }), "OS-DCF:diskConfig"),
        ("metadata", json!({ "k": suffix }), "metadata"),
        ("key_name", json!(suffix), "key_name"),
        ("user_data", json!(format!("AAA{suffix}")), "OS-EXT-SRV-ATTR:user_data"),
    ]
}

async fn check_common_fields(cloud: &Cloud, id: &str, suffix: &str) -> Value {
    let shown = cloud.get(ADMIN, &format!("/v2.1/servers/{id}")).await.ok()["server"].take();
    for (field, value, place) in common_fields(suffix) {
        assert_eq!(shown[place], value, "{field}");
    }
    shown
}

#[tokio::test]
async fn the_fields_of_create_and_rebuild_take_effect() {
    on_cloud(async |cloud| {
        let body = |suffix| -> Value { common_fields(suffix).into_iter().map(|(name, value, _)| (name, value)).collect() };
        for name in ["1", "2"] {
            let key = json!({ "keypair": { "name": name, "public_key": PUBLIC_KEY } });
            cloud.post(ALICE, "/v2.1/os-keypairs", key).await.ok();
        }
        cloud.post(ALICE, "/v2.0/security-groups", json!({ "security_group": { "name": "web" } })).await.ok();
        cloud.post(ADMIN, "/v3/types", json!({ "volume_type": { "name": "gold" } })).await.ok();
        let flavor = cloud.new_flavor(json!({ "swap": 64, "OS-FLV-EXT-DATA:ephemeral": 2 }), json!({})).await;
        let (image, port) = (cloud.new_image(json!({ "hw_disk_bus": "scsi" })).await, cloud.new_port().await);
        let fields = json!({
            "flavorRef": flavor, "imageRef": image, "tags": ["t"], "config_drive": false, "availability_zone": "nova",
            "security_groups": [{ "name": "web" }],
            "networks": [{ "uuid": cloud.network, "fixed_ip": "10.1.0.99", "tag": "nic" }, { "port": port }],
            "block_device_mapping_v2": [
                { "source_type": "image", "destination_type": "local", "uuid": image, "boot_index": 0 },
                { "source_type": "blank", "destination_type": "local", "guest_format": "swap", "volume_size": 64, "boot_index": -1 },
                { "source_type": "blank", "destination_type": "local", "volume_size": 2, "boot_index": -1 },
                { "source_type": "blank", "destination_type": "volume", "volume_size": 1, "no_device": true },
                { "source_type": "blank", "destination_type": "volume", "volume_size": 3, "volume_type": "gold", "tag": "data", "disk_bus": "scsi", "device_type": "disk", "delete_on_termination": true },
            ],
        });
        let id = cloud.boot(merged(body("1"), fields)).await;
        let shown = check_common_fields(cloud, &id, "1").await;
        let below = async |path: &str| json!(cloud.list(ALICE, &format!("/v2.1/servers/{id}/{path}")).await);
        let (nics, disks) = (below("os-interface").await, below("os-volume_attachments").await);
        let (volumes, guest) = (cloud.list(ALICE, "/v3/volumes/detail").await, cloud.settled(&id).await.guest(false));
        let groups = cloud.get(ALICE, &format!("/v2.0/ports/{}", nics[0]["port_id"].as_str().unwrap())).await.ok();
        let web = cloud.list(ALICE, "/v2.0/security-groups?name=web").await;
        for (found, expected) in [
            (&shown["tags"], json!(["t"])),
            (&shown["config_drive"], json!("")),
            (&shown["pinned_availability_zone"], json!("nova")),
            (&groups["port"]["security_groups"], json!([web[0]["id"]])),
            (&nics[0]["fixed_ips"][0]["ip_address"], json!("10.1.0.99")),
            (&nics[0]["tag"], json!("nic")),
            (&nics[1]["port_id"], json!(port)),
            (&disks[0]["tag"], json!("data")),
            (&disks[0]["delete_on_termination"], json!(true)),
            (&disks[1], Value::Null),
            (&volumes[0]["size"], json!(3)),
            (&volumes[0]["volume_type"], json!("gold")),
            (&json!(Vec::from_iter(guest.blank_disks.iter().map(|disk| disk.size >> 20))), json!([2048, 64])),
        ] {
            assert_eq!(*found, expected);
        }
        cloud.act(&id, json!({ "rebuild": merged(body("2"), json!({ "imageRef": cloud.image })) })).await;
        assert_eq!(check_common_fields(cloud, &id, "2").await["image"]["id"], json!(cloud.image));
    })
    .await;
}

#[tokio::test]
async fn fields_that_would_have_no_effect_are_refused() {
    on_cloud(async |cloud| {
        let (server, volume) = (cloud.boot(json!({})).await, cloud.new_volume().await);
        let scsi = cloud.new_image(json!({ "hw_disk_bus": "scsi" })).await;
        let disk = |mapping: Value| json!({ "block_device_mapping_v2": [mapping] });
        let existing = |fields| disk(merged(json!({ "source_type": "volume", "uuid": volume }), fields));
        let root = |fields| {
            disk(merged(json!({ "source_type": "image", "uuid": cloud.image, "boot_index": 0 }), fields))
        };
        for (fields, expected) in [
            (json!({ "trusted_image_certificates": ["c"] }), "trusted_image_certificates"),
            (json!({ "block_device_mapping": [{}] }), "block_device_mapping"),
            (json!({ "host": "local", "hypervisor_hostname": "other" }), "different hosts"),
            (json!({ "availability_zone": "nova:local:other" }), "different hosts"),
            (json!({ "security_groups": [{ "name": "missing" }] }), "security group: missing"),
            (existing(json!({ "volume_size": 2 })), "volume_size"),
            (existing(json!({ "volume_type": "gold" })), "volume_type"),
            (existing(json!({ "guest_format": "xfs" })), "guest_format"),
            (existing(json!({ "device_type": "floppy" })), "device_type"),
            (
                merged(existing(json!({ "disk_bus": "virtio" })), json!({ "imageRef": scsi })),
                "disk_bus must be scsi",
            ),
            (root(json!({ "volume_size": 2 })), "volume_size"),
            (root(json!({ "tag": "root" })), "tag"),
            (disk(json!({ "source_type": "blank", "guest_format": "swap", "volume_size": 64 })), "swap disk"),
            (disk(json!({ "source_type": "blank", "volume_size": 1 })), "the flavor sets"),
        ] {
            cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await.refused(expected);
        }
        for hint in ["build_near_host_ip", "cidr", "different_cell", "query", "target_cell"] {
            let order = merged(cloud.order(json!({})), json!({ "os:scheduler_hints": { hint: "x" } }));
            cloud.post(ALICE, "/v2.1/servers", order).await.refused(hint);
        }
        for (action, expected) in [
            (
                json!({ "rebuild": { "imageRef": cloud.image, "preserve_ephemeral": true } }),
                "preserve_ephemeral",
            ),
            (json!({ "rebuild": { "imageRef": cloud.image, "personality": [{}] } }), "personality"),
            (
                json!({ "os-migrateLive": { "host": null, "block_migration": "auto", "force": true } }),
                "force",
            ),
            (json!({ "evacuate": { "onSharedStorage": true } }), "onSharedStorage"),
            (json!({ "createImage": { "name": "n", "metadata": { "visibility": "public" } } }), "visibility"),
        ] {
            request(cloud, &server, action).await.refused(expected);
        }
        let path = format!("/v2.1/servers/{server}/os-volume_attachments");
        let attachment =
            |fields| json!({ "volumeAttachment": merged(json!({ "volumeId": volume }), fields) });
        cloud.post(ALICE, &path, attachment(json!({}))).await.ok();
        cloud.settled(&server).await;
        let update =
            async |fields| cloud.send(ALICE, &format!("PUT {path}/{volume}"), attachment(fields)).await;
        for fields in [json!({ "device": "/dev/vdz" }), json!({ "tag": "new" })] {
            update(fields).await.refused("Only delete_on_termination");
        }
        update(json!({ "device": "/dev/vdb", "delete_on_termination": true })).await.ok();
        assert_eq!(cloud.list(ALICE, &path).await[0]["delete_on_termination"], true);
    })
    .await;
}

#[tokio::test]
async fn scheduler_hints_choose_the_host_also_after_a_shelve() {
    on_hosts(&["h1"], async |cloud| {
        let (near, shelved) = (cloud.boot_on("h1", json!({})).await, cloud.boot(json!({})).await);
        cloud.act(&shelved, json!({ "shelve": null })).await;
        let create = async |token, hints| {
            let order = merged(cloud.order(json!({})), json!({ "os:scheduler_hints": hints }));
            cloud.post(token, "/v2.1/servers", order).await
        };
        for (hint, host) in [("same_host", "h1"), ("different_host", "local")] {
            create(BOB, json!({ hint: near })).await.refused("not in this project");
            let id = create(ALICE, json!({ hint: [near] })).await.id();
            assert_eq!(cloud.settled(&id).await.host.as_deref(), Some(host));
            cloud.act(&id, json!({ "shelve": null })).await;
            assert_eq!(cloud.act(&id, json!({ "unshelve": null })).await.host.as_deref(), Some(host));
        }
        create(ALICE, json!({ "same_host": shelved })).await.refused("has no host");
    })
    .await;
}

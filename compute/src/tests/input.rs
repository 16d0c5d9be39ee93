//! Bad input gets the API's own error and leaves nothing behind.

use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, BOB, PUBLIC_KEY, on_cloud};
use crate::model::state::VmState;

fn message(body: &Value) -> &str {
    body.as_object().unwrap().values().next().unwrap()["message"].as_str().unwrap()
}

#[tokio::test]
async fn a_bad_server_is_refused_before_anything_is_created() {
    on_cloud(async |cloud| {
        let (large, hungry) = (
            cloud.new_image(json!({ "min_disk": 2 })).await,
            cloud.new_image(json!({ "min_ram": 513 })).await,
        );
        let (foreign, volume) = (cloud.new_network(BOB, "10.2.0.0/24").await, cloud.new_volume().await);
        let flavor = json!({ "flavor": { "id": "gpu", "name": "gpu", "vcpus": 1, "ram": 64, "disk": 1 } });
        cloud.post(ADMIN, "/v2.1/flavors", flavor).await.ok();
        let specs = json!({ "extra_specs": { "pci_passthrough:alias": "gpu:1" } });
        cloud.post(ADMIN, "/v2.1/flavors/gpu/os-extra_specs", specs).await.ok();
        let disk = |mapping: Value| json!({ "block_device_mapping_v2": [mapping] });
        for (fields, expected) in [
            (json!({ "imageRef": large }), "the image needs 2 GiB"),
            (json!({ "imageRef": hungry }), "the image needs 513 MiB"),
            (json!({ "imageRef": "../../v2/images" }), "could not be found"),
            (json!({ "imageRef": "" }), "needs an imageRef"),
            (json!({ "flavorRef": "gpu" }), "pci_passthrough:alias"),
            (json!({ "user_data": "A".repeat(65_536) }), "at most 65535"),
            (json!({ "user_data": "not base64!" }), "Base64"),
            (json!({ "key_name": "missing" }), "key pair: missing"),
            (json!({ "name": "two\nlines" }), "printable"),
            (json!({ "hostname": "a;b" }), "valid host name"),
            (json!({ "colour": "red" }), "colour"),
            (json!({ "personality": [{ "path": "/a", "contents": "" }] }), "Use user_data"),
            (json!({ "imageRef": cloud.new_image(json!({ "hw_disk_bus": "xen" })).await }), "hw_disk_bus"),
            (json!({ "imageRef": cloud.new_image(json!({ "disk_format": "ami", "container_format": "ami" })).await }), "raw or qcow2"),
            (json!({ "availability_zone": "moon" }), "moon"),
            (json!({ "min_count": 101 }), "from 1 to 100"),
            (json!({ "networks": [{ "uuid": foreign }] }), "Could not find network"),
            (json!({ "networks": [{ "uuid": cloud.network, "fixed_ip": "10.1.0" }] }), "networks"),
            (
                json!({ "networks": "auto", "security_groups": [{ "name": "missing" }] }),
                "security group: missing",
            ),
            (disk(json!({ "source_type": "volume", "uuid": volume, "boot_index": 0 })), "not bootable"),
            (disk(json!({ "source_type": "volume", "uuid": volume, "disk_bus": "ide" })), "virtio"),
            (disk(json!({ "source_type": "blank", "destination_type": "volume" })), "volume_size"),
        ] {
            let reply = cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await;
            assert!(reply.status == 400 && message(&reply.body).contains(expected), "{expected}: {reply:?}");
        }
        assert_eq!(cloud.list(ALICE, "/v2.1/servers?changes-since=2020-01-01").await, [] as [Value; 0]);
        assert_eq!(cloud.list(ALICE, "/v2.0/ports").await, [] as [Value; 0]);
    })
    .await;
}

#[tokio::test]
async fn a_full_subnet_fails_the_server_and_frees_what_it_had() {
    let (_folder, db) = super::cloud::sqlite().await;
    let mut cloud = super::cloud::Cloud::without_workers(db, crate::Settings::default()).await;
    let (tiny, volume) = (cloud.new_network(ALICE, "10.3.0.0/29").await, cloud.new_volume().await);
    let own = json!({ "source_type": "volume", "uuid": volume, "delete_on_termination": true });
    let fields =
        json!({ "networks": [{ "uuid": tiny }, { "uuid": tiny }], "block_device_mapping_v2": [own] });
    let id = cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await.id();
    // The addresses run out between the request and the build.
    let subnet = cloud.list(ALICE, &format!("/v2.0/subnets?network_id={tiny}")).await.remove(0);
    let pool = json!({ "subnet": { "allocation_pools": [{ "start": "10.3.0.2", "end": "10.3.0.2" }] } });
    cloud.send(ALICE, &format!("PUT /v2.0/subnets/{}", subnet["id"].as_str().unwrap()), pool).await.ok();
    cloud.spawn(cloud.compute.clone().background(cloud.stopped.clone()));
    let server = cloud.settled(&id).await;
    assert_eq!((server.vm_state, &server.host), (VmState::Error, &None));
    assert!(
        server.details.fault.as_ref().unwrap().failure.message.contains("No more IP addresses"),
        "{server:?}"
    );
    assert_eq!(cloud.list(ALICE, "/v2.0/ports").await, [] as [Value; 0]);
    assert_eq!(cloud.list(ALICE, "/v3/volumes/detail").await[0]["status"], "available");
    cloud.end().await;
}

#[tokio::test]
async fn a_public_key_is_accepted_as_editors_save_it_and_anything_else_is_refused() {
    on_cloud(async |cloud| {
        let add = async |name: usize, key: String| {
            cloud
                .post(
                    ALICE,
                    "/v2.1/os-keypairs",
                    json!({ "keypair": { "name": name.to_string(), "public_key": key } }),
                )
                .await
        };
        let (windows, bare) =
            (format!("\u{feff}{PUBLIC_KEY}\r\n"), PUBLIC_KEY.replace(" test", "").replace(' ', "\t"));
        for (name, key) in [PUBLIC_KEY.to_owned(), windows, bare].into_iter().enumerate() {
            // As `ssh-keygen -l -E md5` prints it.
            assert_eq!(
                add(name, key).await.ok()["keypair"]["fingerprint"],
                "d6:9a:30:45:17:cf:91:c4:27:94:f3:22:92:a3:00:0e"
            );
        }
        let private = format!("{PUBLIC_KEY}\n-----BEGIN OPENSSH PRIVATE KEY-----");
        for key in
            [String::new(), PUBLIC_KEY[..40].into(), PUBLIC_KEY.replace("ssh-ed25519", "ssh-rsa"), private]
        {
            assert_eq!(add(9, key.clone()).await.status, 400, "{key}");
        }
        assert_eq!(cloud.list(ALICE, "/v2.1/os-keypairs").await.len(), 3);
    })
    .await;
}

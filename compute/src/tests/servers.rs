//! What servers do.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use kodiak_service::clock::Timestamp;
use kodiak_service::nbd::Exports;
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, BOB, Cloud, on_cloud, on_each_cloud, run_on};
use crate::Settings;
use crate::model::guest::{Command, PowerState};
use crate::model::state::VmState;

async fn names(cloud: &Cloud, query: &str) -> Vec<String> {
    let servers = cloud.list(ALICE, &format!("/v2.1/servers?{query}")).await;
    servers.iter().map(|server| server["name"].as_str().unwrap().into()).collect()
}

#[tokio::test]
async fn concurrent_creates_never_overcommit_the_host() {
    // The test host has 100,000 CPU threads, which this makes 1,000 vCPUs.
    let settings = Settings { cpu_allocation_ratio: 0.01, ..Settings::default() };
    on_each_database(async |db| {
        run_on(db, settings.clone(), async |cloud| {
            let flavor =
                json!({ "flavor": { "id": "wide", "name": "wide", "vcpus": 250, "ram": 64, "disk": 1 } });
            cloud.post(ADMIN, "/v2.1/flavors", flavor).await.ok();
            cloud
                .send(ADMIN, "PUT /v2.1/os-quota-sets/a11ce", json!({ "quota_set": { "cores": -1 } }))
                .await
                .ok();
            let create = async |_| {
                let id = cloud
                    .post(ALICE, "/v2.1/servers", cloud.order(json!({ "flavorRef": "wide" })))
                    .await
                    .id();
                cloud.settled(&id).await
            };
            let (failed, active): (Vec<_>, Vec<_>) =
                join_all((0..10).map(create)).await.into_iter().partition(|it| it.host.is_none());
            assert_eq!((active.len(), failed.len()), (4, 6));
            let fault = cloud.show(&failed[0].id).await["fault"]["message"].take();
            assert_eq!(fault, "No valid host was found. The filter \"free vCPUs\" removed local.");
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn quotas_limit_a_batch_and_count_both_flavors_of_a_resize() {
    on_each_cloud(async |cloud| {
        let limits = json!({ "quota_set": { "instances": 3, "ram": 3072 } });
        cloud.send(ADMIN, "PUT /v2.1/os-quota-sets/a11ce", limits).await.ok();
        let first = cloud.boot(json!({ "min_count": 2, "max_count": 5 })).await;
        assert_eq!(
            BTreeSet::from_iter(names(cloud, "").await),
            ["web-1", "web-2", "web-3"].map(String::from).into()
        );
        assert_eq!(cloud.post(ALICE, "/v2.1/servers", cloud.order(json!({}))).await.status, 403);
        let used =
            async || cloud.get(ALICE, "/v2.1/limits").await.ok()["limits"]["absolute"]["totalRAMUsed"].take();
        cloud.act(&first, json!({ "resize": { "flavorRef": "2" } })).await;
        assert_eq!(used().await, 3072);
        assert_eq!(cloud.act(&first, json!({ "revertResize": null })).await.details.flavor.name, "m1.tiny");
        assert_eq!(used().await, 1536);
        let resize = json!({ "resize": { "flavorRef": "3" } });
        assert_eq!(cloud.post(ALICE, &format!("/v2.1/servers/{first}/action"), resize).await.status, 403);
        cloud.delete(ALICE, &format!("/v2.1/servers/{first}")).await.ok();
        cloud.settled(&first).await;
        assert_eq!(used().await, 1024);
        cloud.boot(json!({})).await;
    })
    .await;
}

#[tokio::test]
async fn lists_filter_sort_and_page() {
    on_each_cloud(async |cloud| {
        let mut ids = Vec::new();
        for (name, tags) in
            [("db (old)", vec!["a"]), ("web-1", vec!["a", "b"]), ("web-2", vec![]), ("gone", vec![])]
        {
            ids.push(cloud.boot(json!({ "name": name, "tags": tags })).await);
        }
        cloud.act(&ids[2], json!({ "os-stop": null })).await;
        cloud.delete(ALICE, &format!("/v2.1/servers/{}", ids[3])).await.ok();
        cloud.settled(&ids[3]).await;
        let after_second = format!("name=^[dw]&limit=1&marker={}", ids[1]);
        for (query, expected) in [
            ("", vec!["web-2", "web-1", "db (old)"]),
            ("name=web-", vec!["web-2", "web-1"]),
            ("name=^w.*1$", vec!["web-1"]),
            ("name=db%20(old)", vec!["db (old)"]),
            ("name=(old", vec!["db (old)"]),
            ("name=^d&limit=1", vec!["db (old)"]),
            (&after_second, vec!["db (old)"]),
            ("status=shutoff", vec!["web-2"]),
            ("tags=a,b", vec!["web-1"]),
            ("not-tags-any=a,b", vec!["web-2"]),
            ("sort_key=display_name&sort_dir=asc&limit=2", vec!["db (old)", "web-1"]),
            ("changes-since=2020-01-01&limit=1", vec!["gone"]),
            ("flavor=2", vec![]),
            ("user_id=nobody", vec![]),
        ] {
            assert_eq!(names(cloud, query).await, expected, "{query}");
        }
        for query in ["colour=red", "status=asleep", "limit=-1", "sort_key=details", "marker=none"] {
            assert_eq!(cloud.get(ALICE, &format!("/v2.1/servers?{query}")).await.status, 400, "{query}");
        }
        let usage =
            cloud.get(ALICE, "/v2.1/os-simple-tenant-usage/a11ce?start=2020-01-01T00:00:00").await.ok();
        assert_eq!(usage["tenant_usage"]["server_usages"].as_array().unwrap().len(), 4);
        assert_eq!(cloud.list(ALICE, "/v2.1/flavors?minRam=4096&limit=2").await[1]["name"], "m1.large");
    })
    .await;
}

#[tokio::test]
async fn an_image_stays_readable_until_its_last_server_is_gone() {
    on_each_cloud(async |cloud| {
        let id = cloud.boot(json!({})).await;
        cloud.delete(ALICE, &format!("/v2/images/{}", cloud.image)).await.ok();
        let (images, key) =
            (cloud.compute.conductor().base_images, cloud.settled(&id).await.root_image_id.unwrap());
        images.release_unused(Timestamp::now()).await.unwrap();
        assert_eq!(images.open(&key).await.unwrap().read(0..5).await.unwrap().concat(), b"a11ce");
        cloud.delete(ALICE, &format!("/v2.1/servers/{id}")).await.ok();
        cloud.settled(&id).await;
        images.release_unused(Timestamp::now()).await.unwrap();
        assert!(images.open(&key).await.is_err());
    })
    .await;
}

#[tokio::test]
async fn an_image_with_the_id_of_a_deleted_one_boots_its_own_data() {
    on_cloud(async |cloud| {
        cloud.boot(json!({})).await;
        cloud.delete(ALICE, &format!("/v2/images/{}", cloud.image)).await.ok();
        cloud.image_of(BOB, json!({ "id": cloud.image })).await;
        let server =
            cloud.settled(&cloud.post(BOB, "/v2.1/servers", cloud.order(json!({}))).await.id()).await;
        let disk = cloud.compute.conductor().base_images.open(&server.root_image_id.unwrap()).await.unwrap();
        assert_eq!(disk.read(0..3).await.unwrap().concat(), b"b0b");
    })
    .await;
}

#[tokio::test]
async fn a_repeated_create_returns_the_first_server() {
    on_cloud(async |cloud| {
        let order = cloud.order(json!({ "networks": [{ "port": cloud.new_port().await }] }));
        let first = cloud.send(ALICE, "POST /v2.1/servers latest key", order.clone()).await.id();
        cloud.settled(&first).await;
        assert_eq!(cloud.send(ALICE, "POST /v2.1/servers latest key", order.clone()).await.id(), first);
        assert_eq!(cloud.send(ALICE, "POST /v2.1/servers latest other", order).await.status, 409);
    })
    .await;
}

#[tokio::test]
async fn the_reconciler_follows_a_guest_that_stopped_and_restarts_one_that_was_lost() {
    on_each_cloud(async |cloud| {
        let stopped = cloud.boot(json!({})).await;
        let lost = cloud.boot(json!({ "metadata": { "HA_Enabled": "True" } })).await;
        let hypervisor = cloud.hypervisor("local");
        for (id, command) in [(&stopped, Command::Stop { timeout_seconds: 0 }), (&lost, Command::Destroy)] {
            hypervisor.execute(&cloud.settled(id).await.guest(false), &command).await.unwrap();
        }
        cloud.compare_local_guests().await;
        assert_eq!(cloud.settled(&stopped).await.vm_state, VmState::Stopped);
        let server = cloud.settled(&lost).await;
        assert_eq!(hypervisor.power_states().await.unwrap()[&server.id], PowerState::Running);
    })
    .await;
}

#[tokio::test]
async fn a_server_that_lost_its_local_root_disk_gets_a_new_one_only_from_a_rebuild() {
    on_cloud(async |cloud| {
        let id = cloud.boot(json!({})).await;
        let hypervisor = cloud.hypervisor("local");
        hypervisor.execute(&cloud.settled(&id).await.guest(false), &Command::Destroy).await.unwrap();

        cloud.compare_local_guests().await;

        assert_eq!(cloud.settled(&id).await.vm_state, VmState::Error);
        let fault = cloud.show(&id).await["fault"]["message"].to_string();
        assert!(fault.contains("lost its root disk"), "{fault}");
        for (action, state) in [
            (json!({ "reboot": { "type": "HARD" } }), VmState::Error),
            (json!({ "os-stop": null }), VmState::Stopped),
            (json!({ "os-start": null }), VmState::Stopped),
            (json!({ "rebuild": { "imageRef": cloud.image } }), VmState::Stopped),
            (json!({ "os-start": null }), VmState::Active),
        ] {
            assert_eq!(cloud.act(&id, action.clone()).await.vm_state, state, "{action}");
        }
    })
    .await;
}

#[tokio::test]
async fn volumes_attach_concurrently_and_only_compute_detaches_them() {
    on_cloud(async |cloud| {
        let (id, volumes) = (cloud.boot(json!({})).await, join_all((0..3).map(|_| cloud.new_volume())).await);
        let path = format!("/v2.1/servers/{id}/os-volume_attachments");
        let attach = async |volume| {
            cloud.post(ALICE, &path, json!({ "volumeAttachment": { "volumeId": volume } })).await.ok()
        };
        join_all(volumes.iter().map(attach)).await;
        let devices = cloud.settled(&id).await.guest(false).volumes.into_iter().map(|disk| disk.device);
        assert_eq!(BTreeSet::from_iter(devices), ["vdb", "vdc", "vdd"].map(String::from).into());
        let attachment = cloud.list(ALICE, &path).await[0]["attachment_id"].take();
        assert_eq!(
            cloud.delete(ALICE, &format!("/v3/attachments/{}", attachment.as_str().unwrap())).await.status,
            409
        );
    })
    .await;
}

#[tokio::test]
async fn the_snapshot_of_a_volume_backed_server_boots_and_keeps_its_properties() {
    on_cloud(async |cloud| {
        let image = cloud.new_image(json!({ "os_distro": "debian", "min_ram": 256 })).await;
        let root = json!({ "source_type": "image", "destination_type": "volume", "uuid": image, "volume_size": 1, "boot_index": 0 });
        let id = cloud.boot(json!({ "imageRef": "", "block_device_mapping_v2": [root] })).await;
        let taken = cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), json!({ "createImage": { "name": "copy" } })).await;
        cloud.settled(&id).await;
        let snapshot = cloud.get(ALICE, &format!("/v2/images/{}", taken.ok()["image_id"].as_str().unwrap())).await.ok();
        assert_eq!((&snapshot["os_distro"], &snapshot["min_ram"]), (&json!("debian"), &json!(256)));
        let copy = cloud.settled(&cloud.boot(json!({ "imageRef": snapshot["id"] })).await).await;
        assert!(copy.details.root.is_none() && copy.details.root_volume().unwrap().connection.is_some());
    })
    .await;
}

#[tokio::test]
async fn addresses_follow_the_network_service_and_the_guest_loses_a_deleted_port() {
    on_cloud(async |cloud| {
        let id = cloud.boot(json!({ "networks": [{ "uuid": cloud.network, "fixed_ip": "10.1.0.9" }] })).await;
        assert_eq!(names(cloud, "ip=10.1.0.9").await, ["web"]);
        let port =
            format!("/v2.0/ports/{}", cloud.list(ALICE, "/v2.0/ports").await[0]["id"].as_str().unwrap());
        let change = json!({ "port": { "fixed_ips": [{ "ip_address": "10.1.0.7" }] } });
        cloud.send(ALICE, &format!("PUT {port}"), change).await.ok();
        assert_eq!(
            (names(cloud, "ip=10.1.0.7").await.len(), names(cloud, "ip=10.1.0.9").await.len()),
            (1, 0)
        );
        let shown = cloud.show(&id).await;
        assert_eq!(shown["addresses"]["net"][0]["addr"], "10.1.0.7");
        assert_eq!(shown["security_groups"], json!([{ "name": "default" }]));
        cloud.delete(ALICE, &port).await.ok();
        let attachment = json!({ "volumeAttachment": { "volumeId": cloud.new_volume().await } });
        cloud.post(ALICE, &format!("/v2.1/servers/{id}/os-volume_attachments"), attachment).await.ok();
        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.guest(false).nics), (VmState::Active, Vec::new()));
    })
    .await;
}

#[tokio::test]
async fn the_config_drive_has_user_text_as_text_and_no_row_has_the_password() {
    let (_folder, db) = super::cloud::sqlite().await;
    let mut cloud = Cloud::without_workers(db, Settings::default()).await;
    let (name, user_data) = ("</name> \"$(reboot)\" 서버", "#!/bin/sh\necho hi\n");
    let fields =
        json!({ "name": name, "user_data": STANDARD.encode(user_data), "adminPass": "plain-secret" });
    let id = cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await.id();
    let waiting =
        crate::store::servers::get(&mut cloud.compute.db.read().await.unwrap(), &id.as_str().into()).await;
    let details = json!(waiting.unwrap().details);
    assert!(details["encrypted_admin_password"].is_string() && !details.to_string().contains("plain-secret"));
    cloud.spawn(cloud.compute.clone().background(cloud.stopped.clone()));
    until(async || cloud.show(&id).await, |server| server["status"] == "ACTIVE").await;
    let files = cloud.settled(&id).await.guest(true).config_drive.unwrap();
    let file = |name: &str| STANDARD.decode(&files[&format!("openstack/latest/{name}")]).unwrap();
    let meta_data: Value = serde_json::from_slice(&file("meta_data.json")).unwrap();
    assert_eq!((&meta_data["name"], &meta_data["hostname"]), (&json!(name), &json!("name-reboot")));
    assert_eq!(file("user_data"), user_data.as_bytes());
    cloud.end().await;
}

//! Hardware versions, CDs and TPMs through the API.

use serde_json::{Value, json};

use super::cloud::{ALICE, merged, on_cloud};
use super::hosts::on_hosts;
use super::moves::{admin, live_to, request};
use crate::model::hardware::{CURRENT, Disc};
use crate::model::server::Details;
use crate::store;

#[tokio::test]
async fn a_server_keeps_its_hardware_version_until_a_rebuild() {
    on_cloud(async |cloud| {
        let id = cloud.boot(json!({})).await;
        let mut server = cloud.settled(&id).await;
        assert_eq!(server.guest(false).hardware_version, CURRENT);
        let mut released = serde_json::to_value(&server.details.0).unwrap();
        released.as_object_mut().unwrap().remove("hardware_version").unwrap();
        server.details.0 = serde_json::from_value::<Details>(released).unwrap();
        let mut db = cloud.compute.db.write().await.unwrap();
        store::servers::save(&mut db, &mut server).await.unwrap();
        db.commit().await.unwrap();

        let cores = cloud.new_flavor(json!({ "vcpus": 2 }), json!({ "hw:cpu_cores": "2" })).await;
        request(cloud, &id, json!({ "resize": { "flavorRef": cores } })).await.refused("hw:cpu_cores");
        let larger = cloud.new_flavor(json!({ "vcpus": 2 }), json!({})).await;
        for action in [
            json!({ "reboot": { "type": "HARD" } }),
            json!({ "resize": { "flavorRef": larger } }),
            json!({ "confirmResize": null }),
            json!({ "shelve": null }),
            json!({ "unshelve": null }),
        ] {
            assert_eq!(cloud.act(&id, action).await.guest(false).hardware_version, 0);
        }
        let rebuilt = cloud.act(&id, json!({ "rebuild": { "imageRef": cloud.image } })).await;
        assert_eq!(rebuilt.guest(false).hardware_version, CURRENT);
    })
    .await;
}

#[tokio::test]
async fn an_installer_in_a_cd_drive_chooses_the_hardware_and_leaves_a_stopped_server() {
    on_cloud(async |cloud| {
        let image = cloud.new_image(json!({ "hw_machine_type": "q35" })).await;
        let volume =
            |fields: Value| merged(json!({ "destination_type": "volume", "volume_size": 1 }), fields);
        let disk = |index: u32| volume(json!({ "source_type": "blank", "boot_index": index }));
        let cd = |index: u32| {
            volume(
                json!({ "source_type": "image", "uuid": image, "device_type": "cdrom", "boot_index": index }),
            )
        };
        let order = |devices: Value| json!({ "imageRef": "", "block_device_mapping_v2": devices });
        for (devices, reason) in [
            (json!([cd(0)]), "disk volume"),
            (json!([disk(0), merged(cd(1), json!({ "disk_bus": "ide" }))]), "disk_bus"),
            (json!([disk(0), merged(cd(1), json!({ "disk_bus": "virtio" }))]), "disk_bus"),
            (json!([disk(0), cd(1), cd(2), cd(3), cd(4), cd(5)]), "at most 4"),
        ] {
            cloud.post(ALICE, "/v2.1/servers", cloud.order(order(devices))).await.refused(reason);
        }
        for index in [0, 1] {
            let id = cloud.boot(order(json!([cd(index), disk(1 - index)]))).await;
            let mut guest = cloud.settled(&id).await.guest(false);
            assert_eq!(guest.hardware["hw_machine_type"], "q35");
            let (volume, disc) = guest.discs.pop_first().unwrap();
            assert_eq!(disc, Disc { bus: None, boot_index: Some(index) });
            assert!(guest.volumes.iter().any(|root| root.device == "vda" && root.id != volume));
            let attachment = format!("/v2.1/servers/{id}/os-volume_attachments/{volume}");
            assert_eq!(cloud.delete(ALICE, &attachment).await.status, 409);
            cloud.act(&id, json!({ "os-stop": null })).await;
            cloud.delete(ALICE, &attachment).await.ok();
            cloud.await_available("volume", &volume).await;
        }
    })
    .await;
}

#[tokio::test]
async fn an_action_that_would_lose_the_state_of_a_tpm_is_refused() {
    on_hosts(&["a", "b"], async |cloud| {
        let flavor = cloud.new_flavor(json!({}), json!({ "hw:tpm_version": "2.0" })).await;
        let id = cloud.boot_on("a", json!({ "flavorRef": flavor })).await;
        for action in [
            json!({ "migrate": null }),
            json!({ "shelve": null }),
            json!({ "rebuild": { "imageRef": cloud.image } }),
            json!({ "resize": { "flavorRef": "1" } }),
        ] {
            request(cloud, &id, action).await.refused("TPM");
        }
        assert_eq!(admin(cloud, &id, live_to("b")).await.host.as_deref(), Some("b"));
        let rescued = cloud.act(&id, json!({ "rescue": { "rescue_image_ref": cloud.image } })).await;
        assert!(rescued.guest(false).features().unwrap().tpm.is_some());
    })
    .await;
}

#[tokio::test]
async fn a_snapshot_without_a_running_agent_fails_only_if_the_image_requires_quiescing() {
    on_cloud(async |cloud| {
        for (is_required, expected) in [("no", 1), ("yes", 0)] {
            let image = cloud.new_image(json!({ "os_require_quiesce": is_required })).await;
            let root = json!({ "source_type": "image", "uuid": image, "destination_type": "volume", "volume_size": 1, "boot_index": 0 });
            for fields in [json!({ "imageRef": image }), json!({ "imageRef": "", "block_device_mapping_v2": [root] })] {
                let id = cloud.boot(fields).await;
                let action = format!("/v2.1/servers/{id}/action");
                let reply = cloud.post(ALICE, &action, json!({ "createImage": { "name": id } })).await;
                // The snapshot can fail before the response or after it.
                assert!(reply.status == 202 || (reply.status, expected) == (409, 0), "{reply:?}");
                assert_eq!(cloud.settled(&id).await.status.word(), "ACTIVE");
                assert_eq!(cloud.list(ALICE, &format!("/v2/images?name={id}")).await.len(), expected);
            }
        }
    })
    .await;
}

//! Requests that must not destroy the only good copy of a server's disks, or leave a volume with two writers.

use serde_json::json;

use super::interruptions::MIGRATE;
use super::lab::{Fault, Lab, in_lab};
use crate::model::guest::{Command, PowerState};
use crate::model::server::Server;
use crate::model::state::VmState;
use crate::tests::cloud::ADMIN;
use crate::tests::moves::{admin, boot_with_devices, check_bindings, live_to, newest_migration, request};

impl Lab {
    async fn wipe(&self, host: &str, server: &Server) {
        self.agent(host).link.execute(server.guest(false), Command::Destroy).await.unwrap();
    }

    /// A server whose live migration from `h1` has switched to `h2`, which is now down.
    async fn strand(&self) -> String {
        let id = boot_with_devices(&self.cloud, "h1").await;
        self.inject(Fault::CutOff(MIGRATE, &["h2"]));
        let server = admin(&self.cloud, &id, live_to("h2")).await;
        assert_eq!((server.vm_state, server.second_host()), (VmState::Error, Some("h1")));
        self.inject(Fault::None);
        self.cloud.set_service("h2", json!({ "forced_down": true })).await;
        id
    }
}

#[tokio::test]
async fn a_migration_cannot_end_on_a_host_that_has_lost_the_disks() {
    in_lab(async |lab| {
        for (wiped, refused, other, kept) in
            [("h1", "revertResize", "confirmResize", "h2"), ("h2", "confirmResize", "revertResize", "h1")]
        {
            let (cloud, id) = (&lab.cloud, lab.cloud.boot_on("h1", json!({})).await);
            lab.wipe(wiped, &admin(cloud, &id, json!({ "migrate": { "host": "h2" } })).await).await;
            assert_eq!(admin(cloud, &id, json!({ refused: null })).await.vm_state, VmState::Resized);

            // The reconciler cannot restart a guest that the target has lost.
            lab.heal(&id).await;
            let state = if wiped == "h2" { VmState::Error } else { VmState::Resized };
            request(cloud, &id, json!({ refused: null })).await;
            assert_eq!(cloud.settled(&id).await.vm_state, state);
            lab.heal(&id).await;
            assert_eq!(Vec::from_iter(lab.copies(&id).await.into_keys()), [kept], "{refused}");

            assert_eq!(admin(cloud, &id, json!({ other: null })).await.vm_state, VmState::Active);
            assert_eq!(Vec::from_iter(lab.copies(&id).await), [(kept, PowerState::Running)]);
        }
    })
    .await;
}

#[tokio::test]
async fn a_hard_reboot_keeps_the_other_copy_if_the_host_has_lost_the_disks() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, lab.cloud.boot_on("h1", json!({})).await);
        let server = admin(cloud, &id, json!({ "migrate": { "host": "h2" } })).await;
        let mut edit = cloud.compute.edit(&server.id).await.unwrap();
        edit.server.vm_state = VmState::Error;
        edit.save().await.unwrap();
        lab.wipe("h2", &server).await;

        let server = admin(cloud, &id, json!({ "reboot": { "type": "HARD" } })).await;
        assert_eq!(server.vm_state, VmState::Error);
        assert!(format!("{:?}", server.details.fault).contains("has lost its disks"));
        assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h1", PowerState::Shutdown)]);

        let server = admin(cloud, &id, json!({ "revertResize": null })).await;
        assert_eq!((server.vm_state, server.second_host()), (VmState::Active, None));
        assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h1", PowerState::Running)]);
    })
    .await;
}

#[tokio::test]
async fn a_source_that_returns_empty_does_not_decide_a_live_migration() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, boot_with_devices(&lab.cloud, "h1").await);
        lab.inject(Fault::CutOff(MIGRATE, &["h1", "h2"]));
        let server = admin(cloud, &id, live_to("h2")).await;
        lab.inject(Fault::None);
        lab.wipe("h1", &server).await;
        lab.heal(&id).await;
        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.host.as_deref()), (VmState::Active, Some("h2")));
        assert!(!lab.inject(Fault::None).contains(&"start".into()));
    })
    .await;
}

#[tokio::test]
async fn a_volume_in_error_stops_a_migration_before_the_guest_is_touched() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, boot_with_devices(&lab.cloud, "h1").await);
        let volume = cloud.settled(&id).await.details.volumes[0].volume.clone().unwrap();
        let reset = json!({ "os-reset_status": { "status": "error_extending" } });
        cloud.send(ADMIN, &format!("POST /v3/volumes/{volume}/action"), reset).await.ok();
        for action in [live_to("h2"), json!({ "migrate": { "host": "h2" } })] {
            let server = admin(cloud, &id, action).await;
            assert_eq!((server.vm_state, server.second_host()), (VmState::Active, None));
            assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h1", PowerState::Running)]);
            assert_eq!(newest_migration(cloud, &id).await["status"], "error");
        }
    })
    .await;
}

#[tokio::test]
async fn a_failed_evacuation_reopens_the_live_migration() {
    in_lab(async |lab| {
        for survivor in ["h2", "h1"] {
            let (cloud, id) = (&lab.cloud, lab.strand().await);
            lab.injector.script.lock().down.insert("h3");
            let server = admin(cloud, &id, json!({ "evacuate": {} })).await;
            assert_eq!((server.vm_state, server.second_host()), (VmState::Error, Some("h1")));
            assert_eq!(newest_migration(cloud, &id).await["status"], "error");
            if survivor == "h1" {
                lab.wipe("h2", &server).await;
            }
            cloud.set_service("h2", json!({ "forced_down": false })).await;
            lab.heal(&id).await;
            let server = cloud.settled(&id).await;
            assert_eq!((server.vm_state, server.second_host()), (VmState::Active, None));
            assert_eq!(Vec::from_iter(lab.copies(&id).await), [(survivor, PowerState::Running)]);
            assert!(lab.inject(Fault::None).contains(&"start".into()), "the guest needs its volume again");
            check_bindings(cloud, &server, survivor).await;
        }
    })
    .await;
}

#[tokio::test]
async fn an_evacuation_replaces_the_copy_of_an_open_move_only_on_request() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, lab.strand().await);
        cloud.set_service("h3", json!({ "status": "disabled" })).await;
        let reply = request(cloud, &id, json!({ "evacuate": {} })).await;
        assert!(reply.status == 400 && reply.body.to_string().contains("h1 has disks"), "{reply:?}");
        let server = admin(cloud, &id, json!({ "evacuate": { "host": "h1" } })).await;
        assert_eq!((server.vm_state, server.uses_host("h2")), (VmState::Stopped, false));
        lab.heal(&id).await;
        assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h1", PowerState::Shutdown)]);
    })
    .await;
}

#[tokio::test]
async fn a_server_with_a_shared_volume_socket_is_evacuated_only_after_a_cold_migration() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, boot_with_devices(&lab.cloud, "h1").await);
        let mut edit = cloud.compute.edit(&id.as_str().into()).await.unwrap();
        let connection = edit.server.details.volumes[0].connection.as_mut().unwrap();
        connection.socket.set_file_name(format!("{}.sock", connection.export));
        edit.save().await.unwrap();
        let evacuate = json!({ "evacuate": { "host": "h3" } });
        cloud.set_service("h1", json!({ "forced_down": true })).await;
        let reply = request(cloud, &id, evacuate.clone()).await;
        assert!(reply.status == 409 && reply.body.to_string().contains("shared socket"), "{reply:?}");

        cloud.set_service("h1", json!({ "forced_down": false })).await;
        admin(cloud, &id, json!({ "migrate": { "host": "h2" } })).await;
        admin(cloud, &id, json!({ "confirmResize": null })).await;
        cloud.set_service("h2", json!({ "forced_down": true })).await;
        assert_eq!(admin(cloud, &id, evacuate).await.host.as_deref(), Some("h3"));
    })
    .await;
}

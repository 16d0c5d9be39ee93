//! Requests that meet a move in progress, and hosts that lack what a move needs.

use kodiak_service::testing::until;
use serde_json::json;

use super::lab::{Fault, Lab, in_lab};
use crate::model::guest::{Capability, Command, PowerState};
use crate::model::state::VmState;
use crate::tests::cloud::{ADMIN, ALICE};
use crate::tests::moves::{
    admin, boot_with_devices, check_bindings, check_claims, live_to, newest_migration, request,
};
use crate::{DrainOptions, drain_host};

/// A live migration of a server with devices runs `check_volumes`, `destroy`, `share_ports` and `prepare_incoming` first.
pub const MIGRATE: usize = 4;

impl Lab {
    /// Starts a live migration to `h2`, holds this job of it, and returns the migration's path.
    async fn hold_live_migration(&self, id: &str, job: usize) -> String {
        self.inject(Fault::Held(job));
        request(&self.cloud, id, live_to("h2")).await.ok();
        self.injector.job_waits.notified().await;
        format!("/v2.1/servers/{id}/migrations/{}", newest_migration(&self.cloud, id).await["id"])
    }

    /// Waits until the held job is the only one that the source has.
    async fn wait_for_source(&self) {
        let jobs = async || {
            let topics = self.cloud.compute.queue.status().await.unwrap();
            topics.into_iter().find(|status| status.topic == "compute.host.h1").map(|status| status.jobs)
        };
        until(jobs, |jobs| *jobs == Some(1)).await;
    }
}

#[tokio::test]
async fn a_running_migration_is_shown_and_can_be_aborted() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, boot_with_devices(&lab.cloud, "h1").await);
        let path = lab.hold_live_migration(&id, MIGRATE).await;
        assert_eq!(cloud.show(&id).await["status"], "MIGRATING");
        let shown = cloud.get(ADMIN, &path).await.ok()["migration"].take();
        assert_eq!((&shown["status"], &shown["dest_compute"]), (&json!("running"), &json!("h2")));
        assert_eq!(cloud.list(ADMIN, &format!("/v2.1/servers/{id}/migrations")).await, [shown]);
        assert_eq!(
            cloud.list(ADMIN, "/v2.0/ports").await[0]["binding:profile"],
            json!({ "migrating_to": "h2" })
        );
        assert_eq!(
            (cloud.get(ALICE, &path).await.status, cloud.delete(ALICE, &path).await.status),
            (403, 403)
        );
        assert_eq!(request(cloud, &id, json!({ "os-stop": null })).await.status, 409);

        assert_eq!(cloud.delete(ADMIN, &path).await.status, 202);
        assert_eq!(cloud.delete(ADMIN, &path).await.status, 400);
        lab.wait_for_source().await;
        lab.injector.job_may_go.notify_one();
        let server = cloud.settled(&id).await;
        assert_eq!(newest_migration(cloud, &id).await["status"], "cancelled");
        assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h1", PowerState::Running)]);
        check_bindings(cloud, &server, "aborted").await;
        check_claims(cloud, &server, "aborted").await;
        assert_eq!(
            (cloud.get(ADMIN, &path).await.status, cloud.delete(ADMIN, &path).await.status),
            (404, 409)
        );
        assert_eq!(admin(cloud, &id, live_to("h2")).await.host.as_deref(), Some("h2"));
    })
    .await;
}

#[tokio::test]
async fn force_complete_reaches_the_source_only_while_the_guest_is_there() {
    in_lab(async |lab| {
        let (cloud, body) = (&lab.cloud, json!({ "force_complete": null }));
        for (job, status) in [(MIGRATE, 202), (MIGRATE + 1, 400)] {
            let id = boot_with_devices(cloud, "h1").await;
            let path = lab.hold_live_migration(&id, job).await;
            assert_eq!(cloud.post(ADMIN, &format!("{path}/action"), body.clone()).await.status, status);
            if status == 202 {
                lab.wait_for_source().await;
            }
            lab.injector.job_may_go.notify_one();
            cloud.settled(&id).await;
            assert_eq!(lab.inject(Fault::None).contains(&"force_migration".into()), status == 202);
            assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h2", PowerState::Running)]);
        }
    })
    .await;
}

#[tokio::test]
async fn an_undecided_live_migration_keeps_both_copies_until_a_host_responds() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, boot_with_devices(&lab.cloud, "h1").await);
        lab.inject(Fault::CutOff(MIGRATE, &["h1", "h2"]));
        let server = admin(cloud, &id, live_to("h2")).await;
        assert_eq!((server.vm_state, lab.copies(&id).await.len()), (VmState::Error, 2));
        for action in
            [json!({ "reboot": { "type": "HARD" } }), json!({ "os-resetState": { "state": "active" } })]
        {
            assert_eq!(request(cloud, &id, action).await.status, 409);
        }
        lab.inject(Fault::None);
        lab.injector.script.lock().down.remove("h2");
        cloud.compute.finish_moves().await.unwrap();
        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.host.as_deref()), (VmState::Active, Some("h2")));
        assert_eq!(lab.copies(&id).await["h2"], PowerState::Running);
        assert!(!lab.inject(Fault::None).contains(&"start".into()));
        assert_eq!(newest_migration(cloud, &id).await["status"], "completed");
    })
    .await;
}

#[tokio::test]
async fn a_guest_that_the_target_has_lost_starts_again_on_the_source() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, boot_with_devices(&lab.cloud, "h1").await);
        lab.hold_live_migration(&id, MIGRATE + 1).await;
        let server = cloud.compute.edit(&id.as_str().into()).await.unwrap().server;
        lab.agent("h2").link.execute(server.guest(false), Command::Destroy).await.unwrap();
        lab.injector.job_may_go.notify_one();
        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.host.as_deref()), (VmState::Active, Some("h1")));
        assert_eq!(Vec::from_iter(lab.copies(&id).await), [("h1", PowerState::Running)]);
        check_bindings(cloud, &server, "lost").await;
    })
    .await;
}

#[tokio::test]
async fn a_driver_refuses_what_it_cannot_do() {
    in_lab(async |lab| {
        lab.add_host("plain", Capability::ALL).await;
        let cloud = &lab.cloud;
        let (there, here) = (cloud.boot_on("plain", json!({})).await, cloud.boot_on("h1", json!({})).await);
        for action in [
            live_to("h2"),
            json!({ "migrate": null }),
            json!({ "suspend": null }),
            json!({ "rescue": null }),
            json!({ "shelve": null }),
            json!({ "createImage": { "name": "copy" } }),
        ] {
            let reply = request(cloud, &there, action).await;
            assert!(reply.status == 400 && reply.body.to_string().contains("does not support"), "{reply:?}");
        }
        let attachment = json!({ "volumeAttachment": { "volumeId": cloud.new_volume().await } });
        let path = format!("/v2.1/servers/{there}/os-volume_attachments");
        assert_eq!(cloud.post(ALICE, &path, attachment).await.status, 400);
        for action in [live_to("plain"), json!({ "migrate": { "host": "plain" } })] {
            assert_eq!(request(cloud, &here, action).await.status, 400);
        }
    })
    .await;
}

#[tokio::test]
async fn an_interrupted_drain_is_continued_by_the_next() {
    in_lab(async |lab| {
        let (cloud, mut ids) = (&lab.cloud, Vec::new());
        for _ in 0..3 {
            ids.push(cloud.boot_on("h1", json!({})).await);
        }
        let (compute, options) = (&cloud.compute, DrainOptions { at_once: 1, cold: false });
        let drain =
            async || drain_host(&compute.db, &compute.queue, "h1", &options, &mut drop).await.unwrap();
        lab.inject(Fault::Held(1));
        tokio::select! {
            report = drain() => panic!("the drain did not wait: {report:?}"),
            () = lab.injector.job_waits.notified() => {}
        }
        assert_eq!(cloud.list(ADMIN, "/v2.1/os-migrations").await.len(), 1);
        lab.injector.job_may_go.notify_one();
        assert!(drain().await.remaining.is_empty());
        for id in &ids {
            assert!(!lab.copies(id).await.contains_key("h1"));
        }
        assert_eq!(cloud.list(ADMIN, "/v2.1/os-migrations?status=completed").await.len(), 3);
    })
    .await;
}

#[tokio::test]
async fn a_drain_restarts_a_guest_only_if_it_is_allowed_to() {
    in_lab(async |lab| {
        lab.add_host("cold", &[Capability::LiveMigration]).await;
        let (compute, id) = (&lab.cloud.compute, lab.cloud.boot_on("cold", json!({})).await);
        for (cold, remaining) in [(false, 1), (true, 0)] {
            let options = DrainOptions { cold, ..DrainOptions::default() };
            let report = drain_host(&compute.db, &compute.queue, "cold", &options, &mut drop).await.unwrap();
            assert_eq!(report.remaining.len(), remaining, "{report:?}");
        }
        assert_eq!(Vec::from_iter(lab.copies(&id).await.into_values()), [PowerState::Running]);
        assert_eq!(lab.cloud.settled(&id).await.vm_state, VmState::Active);
    })
    .await;
}

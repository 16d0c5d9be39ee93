//! Servers whose host has lost power while they ran, or while they were being built.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::execute;
use kodiak_service::testing::until;
use kodiak_service::values;
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, Cloud, merged, run_on, sqlite};
use super::hosts::{on_each_hosts, on_hosts, with_gateway};
use super::moves::check_bindings;
use super::recovery::{age, check, lose, marked, ready, round};
use crate::manager::workflow;
use crate::model::action::{Failure, Ticket};
use crate::model::guest::{Command, PowerState};
use crate::model::migration::Handover;
use crate::model::plan::Step;
use crate::model::restart::UNREACHABLE_DISK;
use crate::model::server::Server;
use crate::model::state::VmState::{Active, Error, Paused, Rescued, Stopped};
use crate::{Settings, store};

fn with_volume() -> Value {
    json!({ "block_device_mapping_v2": [{ "source_type": "blank", "destination_type": "volume", "volume_size": 1 }] })
}

async fn read(cloud: &Cloud, id: &str) -> Server {
    store::get(&mut cloud.compute.db.read().await.unwrap(), "server", id).await.unwrap()
}

async fn change(cloud: &Cloud, id: &str, change: impl FnOnce(&mut Server)) {
    let mut edit = cloud.compute.edit(&id.into()).await.unwrap();
    change(&mut edit.server);
    edit.save().await.unwrap();
}

async fn set_volume_status(cloud: &Cloud, id: &str, status: &str) {
    let volume = read(cloud, id).await.details.volumes[0].volume.clone().unwrap();
    let action = json!({ "os-reset_status": { "status": status } });
    cloud.post(ADMIN, &format!("/v3/volumes/{volume}/action"), action).await.ok();
}

/// Reboots `h1` while the servers' volumes are unusable. The test driver opens no disk, so the step before it fails.
async fn reboot_without_volumes(cloud: &Cloud, ids: &[&str]) {
    for id in ids {
        set_volume_status(cloud, id, "error").await;
        change(cloud, id, |server| server.details.handover = Some(Handover::Reconnect)).await;
    }
    cloud.reboot_host("h1").await;
    for id in ids {
        until(async || read(cloud, id).await.vm_state, |state| *state == Error).await;
    }
}

/// Ends the pause, and begins the next attempt.
async fn attempt(cloud: &Cloud, id: &str) {
    let long_ago = Timestamp::now().before(Duration::from_secs(3600));
    change(cloud, id, |server| server.details.fault.iter_mut().for_each(|fault| fault.at = long_ago)).await;
    round(cloud).await;
}

async fn awaiting(cloud: &Cloud) -> usize {
    cloud.compute.recover_servers(&mut ready()).await.unwrap()
}

#[tokio::test]
async fn a_server_returns_to_its_state_however_long_its_volume_is_away() {
    on_each_hosts(&["h1"], async |cloud| {
        let mut cases = Vec::new();
        for (fields, action, state, power) in [
            (marked("True"), None, Active, PowerState::Running),
            (with_volume(), None, Active, PowerState::Running),
            (with_volume(), Some("pause"), Paused, PowerState::Paused),
            (with_volume(), Some("rescue"), Rescued, PowerState::Running),
        ] {
            let id = cloud.boot_on("h1", fields).await;
            if let Some(action) = action {
                cloud.act(&id, json!({ action: null })).await;
            }
            cases.push((id, state, power));
        }
        let ids: Vec<&str> = cases.iter().map(|(id, ..)| id.as_str()).collect();
        reboot_without_volumes(cloud, &ids).await;

        for _ in 0..3 {
            attempt(cloud, ids[0]).await;
            check(cloud, ids[0], Error, "h1").await;
        }
        let history = cloud.list(ALICE, &format!("/v2.1/servers/{}/os-instance-actions", ids[0])).await;
        assert_eq!(history.iter().filter(|it| it["action"] == "recover").count(), 2, "{history:?}");
        cloud.act(ids[1], json!({ "lock": null })).await;

        for (done, (id, state, power)) in cases.iter().enumerate() {
            let fault = cloud.show(id).await["fault"]["message"].to_string();
            assert!(fault.contains("until it runs") && fault.contains("has status error"), "{fault}");
            assert_eq!(awaiting(cloud).await, cases.len() - done);

            set_volume_status(cloud, id, "in-use").await;
            let state_after_attempt = async || {
                attempt(cloud, id).await;
                cloud.settled(id).await.vm_state
            };
            until(state_after_attempt, |now| now == state).await;
            assert_eq!(cloud.guests_on("h1").await[&id.as_str().into()], *power);
            assert!(cloud.show(id).await["fault"].is_null());
        }
        assert_eq!(awaiting(cloud).await, 0);
        assert!(cloud.guests_on("local").await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_server_that_is_started_while_its_host_is_down_runs_when_the_host_returns() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", json!({})).await;
        cloud.act(&id, json!({ "os-stop": null })).await;
        lose(cloud, "h1").await;

        cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), json!({ "os-start": null })).await.ok();
        let fault = cloud.settled(&id).await.details.0.fault.unwrap().failure.message;
        assert!(fault.contains("until it runs") && fault.contains("h1 is down"), "{fault}");

        cloud.start_host("h1").await;
        attempt(cloud, &id).await;
        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.power_state), (Active, PowerState::Running));
    })
    .await;
}

#[tokio::test]
async fn a_waiting_server_can_be_stopped_or_deleted_also_during_an_attempt() {
    on_hosts(&["h1"], async |cloud| {
        let mut ids = Vec::new();
        for _ in 0..3 {
            ids.push(cloud.boot_on("h1", with_volume()).await);
        }
        let [idle, stopped, deleted] = [&ids[0], &ids[1], &ids[2]].map(String::as_str);
        reboot_without_volumes(cloud, &[idle, stopped, deleted]).await;
        assert_eq!(cloud.act(idle, json!({ "os-stop": null })).await.vm_state, Stopped);

        // The conductor waits for a volume in this status, so the attempts stay open.
        for id in [stopped, deleted] {
            set_volume_status(cloud, id, "creating").await;
            let task = async || {
                attempt(cloud, id).await;
                read(cloud, id).await.task_state
            };
            until(task, Option::is_some).await;
        }
        cloud.post(ALICE, &format!("/v2.1/servers/{stopped}/action"), json!({ "os-stop": null })).await.ok();
        cloud.delete(ALICE, &format!("/v2.1/servers/{deleted}")).await.ok();
        for id in [idle, stopped, deleted] {
            set_volume_status(cloud, id, "in-use").await;
        }

        assert!(cloud.settled(deleted).await.deleted);
        check(cloud, stopped, Stopped, "h1").await;
        assert_eq!(awaiting(cloud).await, 0);
        assert!(cloud.guests_on("h1").await.values().all(|power| *power == PowerState::Shutdown));
    })
    .await;
}

#[tokio::test]
async fn a_waiting_server_leaves_a_host_that_fails_again_and_does_not_start_there_later() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", marked("True")).await;
        reboot_without_volumes(cloud, &[&id]).await;
        lose(cloud, "h1").await;
        set_volume_status(cloud, &id, "in-use").await;
        let host = async || {
            round(cloud).await;
            read(cloud, &id).await.host
        };
        until(host, |host| host.as_deref() == Some("local")).await;
        check(cloud, &id, Active, "local").await;

        cloud.start_host("h1").await;
        until(async || cloud.guests_on("h1").await.len(), |guests| *guests == 0).await;
        assert_eq!(awaiting(cloud).await, 0);
    })
    .await;
}

#[tokio::test]
async fn a_reboot_is_repeated_only_if_it_failed_for_an_unreachable_disk() {
    let (_folder, db) = sqlite().await;
    let settings = Settings { host_timeout: 3600, ..with_gateway() };
    run_on(db, settings, async |cloud| {
        cloud.add_host("h1").await;
        let cases = [(UNREACHABLE_DISK, Active), ("No such CPU model.", Error)];
        let ids = [cloud.boot_on("h1", json!({})).await, cloud.boot_on("h1", json!({})).await];
        cloud.stop_host("h1").await;
        for (id, (reason, _)) in ids.iter().zip(cases) {
            let reboot = json!({ "reboot": { "type": "HARD" } });
            cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), reboot).await.ok();
            fail_command(cloud, id, reason).await;
        }

        cloud.start_host("h1").await;
        for (id, (_, state)) in ids.iter().zip(cases) {
            attempt(cloud, id).await;
            check(cloud, id, state, "h1").await;
        }
    })
    .await;
}

/// Responds in place of the disconnected hosts until the action ends. Each start finds no disk.
async fn fail_each_start(cloud: &Cloud, id: &str) {
    let next_step = async || {
        let pending = store::actions::pending(&mut cloud.compute.db.read().await.unwrap(), &id.into()).await;
        pending.unwrap().first().map(|action| action.progress.steps[0].job().clone())
    };
    while let Some(step) = until(&next_step, |step| step.as_ref().is_none_or(Step::is_on_host)).await {
        let is_start = step == Step::Guest(Command::Start);
        respond(cloud, id, if is_start { Err(Failure::new(UNREACHABLE_DISK)) } else { Ok(Vec::new()) }).await;
    }
}

#[tokio::test]
async fn a_rebuild_resize_or_rescue_that_finds_no_disk_ends_in_a_restart() {
    let (_folder, db) = sqlite().await;
    let settings = Settings { host_timeout: 3600, ..with_gateway() };
    run_on(db, settings, async |cloud| {
        cloud.add_host("h1").await;
        cloud.add_host("h2").await;
        cloud.set_service("local", json!({ "status": "disabled" })).await;
        let resize = json!({ "resize": { "flavorRef": "custom.2c.512m.1g" } });
        let rebuild = json!({ "rebuild": { "imageRef": cloud.image } });
        let rescue = json!({ "rescue": null });
        let mut cases = Vec::new();
        for (fields, before, action, state) in [
            (with_volume(), None, &rebuild, Active),
            (marked("True"), None, &rebuild, Active),
            (with_volume(), None, &resize, Active),
            (with_volume(), None, &json!({ "migrate": null }), Active),
            (with_volume(), Some(&resize), &json!({ "revertResize": null }), Active),
            (with_volume(), None, &rescue, Active),
            (with_volume(), Some(&json!({ "os-stop": null })), &rescue, Stopped),
            (with_volume(), Some(&rescue), &json!({ "unrescue": null }), Active),
        ] {
            let id =
                cloud.boot_on("h1", merged(fields, json!({ "networks": [{ "uuid": cloud.network }] }))).await;
            if let Some(before) = before {
                cloud.act(&id, before.clone()).await;
            }
            cases.push((id, action.clone(), state));
        }

        cloud.stop_host("h1").await;
        cloud.stop_host("h2").await;
        for (id, action, _) in &cases {
            cloud.post(ADMIN, &format!("/v2.1/servers/{id}/action"), action.clone()).await.ok();
            fail_each_start(cloud, id).await;
            check(cloud, id, Error, "h1").await;
        }

        cloud.start_host("h1").await;
        cloud.start_host("h2").await;
        for (id, action, state) in cases {
            attempt(cloud, &id).await;
            let server = cloud.settled(&id).await;
            assert_eq!((server.vm_state, server.vcpus), (state, 1), "{action}: {:?}", server.details.fault);
            assert!(server.details.moving.is_none() && server.details.rescue.is_none(), "{action}");
            check_bindings(cloud, &server, &action.to_string()).await;
        }
    })
    .await;
}

async fn fail_command(cloud: &Cloud, id: &str, reason: &str) {
    respond(cloud, id, Err(Failure::new(reason))).await;
}

/// Responds in place of a host that is disconnected.
async fn respond(cloud: &Cloud, id: &str, outcome: workflow::Outcome) {
    let (mut db, queue) = (cloud.compute.db.write().await.unwrap(), &cloud.compute.queue);
    let action = store::actions::pending(&mut db, &id.into()).await.unwrap().remove(0);
    assert!(action.progress.steps.front().is_some_and(Step::is_on_host));
    queue.cancel(&mut db, action.job_id.as_ref().unwrap()).await.unwrap();
    let ticket = Ticket { server: id.into(), job: action.progress.jobs, action: action.id };
    workflow::resume(&mut db, queue, &ticket, outcome).await.unwrap();
    db.commit().await.unwrap();
}

#[test]
fn a_transient_error_ends_an_attempt_only_after_its_deadline() {
    let away = || kodiak_service::Error::Unavailable("The store is away.".into());
    let minute = Duration::from_secs(60);
    assert!(Failure::unless_retried(away(), None).is_err());
    assert!(Failure::unless_retried(away(), Some(Timestamp::now().after(minute))).is_err());
    let failure = Failure::unless_retried(away(), Some(Timestamp::now().before(minute))).unwrap();
    assert_eq!((failure.code, failure.message.as_str()), (503, "The store is away."));
}

#[tokio::test]
async fn a_server_that_fits_nowhere_says_so_until_its_host_returns() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", marked("True")).await;
        cloud.set_service("local", json!({ "status": "disabled" })).await;
        lose(cloud, "h1").await;
        assert_eq!(awaiting(cloud).await, 1);
        let fault = cloud.show(&id).await["fault"]["message"].to_string();
        assert!(fault.contains("no other host can take it") && !fault.contains("h1"), "{fault}");

        cloud.start_host("h1").await;
        until(async || cloud.show(&id).await, |shown| shown["fault"].is_null()).await;
        let server = cloud.settled(&id).await;
        assert_eq!(
            (server.vm_state, server.power_state, server.details.actions),
            (Active, PowerState::Running, 1)
        );
    })
    .await;
}

/// Stops the agent of `h1` without the conductor's noticing, as a power cut does, and makes it the only candidate.
async fn freeze_only_host(cloud: &Cloud) {
    cloud.set_service("local", json!({ "status": "disabled" })).await;
    cloud.stop_host("h1").await;
    let mut db = cloud.compute.db.write().await.unwrap();
    execute(&mut db, "UPDATE compute_hosts SET connected = 1", values![]).await.unwrap();
    db.commit().await.unwrap();
}

/// Waits until the server's action needs `h1`.
async fn wait_for_command(cloud: &Cloud, id: &str) {
    let pending = async || {
        store::actions::pending(&mut cloud.compute.db.read().await.unwrap(), &id.into()).await.unwrap()
    };
    until(pending, |actions| actions[0].progress.steps.front().is_some_and(Step::is_on_host)).await;
    assert_eq!(read(cloud, id).await.host.as_deref(), Some("h1"));
}

#[tokio::test]
async fn a_build_or_an_unshelve_continues_on_another_host_behind_a_fence() {
    on_hosts(&["h1"], async |cloud| {
        let fields = merged(with_volume(), json!({ "networks": [{ "uuid": cloud.network }] }));
        let shelved = cloud.boot(fields.clone()).await;
        cloud.act(&shelved, json!({ "shelve": null })).await;

        freeze_only_host(cloud).await;
        let built = cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await.id();
        cloud.post(ALICE, &format!("/v2.1/servers/{shelved}/action"), json!({ "unshelve": null })).await.ok();
        let mut cases = Vec::new();
        for id in [built, shelved] {
            wait_for_command(cloud, &id).await;
            cases.push((read(cloud, &id).await.details.volumes[0].attachment.clone(), id));
        }
        cloud.set_service("local", json!({ "status": "enabled" })).await;
        age(cloud, "h1").await;

        for (old_attachment, id) in cases {
            check(cloud, &id, Active, "local").await;
            let server = cloud.settled(&id).await;
            check_bindings(cloud, &server, "scheduled again").await;
            assert_ne!(server.details.volumes[0].attachment, old_attachment);
        }
        assert_eq!(cloud.host("h1").await.unwrap().host.servers, 0);
    })
    .await;
}

#[tokio::test]
async fn a_build_that_loses_the_only_host_fails_and_leaves_nothing() {
    on_hosts(&["h1"], async |cloud| {
        freeze_only_host(cloud).await;
        let fields = merged(with_volume(), json!({ "networks": [{ "uuid": cloud.network }] }));
        let id = cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await.id();
        wait_for_command(cloud, &id).await;
        age(cloud, "h1").await;

        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.host.as_deref()), (Error, None));
        assert!(server.details.fault.as_ref().unwrap().failure.message.contains("No valid host"));
        assert!(cloud.list(ALICE, "/v2.0/ports").await.is_empty());
        until(async || cloud.list(ALICE, "/v3/volumes").await, Vec::is_empty).await;
    })
    .await;
}

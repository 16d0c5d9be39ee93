//! Highly available servers. Each test runs the controller's rounds itself.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::execute;
use kodiak_service::testing::until;
use kodiak_service::values;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::cloud::{ADMIN, ALICE, BOB, Cloud, merged, on_cloud, run_on, sqlite};
use super::hosts::{on_each_hosts, on_hosts, with_gateway};
use super::moves::check_bindings;
use crate::manager::recovery::Controller;
use crate::model::state::VmState::{self, Active, Stopped};
use crate::{Settings, store};

pub fn marked(value: &str) -> Value {
    json!({ "metadata": { "HA_Enabled": value } })
}

/// Stops the agent, and ages its last heartbeat.
pub async fn lose(cloud: &Cloud, host: &str) {
    cloud.stop_host(host).await;
    age(cloud, host).await;
}

pub async fn age(cloud: &Cloud, host: &str) {
    let mut db = cloud.compute.db.write().await.unwrap();
    store::hosts::disconnect(&mut db, host).await.unwrap();
    db.commit().await.unwrap();
}

pub fn ready() -> Controller {
    let mut controller = Controller::new();
    controller.not_before = Instant::now();
    controller
}

pub async fn round(cloud: &Cloud) {
    cloud.compute.recover_servers(&mut ready()).await.unwrap();
}

pub async fn check(cloud: &Cloud, id: &str, state: VmState, host: &str) {
    let server = cloud.settled(id).await;
    assert_eq!((server.vm_state, server.host.as_deref()), (state, Some(host)), "{:?}", server.details.fault);
}

#[tokio::test]
async fn a_highly_available_server_has_no_local_data() {
    on_cloud(async |cloud| {
        let (id, local) = (cloud.boot(marked("True")).await, cloud.boot(marked("false")).await);
        let details = cloud.settled(&id).await.details;
        assert!(details.root.is_none() && details.root_volume().unwrap().delete_on_termination);
        let set = async |token, id: &str, value| cloud.post(token, &format!("/v2.1/servers/{id}/metadata"), marked(value)).await;
        set(ALICE, &local, "True").await.refused("root disk is local");
        assert_eq!(set(BOB, &local, "True").await.status, 404);
        set(ALICE, &id, "yes").await.refused("True or False");
        set(ALICE, &id, "False").await.ok();
        set(ALICE, &id, "true").await.ok();
        let rebuild = json!({ "rebuild": merged(marked("True"), json!({ "imageRef": cloud.image })) });
        cloud.post(ALICE, &format!("/v2.1/servers/{local}/action"), rebuild).await.refused("root disk is local");
        let rebuild = json!({ "rebuild": { "imageRef": cloud.new_image(json!({ "hw_tpm_version": "2.0" })).await } });
        cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), rebuild).await.refused("TPM stay on its host");
        let flavor = json!({ "flavorRef": cloud.new_flavor(json!({ "OS-FLV-EXT-DATA:ephemeral": 1 }), json!({})).await });
        cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), json!({ "resize": flavor })).await.refused("ephemeral");
        cloud.post(ALICE, "/v2.1/servers", cloud.order(merged(marked("True"), flavor))).await.refused("ephemeral");
    })
    .await;
}

#[tokio::test]
async fn two_conductors_recover_each_server_once_and_leave_local_disks_alone() {
    on_each_hosts(&["h1"], async |cloud| {
        let network = json!({ "networks": [{ "uuid": cloud.network }] });
        let active = cloud.boot_on("h1", merged(marked("True"), network)).await;
        let (paused, local) =
            (cloud.boot_on("h1", marked("True")).await, cloud.boot_on("h1", json!({})).await);
        cloud.act(&paused, json!({ "pause": null })).await;
        let mut edit = cloud.compute.edit(&local.as_str().into()).await.unwrap();
        edit.server.details.metadata.insert("HA_Enabled".into(), "True".into());
        edit.save().await.unwrap();
        let addresses = cloud.show(&active).await["addresses"].take();
        round(cloud).await;
        check(cloud, &active, Active, "h1").await;

        lose(cloud, "h1").await;
        tokio::join!(round(cloud), round(cloud));
        check(cloud, &active, Active, "local").await;
        check(cloud, &paused, Stopped, "local").await;
        check(cloud, &local, Active, "h1").await;
        check_bindings(cloud, &cloud.settled(&active).await, "recovered").await;
        assert_eq!(cloud.show(&active).await["addresses"], addresses);
        assert_eq!(cloud.list(ADMIN, "/v2.1/os-migrations").await.len(), 2);
        cloud.start_host("h1").await;
        until(async || cloud.guests_on("h1").await.len(), |guests| *guests == 1).await;
    })
    .await;
}

#[tokio::test]
async fn the_server_of_a_lost_node_waits_neither_for_the_timeout_nor_for_the_grace() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", marked("True")).await;
        cloud.stop_host("h1").await;
        let round_after = async |silent_seconds| {
            let mut db = cloud.compute.db.write().await.unwrap();
            let last = Timestamp::now().before(Duration::from_secs(silent_seconds));
            let sql = "UPDATE compute_services SET node = 'n1', updated_at = $1 WHERE host = 'h1'";
            execute(&mut db, sql, values![last]).await.unwrap();
            db.commit().await.unwrap();
            cloud.compute.recover_servers(&mut Controller::new()).await.unwrap();
        };

        round_after(25).await;
        check(cloud, &id, Active, "h1").await;

        cloud.compute.find_lost_nodes_with(|node| node == "n1");
        round_after(0).await;
        check(cloud, &id, Active, "h1").await;

        round_after(25).await;
        check(cloud, &id, Active, "local").await;
    })
    .await;
}

#[tokio::test]
async fn recovery_waits_for_the_end_of_an_outage_and_for_capacity() {
    on_hosts(&["h1", "h2"], async |cloud| {
        let id = cloud.boot_on("h1", marked("True")).await;
        lose(cloud, "h1").await;
        let mut after_database_outage = ready();
        after_database_outage.last_round -= Duration::from_secs(20);
        for mut controller in [Controller::new(), after_database_outage] {
            for _ in 0..2 {
                cloud.compute.recover_servers(&mut controller).await.unwrap();
            }
        }
        lose(cloud, "h2").await;
        round(cloud).await;
        for host in ["local", "h2"] {
            cloud.set_service(host, json!({ "status": "disabled" })).await;
        }
        round(cloud).await;
        check(cloud, &id, Active, "h1").await;
        cloud.set_service("local", json!({ "status": "enabled" })).await;
        round(cloud).await;
        check(cloud, &id, Active, "local").await;
    })
    .await;
}

#[tokio::test]
async fn a_failed_recovery_is_repeated_after_a_pause_also_if_the_host_returns() {
    for (returns, host) in [(false, "local"), (true, "h1")] {
        on_hosts(&["h1"], async |cloud| {
            let id = cloud.boot_on("h1", marked("True")).await;
            let volume = cloud.settled(&id).await.details.volumes[0].volume.clone().unwrap();
            let reset = async |status: &str| {
                let action = json!({ "os-reset_status": { "status": status } });
                cloud.post(ADMIN, &format!("/v3/volumes/{volume}/action"), action).await.ok();
            };
            reset("error").await;
            lose(cloud, "h1").await;
            round(cloud).await;
            check(cloud, &id, VmState::Error, "h1").await;
            assert!(cloud.guests_on("local").await.is_empty(), "no guest starts without the fence");
            reset("in-use").await;
            cloud.act(&id, json!({ "lock": null })).await;
            if returns {
                cloud.start_host("h1").await;
            }
            let mut edit = cloud.compute.edit(&id.as_str().into()).await.unwrap();
            let latest = edit.server.details.recovery.as_mut().unwrap();
            latest.started_at = latest.started_at.before(Duration::from_secs(10));
            edit.save().await.unwrap();
            round(cloud).await;
            check(cloud, &id, Active, host).await;
        })
        .await;
    }
}

#[tokio::test]
async fn an_action_on_a_dead_host_does_not_delay_the_recovery() {
    let (_folder, db) = sqlite().await;
    run_on(db, Settings { host_timeout: 3600, ..with_gateway() }, async |cloud| {
        cloud.add_host("h1").await;
        let mut cases = Vec::new();
        for (before, action, after) in [
            (Active, json!({ "reboot": { "type": "HARD" } }), Active),
            (Active, json!({ "migrate": null }), Active),
            (Active, json!({ "os-migrateLive": { "host": null, "block_migration": "auto" } }), Active),
            (Stopped, json!({ "os-start": null }), Active),
            (Stopped, json!({ "rebuild": { "imageRef": cloud.image } }), Stopped),
        ] {
            let id = cloud.boot_on("h1", marked("True")).await;
            if before == Stopped {
                cloud.act(&id, json!({ "os-stop": null })).await;
            }
            cases.push((id, action, after));
        }
        cloud.stop_host("h1").await;
        for (id, action, _) in &cases {
            cloud.post(ADMIN, &format!("/v2.1/servers/{id}/action"), action.clone()).await.ok();
        }
        age(cloud, "h1").await;
        for (id, _, after) in &cases {
            let host = async || {
                round(cloud).await;
                cloud.compute.edit(&id.as_str().into()).await.unwrap().server.host
            };
            until(host, |host| host.as_deref() == Some("local")).await;
            check(cloud, id, *after, "local").await;
        }
        cloud.start_host("h1").await;
        until(async || cloud.guests_on("h1").await.len(), |guests| *guests == 0).await;
        for (id, _, after) in &cases {
            check(cloud, id, *after, "local").await;
        }
    })
    .await;
}

#[tokio::test]
async fn the_source_of_an_unconfirmed_migration_can_take_the_server_back() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("local", marked("True")).await;
        cloud.post(ADMIN, &format!("/v2.1/servers/{id}/action"), json!({ "migrate": null })).await.ok();
        check(cloud, &id, VmState::Resized, "h1").await;
        lose(cloud, "h1").await;
        round(cloud).await;
        check(cloud, &id, Active, "local").await;
    })
    .await;
}

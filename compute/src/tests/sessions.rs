//! Joined hosts that connect, leave, return and report what they should not.

use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::db::{Write, rows};
use kodiak_service::queue::agents::{self, Reporter, Uplink};
use kodiak_service::queue::{Event, Task};
use kodiak_service::testing::until;
use kodiak_service::{Error, Result, values};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::cloud::{ADMIN, ALICE, Cloud, run_on, sqlite};
use super::hosts::{on_each_hosts, on_hosts, with_gateway};
use crate::agent::order::Exchange;
use crate::manager::workflow::OneStep;
use crate::model::guest::{Command, PowerState};
use crate::model::state::VmState;
use crate::{HostStatus, Hosts, ProcessRole, Settings, agent};

/// Settings with which no host is given up during a test.
fn patient() -> Settings {
    Settings { host_timeout: 3600, ..with_gateway() }
}

async fn begin(cloud: &Cloud, id: &str, action: Value) {
    cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), action).await.ok();
}

async fn reaches(cloud: &Cloud, id: &str, state: VmState) {
    until(async || cloud.settled(id).await.vm_state, |now| *now == state).await;
}

#[tokio::test]
async fn servers_spread_over_hosts_and_the_scheduler_uses_their_inventory() {
    on_each_hosts(&["h1", "h2"], async |cloud| {
        for _ in 0..3 {
            cloud.boot(json!({})).await;
        }
        for name in ["local", "h1", "h2"] {
            assert_eq!(Vec::from_iter(cloud.guests_on(name).await.into_values()), [PowerState::Running]);
        }
        let hypervisors = cloud.list(ADMIN, "/v2.1/os-hypervisors/detail").await;
        assert!(hypervisors.iter().all(|it| it["state"] == "up" && it["hypervisor_type"] == "TEST"));
        assert_eq!(hypervisors.len(), 3);
    })
    .await;
}

#[tokio::test]
async fn an_action_waits_for_a_host_that_is_briefly_away() {
    let (_folder, db) = sqlite().await;
    run_on(db, patient(), async |cloud| {
        cloud.add_host("h1").await;
        let id = cloud.boot_on("h1", json!({})).await;
        cloud.stop_host("h1").await;
        begin(cloud, &id, json!({ "pause": null })).await;
        cloud.start_host("h1").await;
        assert_eq!(cloud.settled(&id).await.vm_state, VmState::Paused);
    })
    .await;
}

#[tokio::test]
async fn a_host_fails_over_to_another_conductor() {
    kodiak_service::testing::on_each_database(async |db| {
        let roles = [ProcessRole::Api, ProcessRole::Scheduler].into();
        run_on(db, Settings { roles, ..Settings::default() }, async |cloud| {
            cloud.add_role("c1", ProcessRole::Conductor, patient()).await;
            cloud.add_role("c2", ProcessRole::Conductor, patient()).await;
            cloud.add_host("h1").await;
            let (id, first) = (cloud.boot(json!({})).await, cloud.conductor_of("h1"));
            cloud.stop_node(&first).await;
            assert_eq!(cloud.act(&id, json!({ "pause": null })).await.vm_state, VmState::Paused);
            assert_ne!(cloud.conductor_of("h1"), first);
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn changes_of_power_state_are_reported_during_a_session_and_after_it() {
    on_hosts(&["h1"], async |cloud| {
        let mut servers = Vec::new();
        // The third loses its files, so it can restart only from a root volume.
        for fields in [json!({}), json!({}), json!({ "metadata": { "HA_Enabled": "True" } })] {
            servers.push(cloud.settled(&cloud.boot_on("h1", fields).await).await);
        }
        let (hypervisor, stop) = (cloud.hypervisor("h1"), Command::Stop { timeout_seconds: 0 });
        hypervisor.execute(&servers[0].guest(false), &stop).await.unwrap();
        reaches(cloud, &servers[0].id, VmState::Stopped).await;

        cloud.stop_host("h1").await;
        hypervisor.execute(&servers[1].guest(false), &stop).await.unwrap();
        hypervisor.execute(&servers[2].guest(false), &Command::Destroy).await.unwrap();
        cloud.start_host("h1").await;
        reaches(cloud, &servers[1].id, VmState::Stopped).await;
        let power = async || cloud.guests_on("h1").await.get(&servers[2].id).copied();
        until(power, |power| *power == Some(PowerState::Running)).await;
    })
    .await;
}

#[tokio::test]
async fn on_a_lost_host_actions_fail_and_a_delete_completes() {
    on_each_hosts(&["h1"], async |cloud| {
        let networks = json!({ "networks": [{ "uuid": cloud.network }] });
        let (kept, deleted) = (cloud.boot_on("h1", json!({})).await, cloud.boot_on("h1", networks).await);
        cloud.stop_host("h1").await;
        assert_eq!(cloud.act(&kept, json!({ "pause": null })).await.vm_state, VmState::Active);
        let history = cloud.list(ADMIN, &format!("/v2.1/servers/{kept}/os-instance-actions")).await;
        assert!(history[0]["action"] == "pause" && !history[0]["message"].is_null(), "{history:?}");

        cloud.delete(ALICE, &format!("/v2.1/servers/{deleted}")).await.ok();
        assert!(cloud.settled(&deleted).await.deleted);
        assert!(cloud.list(ALICE, "/v2.0/ports").await.is_empty());
        assert_eq!(cloud.guests_on("h1").await.len(), 2);

        cloud.start_host("h1").await;
        let left = until(async || cloud.guests_on("h1").await, |guests| guests.len() == 1).await;
        assert_eq!(left[&kept.as_str().into()], PowerState::Running);
    })
    .await;
}

#[tokio::test]
async fn the_servers_of_a_removed_host_can_be_deleted() {
    on_hosts(&["h1"], async |cloud| {
        let (id, hosts) = (cloud.boot_on("h1", json!({})).await, Hosts::new(cloud.compute.db.clone()));
        hosts.remove("h1", true).await.unwrap();
        assert!(!cloud.host("h1").await.unwrap().service.is_up());
        cloud.delete(ALICE, &format!("/v2.1/servers/{id}")).await.ok();
        assert!(cloud.settled(&id).await.deleted);
        let service = cloud.host("h1").await.unwrap().service.id;
        cloud.delete(ADMIN, &format!("/v2.1/os-services/{service}")).await.ok();
    })
    .await;
}

#[tokio::test]
async fn a_guest_is_removed_only_if_its_server_has_a_newer_placement() {
    on_hosts(&["h1", "h2"], async |cloud| {
        cloud.stop_host("h2").await;
        let mut guests = Vec::new();
        for _ in 0..2 {
            guests.push(cloud.settled(&cloud.boot_on("h1", json!({})).await).await.guest(false));
        }
        // Those with the lower ids are looked at first.
        guests.sort_by(|a, b| a.id.cmp(&b.id));
        let [mut newer, mut older] = guests.try_into().unwrap();
        (newer.epoch, older.epoch) = (newer.epoch + 1, older.epoch - 1);
        let mut unknown = older.clone();
        unknown.id = crate::model::guest::ServerId::random();
        for guest in [&newer, &older, &unknown] {
            cloud.hypervisor("h2").execute(guest, &Command::Start).await.unwrap();
        }
        cloud.start_host("h2").await;
        let left = until(async || cloud.guests_on("h2").await, |it| !it.contains_key(&older.id)).await;
        assert!(left.contains_key(&newer.id) && left.contains_key(&unknown.id), "{left:?}");
        assert_eq!(cloud.guests_on("h1").await.len(), 2);
    })
    .await;
}

/// A host that replies as a test says, and keeps what it is sent.
struct Script {
    orders: Mutex<Vec<Value>>,
    /// What it reports.
    survey: Value,
    /// Its reply to every command. With null it never replies.
    reply: Mutex<Result<Value, String>>,
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Scripted(Value);

impl Task for Scripted {
    const NAME: &'static str = Exchange::NAME;
    const STEPS: &'static [OneStep] = Exchange::STEPS;
    const STEP_NAMES: &'static [&'static str] = Exchange::STEP_NAMES;

    type Step = OneStep;
    type Service = Script;

    async fn act(&mut self, _: OneStep, script: &Script) -> Result<()> {
        let order = self.0["order"].take();
        if order["survey"].is_object() {
            // A quiet host holds a long poll.
            if order["survey"]["wait_seconds"] != 0 {
                std::future::pending::<()>().await;
            }
            self.0 = json!({ "reply": { "survey": script.survey } });
            return Ok(());
        }
        script.orders.lock().push(order);
        self.0 = script.reply.lock().clone().map_err(Error::Conflict)?;
        if self.0.is_null() {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn undo(&mut self, _: OneStep, _: &Script) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
impl Reporter for Script {
    async fn resync(&self, uplink: &Uplink) -> Result<()> {
        // It has one session only.
        if !self.orders.lock().is_empty() {
            return Err(Error::Conflict("The script has ended.".into()));
        }
        let report = json!({
            "zone": "nova", "network": "ovn", "address": null, "started_at": "2026-01-01T00:00:00Z",
            "allocation": { "cpu_ratio": 1.0, "ram_ratio": 1.0, "disk_ratio": 1.0, "reserved_memory_mib": 0 },
            "inventory": {
                "vcpus": 8, "memory_mib": 8192, "disk_gib": 100,
                "hypervisor_type": "TEST", "hypervisor_version": 1, "architecture": "x86_64",
            },
        });
        uplink.report(report.to_string().into()).await.map(drop)
    }

    async fn run(&self, _: &Uplink) -> Result<()> {
        std::future::pending().await
    }
}

/// Runs `test` while the host `h9` follows a script.
async fn with_script(cloud: &Cloud, guests: Value, test: impl AsyncFnOnce(&Script)) {
    let stale = json!({ "copies": [], "is_full": false });
    with_survey(cloud, json!({ "number": 1, "is_full": true, "guests": guests, "stale": stale }), test).await;
}

async fn with_survey(cloud: &Cloud, survey: Value, test: impl AsyncFnOnce(&Script)) {
    let reply = Mutex::new(Ok(json!({ "reply": { "power": "running" } })));
    let script = Arc::new(Script { orders: Mutex::default(), survey, reply });
    let (client, (_stop, stopped)) = (cloud.enrol("h9").await, watch::channel(false));
    let host = agents::Agent::new(&agent::topic("h9"), script.clone()).does::<Scripted>();
    let test = async {
        until(async || cloud.host("h9").await.is_some(), |is_known| *is_known).await;
        test(&script).await;
    };
    tokio::select! {
        () = client.run(host, script.clone(), stopped) => unreachable!(),
        () = test => {}
    }
}

#[tokio::test]
async fn a_host_that_reports_another_hosts_server_changes_and_learns_nothing() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", json!({ "name": "confidential" })).await;
        let before = cloud.settled(&id).await.updated_at;
        with_script(cloud, json!({ &id: "shutdown", "\u{0}": "running" }), async |script| {
            let orders = until(async || script.orders.lock().clone(), |orders| !orders.is_empty()).await;
            assert_eq!(orders[0]["execute"]["command"], "destroy");
            assert!(!orders[0].to_string().contains("confidential"), "{orders:?}");
        })
        .await;
        assert_eq!(cloud.settled(&id).await.updated_at, before);
        assert_eq!(cloud.guests_on("h1").await[&id.as_str().into()], PowerState::Running);
    })
    .await;
}

#[tokio::test]
async fn a_host_that_cannot_keep_stale_disks_only_stops_the_guest() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", json!({})).await;
        let survey = json!({ "number": 1, "is_full": true, "guests": { &id: "running" } });
        with_survey(cloud, survey, async |script| {
            let orders = until(async || script.orders.lock().clone(), |orders| !orders.is_empty()).await;
            assert_eq!(orders[0]["execute"]["command"], json!({ "stop": { "timeout_seconds": 0 } }));
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_host_gets_the_password_and_returns_only_an_outcome() {
    on_hosts(&[], async |cloud| {
        with_script(cloud, json!({}), async |script| {
            let id = cloud.boot_on("h9", json!({ "adminPass": "open sesame" })).await;
            let order = script.orders.lock()[0].clone();
            let file = &order["execute"]["guest"]["config_drive"]["openstack/latest/meta_data.json"];
            let meta_data = String::from_utf8(STANDARD.decode(file.as_str().unwrap()).unwrap()).unwrap();
            assert!(meta_data.contains("open sesame") && !order.to_string().contains("ticket"));

            for reply in [Ok(json!({ "order": order })), Err(format!("\u{0}{}", "x".repeat(100_000)))] {
                *script.reply.lock() = reply;
                assert_eq!(cloud.act(&id, json!({ "pause": null })).await.vm_state, VmState::Active);
            }
            let mut db = cloud.compute.db.read().await.unwrap();
            let sql = "SELECT failure FROM compute_actions WHERE name = 'pause' ORDER BY number";
            let failures = rows(&mut db, sql, values![]).await.unwrap();
            let failures: Vec<String> = failures.iter().map(|row| row.get("failure").unwrap()).collect();
            assert!(failures[0].contains("does not match the order"), "{failures:?}");
            assert!(failures[1].len() < 3000 && !failures[1].contains("u0000"));
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_command_that_an_old_session_holds_is_repeated_in_the_new_one() {
    let (_folder, db) = sqlite().await;
    run_on(db, patient(), async |cloud| {
        with_script(cloud, json!({}), async |script| {
            *script.reply.lock() = Ok(Value::Null);
            cloud.set_service("local", json!({ "status": "disabled" })).await;
            let id = cloud.post(ALICE, "/v2.1/servers", cloud.order(json!({}))).await.id();
            until(async || script.orders.lock().len(), |orders| *orders == 1).await;
            // The same host connects again, while its old stream is still open.
            cloud.start_host("h9").await;
            assert_eq!(cloud.settled(&id).await.vm_state, VmState::Active);
            assert_eq!(cloud.guests_on("h9").await[&id.as_str().into()], PowerState::Running);
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_revoked_host_joins_again_and_keeps_its_servers() {
    on_hosts(&["h1"], async |cloud| {
        let (id, hosts) = (cloud.boot_on("h1", json!({})).await, Hosts::new(cloud.compute.db.clone()));
        assert!(matches!(hosts.remove("h1", false).await, Err(Error::Conflict(_))));
        assert_eq!(hosts.list().await.unwrap()[0].state, HostStatus::Up);
        assert_eq!(hosts.remove("h1", true).await.unwrap(), 1);
        assert_eq!(hosts.list().await.unwrap()[0].state, HostStatus::Revoked);
        cloud.stop_host("h1").await;
        cloud.add_host("h1").await;
        let listed = hosts.list().await.unwrap();
        assert_eq!((listed[0].state, listed[0].servers), (HostStatus::Up, 1));
        assert_eq!(cloud.settled(&id).await.host.as_deref(), Some("h1"));
    })
    .await;
}

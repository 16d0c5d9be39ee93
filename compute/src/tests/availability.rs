//! What `kodiak status` says about highly available servers, compared with what recovery does.

use std::collections::BTreeSet;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, Stored, Write, execute};
use kodiak_service::testing::on_each_database;
use kodiak_service::values;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::cloud::{ADMIN, ALICE, Cloud, merged, sqlite};
use super::hosts::on_hosts;
use super::recovery::{age, lose, marked, ready, round};
use crate::manager::availability::can_fail_over;
use crate::model::backup::SCHEDULE;
use crate::model::flavor::Flavor;
use crate::model::guest::{Inventory, PowerState, ServerId};
use crate::model::host::{Allocation, Report, Role};
use crate::model::project::{GroupPolicy, ServerGroup};
use crate::model::recovery::HA_ENABLED;
use crate::model::server::{Details, Server};
use crate::model::state::{TaskState, VmState};
use crate::model::{GroupId, recovery};
use crate::{Availability, Settings, availability, store};

const ZONES: [&str; 2] = ["east", "west"];

/// Writes hosts and servers that exist only as rows.
struct Builder {
    db: Write,
    random: StdRng,
    flavor: Flavor,
    groups: Vec<GroupId>,
    servers: Vec<ServerId>,
    clock: Timestamp,
}

impl Builder {
    async fn new(cloud: &Cloud, seed: u64) -> Builder {
        let mut db = cloud.compute.db.write().await.unwrap();
        for sql in
            ["DELETE FROM compute_servers", "DELETE FROM compute_hosts", "DELETE FROM compute_services"]
        {
            execute(&mut db, sql, values![]).await.unwrap();
        }
        store::hosts::record_heartbeat(&mut db, "control", Some("control"), Role::Conductor).await.unwrap();
        let flavor = Flavor::get(&mut db, "1").await.unwrap().unwrap();
        let random = StdRng::seed_from_u64(seed);
        Builder { db, random, flavor, groups: Vec::new(), servers: Vec::new(), clock: Timestamp::now() }
    }

    async fn add_group(&mut self) {
        let group = ServerGroup {
            id: GroupId::random(),
            project_id: "p".into(),
            user_id: "u".into(),
            name: "g".into(),
            policy: *GroupPolicy::ALL.choose(&mut self.random).unwrap(),
            max_per_host: self.random.random_bool(0.5).then_some(2),
            created_at: self.clock,
        };
        group.insert(&mut self.db).await.unwrap();
        self.groups.push(group.id);
    }

    async fn add_host(&mut self, name: &str, servers: usize) {
        let size = servers as i64;
        let inventory = Inventory {
            vcpus: size * self.random.random_range(2..5),
            memory_mib: size * 512 * self.random.random_range(2..6),
            disk_gib: 10,
            ..Inventory::default()
        };
        let report = Report {
            zone: (*ZONES.choose(&mut self.random).unwrap()).into(),
            inventory,
            allocation: Allocation {
                cpu_ratio: 1.0,
                ram_ratio: 1.0,
                disk_ratio: 1.0,
                reserved_memory_mib: 0,
            },
            address: None,
            network: "ovn".into(),
            started_at: self.clock,
        };
        store::hosts::record_report(&mut self.db, name, None, &report).await.unwrap();
        if self.random.random_bool(0.15) {
            let sql = "UPDATE compute_services SET disabled = 1 WHERE host = $1";
            execute(&mut self.db, sql, values![name]).await.unwrap();
        }
        for _ in 0..servers {
            self.add_server(name, &report.zone).await;
        }
    }

    async fn add_server(&mut self, host: &str, zone: &str) {
        let random = &mut self.random;
        let mut details = Details::new(Flavor {
            vcpus: random.random_range(1..4),
            memory_mib: 512 * random.random_range(1..4),
            extra_specs: Stored::default(),
            ..self.flavor.clone()
        });
        let is_highly_available = random.random_bool(0.8);
        details.metadata.insert(HA_ENABLED.into(), is_highly_available.to_string());
        details.placement.zone = random.random_bool(0.15).then(|| zone.into());
        for hint in [&mut details.placement.same_host, &mut details.placement.different_host] {
            hint.extend(self.servers.choose(random).filter(|_| random.random_bool(0.1)).cloned());
        }

        let mut server = Server::new("p", "u", "web", details);
        self.clock = self.clock.after(Duration::from_millis(1));
        server.created_at = self.clock;
        server.host = Some(host.into());
        server.vm_state = if random.random_bool(0.8) { VmState::Active } else { VmState::Stopped };
        server.power_state = PowerState::Running;
        server.group_id = self.groups.choose(random).filter(|_| random.random_bool(0.4)).cloned();
        store::servers::insert(&mut self.db, &mut server).await.unwrap();
        store::servers::save(&mut self.db, &mut server).await.unwrap();
        self.servers.push(server.id);
    }
}

async fn build(cloud: &Cloud, seed: u64, hosts: usize, servers_per_host: usize) {
    let mut builder = Builder::new(cloud, seed).await;
    for _ in 0..hosts {
        builder.add_group().await;
    }
    for number in 0..hosts {
        builder.add_host(&format!("h{number}"), servers_per_host).await;
    }
    builder.db.commit().await.unwrap();
}

async fn assess(cloud: &Cloud) -> Availability {
    availability(&cloud.compute.db).await.unwrap()
}

/// The highly available servers on `h0` that should run.
async fn expected_on_h0(cloud: &Cloud) -> Vec<Server> {
    let on_host = Select::<Server>::new().equal("host", "h0");
    let mut servers = on_host.all(&mut cloud.compute.db.read().await.unwrap()).await.unwrap();
    servers.retain(|server| server.details.is_highly_available() && !recovery::stays_stopped(server));
    servers
}

/// Fails `h0`, and returns whether all its servers have left it.
async fn compare_with_recovery(cloud: &Cloud, seed: u64) -> bool {
    let is_needed = assess(cloud).await.needed_hosts.iter().any(|host| host.name == "h0");
    let mut predicted = BTreeSet::new();
    for server in expected_on_h0(cloud).await {
        let can = can_fail_over(&mut cloud.compute.db.read().await.unwrap(), &server).await.unwrap();
        predicted.extend((!can.unwrap()).then_some(server.id.to_string()));
    }

    let mut db = cloud.compute.db.write().await.unwrap();
    store::hosts::disconnect(&mut db, "h0").await.unwrap();
    db.commit().await.unwrap();
    assert_eq!(assess(cloud).await.has_stranded_servers, is_needed, "seed {seed}");
    // A round ends early on a slow machine, and the next one continues it.
    loop {
        let mut controller = ready();
        cloud.compute.recover_servers(&mut controller).await.unwrap();
        if controller.last_round.elapsed() < Duration::from_secs(3) {
            break;
        }
    }

    let stranded = expected_on_h0(cloud).await.into_iter();
    let stranded: BTreeSet<String> = stranded.map(|server| server.id.to_string()).collect();
    assert_eq!(predicted, stranded, "seed {seed}");
    assert_eq!(is_needed, !stranded.is_empty(), "seed {seed}");
    stranded.is_empty()
}

#[tokio::test]
async fn the_forecast_names_the_servers_that_recovery_cannot_place() {
    on_each_database(async |db| {
        let cloud = Cloud::without_workers(db, Settings::default()).await;
        let mut recovered = 0;
        for seed in 0..40 {
            build(&cloud, seed, 2 + seed as usize % 4, 5).await;
            recovered += usize::from(compare_with_recovery(&cloud, seed).await);
        }
        assert!((5..=35).contains(&recovered), "{recovered}");
        cloud.end().await;
    })
    .await;
}

/// A look at every host for each server would not end within the timeout of `kodiak status` in a large cloud.
#[tokio::test]
async fn the_simulation_examines_few_hosts_for_each_server() {
    const HOSTS: usize = 100;
    let (_folder, db) = sqlite().await;
    let cloud = Cloud::without_workers(db, Settings::default()).await;
    build(&cloud, 1, HOSTS, 4).await;
    let mut db = cloud.compute.db.write().await.unwrap();
    execute(&mut db, "UPDATE compute_services SET updated_at = $1", values![Timestamp::now()]).await.unwrap();
    db.commit().await.unwrap();

    let Availability { expected, examined_hosts, .. } = assess(&cloud).await;
    assert!(
        (expected / 2..expected * HOSTS / 10).contains(&examined_hosts),
        "{examined_hosts} for {expected}"
    );
    cloud.end().await;
}

#[tokio::test]
async fn a_failed_launch_is_no_finding() {
    on_hosts(&[], async |cloud| {
        cloud.lift_quotas().await;
        let metadata = json!({ HA_ENABLED: "True", SCHEDULE: "daily=7" });
        let order = cloud.order(json!({ "flavorRef": "custom.9000000c.512m.1g", "metadata": metadata }));
        let id = cloud.post(ALICE, "/v2.1/servers", order).await.id();
        assert_eq!(cloud.settled(&id).await.vm_state, VmState::Error);
        assert_down(cloud, 0, &[]).await;

        let mut db = cloud.compute.db.write().await.unwrap();
        let long_ago = Timestamp::now().before(Duration::from_secs(7 * 86_400));
        execute(&mut db, "UPDATE compute_servers SET updated_at = $1", values![long_ago]).await.unwrap();
        db.commit().await.unwrap();
        assert!(crate::risks(&cloud.compute.db).await.unwrap().stopped_schedules.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_server_with_an_action_gets_only_the_capacity_that_the_others_leave() {
    on_hosts(&["h1"], async |cloud| {
        cloud.lift_quotas().await;
        // The other host has the memory for only one of these.
        let large = || merged(marked("True"), json!({ "flavorRef": "custom.1c.40000000m.1g" }));
        cloud.boot_on("local", json!({ "flavorRef": "custom.1c.40000000m.1g" })).await;
        let busy = cloud.boot_on("h1", large()).await;
        let stopped = cloud.boot_on("h1", large()).await;
        cloud.act(&stopped, json!({ "os-stop": null })).await;
        assert!(assess(cloud).await.needed_hosts.is_empty());

        cloud.stop_host("h1").await;
        let reboot = json!({ "reboot": { "type": "HARD" } });
        cloud.post(ALICE, &format!("/v2.1/servers/{busy}/action"), reboot).await.ok();
        assert_eq!(assess(cloud).await.needed_hosts[0].server.id, busy);

        age(cloud, "h1").await;
        round(cloud).await;
        assert_eq!(cloud.settled(&stopped).await.host.as_deref(), Some("local"));
        assert_down(cloud, 1, &["free memory"]).await;
    })
    .await;
}

/// Asserts how many servers should run, and that the reasons of those that do not contain these texts.
async fn assert_down(cloud: &Cloud, expected: usize, reasons: &[&str]) {
    let found = assess(cloud).await;
    assert_eq!((found.expected, found.down), (expected, reasons.len()), "{found:?}");
    for (server, reason) in found.down_servers.iter().zip(reasons) {
        assert!(server.reason.contains(reason), "{server:?}");
    }
}

#[tokio::test]
async fn a_server_is_down_with_its_reason_unless_its_owner_has_stopped_it() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", marked("True")).await;
        for action in ["os-stop", "pause", "suspend"] {
            cloud.act(&cloud.boot_on("h1", marked("True")).await, json!({ action: null })).await;
        }
        cloud.boot_on("h1", json!({})).await;
        assert_down(cloud, 1, &[]).await;
        assert!(assess(cloud).await.needed_hosts.is_empty());

        cloud.set_service("local", json!({ "status": "disabled" })).await;
        assert_eq!(assess(cloud).await.needed_hosts[0].server.id, id);
        lose(cloud, "h1").await;
        assert_down(cloud, 1, &["Its host h1 is down. No valid host was found. The filter"]).await;

        cloud.set_service("local", json!({ "status": "enabled" })).await;
        assert_down(cloud, 1, &["about to restart"]).await;
        round(cloud).await;
        cloud.settled(&id).await;
        assert_down(cloud, 1, &[]).await;
        assert!(assess(cloud).await.needed_hosts[0].server.reason.contains("conductor"));

        let reset = json!({ "os-resetState": { "state": "error" } });
        cloud.post(ADMIN, &format!("/v2.1/servers/{id}/action"), reset).await.ok();
        assert_down(cloud, 1, &["ERROR"]).await;
    })
    .await;
}

#[tokio::test]
async fn a_server_whose_reboot_is_stuck_is_down() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", marked("True")).await;
        let mut server = cloud.settled(&id).await;
        server.task_state = Some(TaskState::RebootingHard);
        server.power_state = PowerState::Shutdown;
        // The host would report the guest's real state.
        cloud.stop_host("h1").await;

        for (age, reasons) in [(0, &[][..]), (600, &["no progress"])] {
            server.updated_at = Timestamp::now().before(Duration::from_secs(age));
            let mut db = cloud.compute.db.write().await.unwrap();
            server.update(&mut db).await.unwrap();
            db.commit().await.unwrap();
            assert_down(cloud, 1, reasons).await;
        }
    })
    .await;
}

#[tokio::test]
async fn recovery_is_not_promised_while_most_hosts_would_be_silent() {
    on_hosts(&["h1", "h2"], async |cloud| {
        cloud.boot_on("h1", marked("True")).await;
        lose(cloud, "h2").await;
        assert!(assess(cloud).await.needed_hosts[0].server.reason.contains("most enabled hosts"));
        cloud.set_service("h2", json!({ "status": "disabled" })).await;
        assert!(assess(cloud).await.needed_hosts.is_empty());
    })
    .await;
}

#[tokio::test]
async fn an_owner_learns_that_the_host_is_down_and_nothing_else_about_it() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", json!({})).await;
        let seen_by = async |token| {
            let server = cloud.get(token, &format!("/v2.1/servers/{id}")).await.ok()["server"].take();
            assert_eq!(server["status"], "ACTIVE");
            assert!(token == ADMIN || !server.to_string().contains("h1"), "{server}");
            json!([server["host_status"], server["fault"]["code"]])
        };
        assert_eq!(seen_by(ALICE).await, json!([null, null]));

        cloud.set_service("h1", json!({ "status": "disabled" })).await;
        assert_eq!(seen_by(ALICE).await, json!([null, null]));
        assert_eq!(seen_by(ADMIN).await, json!(["MAINTENANCE", null]));

        lose(cloud, "h1").await;
        assert_eq!(seen_by(ALICE).await, json!(["UNKNOWN", 503]));
        assert_eq!(seen_by(ADMIN).await, json!(["MAINTENANCE", 503]));
    })
    .await;
}

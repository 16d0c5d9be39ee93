//! Migration, evacuation and draining between joined hosts, through the API and the gateway.

use kodiak_service::testing::until;
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, Cloud, Reply, on_cloud};
use super::hosts::{on_each_hosts, on_hosts};
use crate::model::guest::{PowerState, ServerId};
use crate::model::server::Server;
use crate::model::state::VmState;
use crate::{DrainOptions, drain_host, store};

pub fn live_to(host: &str) -> Value {
    json!({ "os-migrateLive": { "host": host, "block_migration": "auto" } })
}

/// An action by an administrator.
pub async fn request(cloud: &Cloud, id: &str, action: Value) -> Reply {
    cloud.post(ADMIN, &format!("/v2.1/servers/{id}/action"), action).await
}

/// Takes an action as an administrator, and returns the server when it has ended.
pub async fn admin(cloud: &Cloud, id: &str, action: Value) -> Server {
    request(cloud, id, action).await.ok();
    cloud.settled(id).await
}

/// A server with a port and a volume, both of which are deleted with it.
pub async fn boot_with_devices(cloud: &Cloud, host: &str) -> String {
    let blank = json!({ "source_type": "blank", "destination_type": "volume", "volume_size": 1, "delete_on_termination": true });
    cloud
        .boot_on(host, json!({ "networks": [{ "uuid": cloud.network }], "block_device_mapping_v2": [blank] }))
        .await
}

pub async fn newest_migration(cloud: &Cloud, id: &str) -> Value {
    cloud.list(ADMIN, &format!("/v2.1/os-migrations?instance_uuid={id}")).await.remove(0)
}

/// The other services show the port and the volume of [`boot_with_devices`] on the server's host alone.
pub async fn check_bindings(cloud: &Cloud, server: &Server, story: &str) {
    let (host, mapping) = (json!(server.host), &server.details.volumes[0]);
    let port = cloud.list(ADMIN, &format!("/v2.0/ports?device_id={}", server.id)).await.remove(0);
    assert_eq!((&port["binding:host_id"], &port["binding:profile"]), (&host, &json!({})), "{story}");
    let path = format!("/v3/attachments?instance_id={}", server.id);
    let ids: Vec<Value> = cloud.list(ALICE, &path).await.iter().map(|it| it["id"].clone()).collect();
    assert_eq!(ids, [json!(mapping.attachment)], "{story}");
    let volume = cloud.get(ADMIN, &format!("/v3/volumes/{}", mapping.volume.as_ref().unwrap())).await.ok();
    let shown = (&volume["volume"]["status"], &volume["volume"]["attachments"][0]["host_name"]);
    assert_eq!(shown, (&json!("in-use"), &host), "{story}");
}

/// The hosts' counters hold the claims of this server and nothing else.
pub async fn check_claims(cloud: &Cloud, server: &Server, story: &str) {
    for state in store::hosts::states(&mut cloud.compute.db.read().await.unwrap()).await.unwrap() {
        let (host, mut claims) = (state.host, server.claim().into_iter().chain(server.other_claim()));
        let claim = claims.find(|claim| claim.host == host.name).map(|claim| claim.resources);
        let expected = claim.map_or((0, 0, 0), |claim| (1, claim.memory_mib, claim.disk_gib));
        assert_eq!(
            (host.servers, host.used_memory_mib, host.used_disk_gib),
            expected,
            "{story}: {}",
            host.name
        );
    }
}

async fn power(cloud: &Cloud, host: &str, id: &str) -> Option<PowerState> {
    cloud.guests_on(host).await.remove(&ServerId::from(id))
}

fn place(server: &Server) -> (VmState, &str) {
    (server.vm_state, server.host.as_deref().unwrap_or_default())
}

#[tokio::test]
async fn a_live_migration_moves_the_guest_its_port_and_its_claim() {
    on_each_hosts(&["h1", "h2"], async |cloud| {
        let id = boot_with_devices(cloud, "h1").await;
        let before = cloud.settled(&id).await;
        for (source, target) in [("h1", "h2"), ("h2", "local"), ("local", "h1")] {
            let server = admin(cloud, &id, live_to(target)).await;
            assert_eq!(place(&server), (VmState::Active, target));
            assert_eq!(
                (power(cloud, source, &id).await, power(cloud, target, &id).await),
                (None, Some(PowerState::Running))
            );
            assert_eq!(server.details.volumes, before.details.volumes, "the guest keeps its connection");
            assert!(server.epoch_on(source).is_none() && server.epoch_on(target) > before.epoch_on("h1"));
            check_bindings(cloud, &server, target).await;
            check_claims(cloud, &server, target).await;
        }
        cloud.act(&id, json!({ "pause": null })).await;
        assert_eq!(place(&admin(cloud, &id, live_to("h2")).await), (VmState::Paused, "h2"));
        assert_eq!(power(cloud, "h2", &id).await, Some(PowerState::Paused));

        let list = async |query: &str| cloud.list(ADMIN, &format!("/v2.1/os-migrations?{query}")).await;
        let all = list("migration_type=live-migration&status=completed&project_id=ad").await;
        assert_eq!(
            (all.len(), list("host=local").await.len(), list("source_compute=h2").await.len()),
            (4, 2, 1)
        );
        assert_eq!(list(&format!("limit=2&marker={}", all[0]["uuid"].as_str().unwrap())).await, all[1..3]);
        assert_eq!(list("changes-before=2001-01-01").await, [] as [Value; 0]);
    })
    .await;
}

#[tokio::test]
async fn a_cold_migration_keeps_the_source_until_it_is_confirmed() {
    on_hosts(&["h1", "h2"], async |cloud| {
        let (id, migrate) = (boot_with_devices(cloud, "h1").await, json!({ "migrate": { "host": "h2" } }));
        for (action, status, kept, left) in
            [("revertResize", "reverted", "h1", "h2"), ("confirmResize", "confirmed", "h2", "h1")]
        {
            let server = admin(cloud, &id, migrate.clone()).await;
            assert_eq!(place(&server), (VmState::Resized, "h2"));
            assert_eq!(
                (power(cloud, "h1", &id).await, server.epoch_on("h1")),
                (Some(PowerState::Shutdown), None)
            );
            check_bindings(cloud, &server, action).await;
            check_claims(cloud, &server, action).await;

            let server = cloud.act(&id, json!({ action: null })).await;
            assert_eq!(place(&server), (VmState::Active, kept));
            assert_eq!(
                (power(cloud, kept, &id).await, power(cloud, left, &id).await),
                (Some(PowerState::Running), None)
            );
            assert_eq!(newest_migration(cloud, &id).await["status"], status);
            check_bindings(cloud, &server, action).await;
            check_claims(cloud, &server, action).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_resize_leaves_a_host_that_cannot_take_the_new_flavor() {
    on_hosts(&["h1", "h2"], async |cloud| {
        let (id, resize) = (cloud.boot_on("h1", json!({})).await, json!({ "resize": { "flavorRef": "2" } }));
        assert_eq!(place(&cloud.act(&id, resize.clone()).await), (VmState::Resized, "h1"));
        cloud.act(&id, json!({ "revertResize": null })).await;
        cloud.act(&id, json!({ "os-stop": null })).await;
        for host in ["h1", "local"] {
            cloud.set_service(host, json!({ "status": "disabled" })).await;
        }
        let server = cloud.act(&id, resize).await;
        assert_eq!(place(&server), (VmState::Resized, "h2"));
        let claimed = [server.claim(), server.other_claim()].map(|claim| claim.unwrap().resources.memory_mib);
        assert_eq!(claimed, [2048, 512]);
        check_claims(cloud, &server, "resized").await;
        let server = cloud.act(&id, json!({ "revertResize": null })).await;
        assert_eq!((place(&server), &*server.flavor_id), ((VmState::Stopped, "h1"), "1"));
        assert_eq!(
            (power(cloud, "h1", &id).await, power(cloud, "h2", &id).await),
            (Some(PowerState::Shutdown), None)
        );
        assert_eq!(
            cloud.list(ADMIN, "/v2.1/os-migrations?migration_type=resize&status=reverted").await.len(),
            2
        );
    })
    .await;
}

#[tokio::test]
async fn an_evacuation_fences_the_volumes_and_the_returning_host_drops_the_guest() {
    on_hosts(&["h1", "h2"], async |cloud| {
        let (id, other) = (boot_with_devices(cloud, "h1").await, cloud.boot_on("h1", json!({})).await);
        let evacuate = json!({ "evacuate": { "host": "h2" } });
        let socket = cloud.settled(&id).await.guest(false).volumes.remove(0).socket;
        tokio::net::UnixStream::connect(&socket).await.unwrap();
        assert_eq!(request(cloud, &id, evacuate.clone()).await.status, 400, "the host is up");
        cloud.stop_host("h1").await;
        cloud.set_service("h1", json!({ "forced_down": true })).await;
        assert_eq!(request(cloud, &id, live_to("h2")).await.status, 409);

        let reply =
            cloud.send(ADMIN, &format!("POST /v2.1/servers/{id}/action 2.94"), evacuate.clone()).await;
        let server = cloud.settled(&id).await;
        assert_eq!((reply.status, place(&server)), (200, (VmState::Active, "h2")));
        assert!(tokio::net::UnixStream::connect(&socket).await.is_err() && server.epoch_on("h1").is_none());
        check_bindings(cloud, &server, "evacuated").await;
        assert_eq!(place(&admin(cloud, &other, evacuate).await), (VmState::Stopped, "h2"), "from 2.95");

        assert_eq!(power(cloud, "h1", &id).await, Some(PowerState::Running));
        cloud.start_host("h1").await;
        until(async || cloud.guests_on("h1").await.len(), |guests| *guests == 0).await;
        assert_eq!(power(cloud, "h2", &id).await, Some(PowerState::Running));
    })
    .await;
}

#[tokio::test]
async fn an_unconfirmed_migration_survives_the_loss_of_either_host() {
    on_hosts(&["h1", "h2", "h3"], async |cloud| {
        let (first, second) = (boot_with_devices(cloud, "h1").await, boot_with_devices(cloud, "h2").await);
        admin(cloud, &first, json!({ "migrate": { "host": "h2" } })).await;
        admin(cloud, &second, json!({ "migrate": { "host": "h3" } })).await;
        cloud.stop_host("h2").await;
        cloud.set_service("h2", json!({ "forced_down": true })).await;
        let (confirm, revert) = (json!({ "confirmResize": null }), json!({ "revertResize": null }));
        assert_eq!(place(&cloud.act(&first, confirm.clone()).await), (VmState::Resized, "h2"));
        assert_eq!(place(&cloud.act(&second, revert.clone()).await), (VmState::Resized, "h3"));
        assert_eq!(place(&cloud.act(&first, revert).await), (VmState::Active, "h1"));
        assert_eq!(place(&cloud.act(&second, confirm).await), (VmState::Active, "h3"));
        cloud.start_host("h2").await;
        until(async || cloud.guests_on("h2").await.len(), |guests| *guests == 0).await;
    })
    .await;
}

#[tokio::test]
async fn a_server_is_unshelved_on_any_host() {
    on_hosts(&["h1"], async |cloud| {
        let id = boot_with_devices(cloud, "local").await;
        cloud.act(&id, json!({ "shelve": null })).await;
        let server = admin(cloud, &id, json!({ "unshelve": { "host": "h1" } })).await;
        assert_eq!(place(&server), (VmState::Active, "h1"));
        check_bindings(cloud, &server, "unshelved").await;
    })
    .await;
}

/// Two servers of Alice's in a new group.
async fn boot_group(cloud: &Cloud, policy: &str) -> Vec<Server> {
    let group = json!({ "server_group": { "name": "g", "policy": policy } });
    let mut order = cloud.order(json!({}));
    order["os:scheduler_hints"] =
        json!({ "group": cloud.post(ALICE, "/v2.1/os-server-groups", group).await.id() });
    let mut servers = Vec::new();
    for _ in 0..2 {
        servers.push(cloud.settled(&cloud.post(ALICE, "/v2.1/servers", order.clone()).await.id()).await);
    }
    servers
}

#[tokio::test]
async fn moves_obey_server_groups() {
    on_hosts(&["h1", "h2", "h3"], async |cloud| {
        cloud.set_service("local", json!({ "status": "disabled" })).await;
        let (apart, migrate) = (boot_group(cloud, "anti-affinity").await, json!({ "migrate": null }));
        assert_eq!(request(cloud, &apart[0].id, live_to(place(&apart[1]).1)).await.status, 400);
        admin(cloud, &apart[0].id, migrate.clone()).await;
        let refused = request(cloud, &apart[1].id, migrate.clone()).await;
        assert!(refused.body.to_string().contains("server group"), "both hosts count: {refused:?}");

        let together = boot_group(cloud, "affinity").await;
        assert_eq!(request(cloud, &together[0].id, migrate).await.status, 400);
        cloud.set_service(place(&together[0]).1, json!({ "forced_down": true })).await;
        let first = admin(cloud, &together[0].id, json!({ "evacuate": {} })).await;
        let second = admin(cloud, &together[1].id, json!({ "evacuate": {} })).await;
        assert!(first.host == second.host && first.host != together[0].host);
    })
    .await;
}

#[tokio::test]
async fn a_drain_moves_what_it_can_and_names_the_rest() {
    on_each_hosts(&["h1", "h2"], async |cloud| {
        let mut ids = vec![boot_with_devices(cloud, "h1").await];
        for action in ["os-stop", "pause", "suspend"] {
            let id = cloud.boot_on("h1", json!({})).await;
            cloud.act(&id, json!({ action: null })).await;
            ids.push(id);
        }
        let (compute, options, mut lines) = (&cloud.compute, DrainOptions::default(), Vec::new());
        let mut print = |event: crate::DrainEvent| lines.push(event.to_string());
        let report = drain_host(&compute.db, &compute.queue, "h1", &options, &mut print).await.unwrap();
        assert_eq!((report.moved.len(), report.remaining.len(), lines.len()), (3, 1, 7), "{lines:?}");
        assert!(report.remaining[0].server == ids[3] && report.remaining[0].reason.contains("suspended"));
        for (id, state) in ids.iter().zip([VmState::Active, VmState::Stopped, VmState::Paused]) {
            let server = cloud.settled(id).await;
            assert!(server.vm_state == state && !server.uses_host("h1"), "{server:?}");
        }
        assert_eq!(cloud.list(ADMIN, "/v2.1/os-services?host=h1").await[0]["status"], "disabled");

        cloud.act(&ids[3], json!({ "resume": null })).await;
        let report = drain_host(&compute.db, &compute.queue, "h1", &options, &mut drop).await.unwrap();
        assert!(report.remaining.is_empty() && cloud.guests_on("h1").await.is_empty());
        assert!(drain_host(&compute.db, &compute.queue, "h9", &options, &mut drop).await.is_err());
    })
    .await;
}

#[tokio::test]
async fn maintenance_moves_guests_and_brings_back_those_that_nobody_has_moved_since() {
    on_hosts(&["h1", "h2", "h3"], async |cloud| {
        let mut ids = Vec::new();
        for _ in 0..4 {
            ids.push(cloud.boot_on("h1", json!({})).await);
        }
        let [returning, moved, stopped, rescued] = &ids[..] else { unreachable!() };
        cloud.act(stopped, json!({ "os-stop": null })).await;
        cloud.act(rescued, json!({ "rescue": {} })).await;
        let compute = &cloud.compute;
        let host_of = async |id: &str| cloud.settled(id).await.host.unwrap();
        let status = async || cloud.list(ADMIN, "/v2.1/os-services?host=h1").await[0]["status"].clone();

        let report = compute.begin_maintenance("h1", &mut drop).await.unwrap();
        assert_eq!((report.moved.len(), report.remaining.len()), (2, 1), "{report:?}");
        assert!(report.remaining[0].server == *rescued && host_of(stopped).await == "h1");
        assert_eq!((status().await, compute.count_guests("h1").await.unwrap()), (json!("disabled"), 1));

        // A second maintenance does not change where a server belongs.
        let second = host_of(returning).await;
        compute.begin_maintenance(&second, &mut drop).await.unwrap();
        compute.end_maintenance(&second, &mut drop).await.unwrap();
        for id in [returning, moved] {
            assert!(!["h1", &second].contains(&host_of(id).await.as_str()));
        }
        admin(cloud, moved, live_to(&second)).await;

        let report = compute.end_maintenance("h1", &mut drop).await.unwrap();
        assert!(report.moved == [returning.clone()] && report.remaining.is_empty(), "{report:?}");
        assert_eq!((host_of(returning).await, host_of(moved).await), ("h1".into(), second));
        assert_eq!(
            (status().await, cloud.settled(returning).await.details.home.clone()),
            (json!("enabled"), None)
        );
    })
    .await;
}

#[tokio::test]
async fn the_end_of_a_maintenance_stops_its_start() {
    on_hosts(&["h1", "h2"], async |cloud| {
        for _ in 0..5 {
            cloud.boot_on("h1", json!({})).await;
        }
        let (compute, has_begun) = (&cloud.compute, tokio::sync::Notify::new());
        let mut progress = |_| has_begun.notify_one();
        let mut start = compute.begin_maintenance("h1", &mut progress);
        tokio::select! {
            _ = &mut start => panic!("no server has moved yet"),
            () = has_begun.notified() => {}
        }

        let mut ignore = drop;
        let (started, ended) = tokio::join!(start, compute.end_maintenance("h1", &mut ignore));
        assert!(started.unwrap_err().to_string().contains("enabled again"));
        ended.unwrap();
        assert!(cloud.guests_on("h2").await.len() < 5);
    })
    .await;
}

#[tokio::test]
async fn a_drained_host_stays_disabled_through_the_maintenance_of_a_reboot() {
    on_hosts(&["h1"], async |cloud| {
        let compute = &cloud.compute;
        let status = async || cloud.list(ADMIN, "/v2.1/os-services?host=h1").await[0]["status"].clone();
        drain_host(&compute.db, &compute.queue, "h1", &DrainOptions::default(), &mut drop).await.unwrap();

        compute.begin_maintenance("h1", &mut drop).await.unwrap();
        compute.end_maintenance("h1", &mut drop).await.unwrap();
        assert_eq!(status().await, "disabled");

        compute.end_drain("h1").await.unwrap();
        assert_eq!(status().await, "enabled");
    })
    .await;
}

#[tokio::test]
async fn a_move_that_cannot_be_honoured_is_refused_and_changes_nothing() {
    on_hosts(&["h1"], async |cloud| {
        let id = cloud.boot_on("h1", json!({})).await;
        let live = |fields: Value| json!({ "os-migrateLive": fields });
        for (version, action, status, text) in [
            ("2.55", json!({ "migrate": { "host": "local" } }), 400, "2.56"),
            ("2.56", json!({ "migrate": { "host": "h1" } }), 400, "already on"),
            ("2.56", json!({ "migrate": { "host": "h9" } }), 400, "h9"),
            ("2.56", json!({ "migrate": { "node": "local" } }), 400, "node"),
            ("2.24", live(json!({ "block_migration": "auto" })), 400, "2.25"),
            (
                "2.24",
                live(json!({ "block_migration": true, "disk_over_commit": true })),
                400,
                "disk_over_commit",
            ),
            (
                "2.25",
                live(json!({ "block_migration": true, "disk_over_commit": false })),
                400,
                "disk_over_commit",
            ),
            ("2.25", live(json!({ "block_migration": false })), 400, "local disks"),
            ("2.30", live(json!({ "block_migration": "auto", "force": true })), 400, "force"),
            ("2.68", live(json!({ "block_migration": "auto", "force": false })), 400, "force"),
            ("2.68", live(json!({ "host": null })), 400, "block_migration"),
            ("2.13", json!({ "evacuate": { "onSharedStorage": true } }), 400, "onSharedStorage"),
            ("2.14", json!({ "evacuate": { "onSharedStorage": false } }), 400, "onSharedStorage"),
            ("2.29", json!({ "evacuate": { "host": "h9" } }), 404, "h9"),
        ] {
            let reply = cloud.send(ADMIN, &format!("POST /v2.1/servers/{id}/action {version}"), action).await;
            assert!(reply.status == status && reply.body.to_string().contains(text), "{text}: {reply:?}");
        }
        assert_eq!(cloud.get(ALICE, "/v2.1/os-migrations").await.status, 403);
        assert_eq!(cloud.get(ADMIN, "/v2.1/os-migrations?marker=none").await.status, 400);
        assert_eq!(cloud.list(ADMIN, "/v2.1/os-migrations").await, [] as [Value; 0]);
        check_claims(cloud, &cloud.settled(&id).await, "refused").await;
    })
    .await;
}

#[tokio::test]
async fn a_single_host_has_no_target() {
    on_cloud(async |cloud| {
        let reply = request(cloud, &cloud.boot(json!({})).await, json!({ "migrate": null })).await;
        assert!(reply.status == 400 && reply.body.to_string().contains("No valid host"), "{reply:?}");
    })
    .await;
}

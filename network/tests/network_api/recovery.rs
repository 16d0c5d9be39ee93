//! OVN ends up equal to the database, whatever is killed or changed on the way.

use std::collections::BTreeSet;

use kodiak_network::Settings;
use kodiak_service::testing::until;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::cloud::*;
use crate::ovn::with_host;

const DUMP: &str = "ovn-nbctl --format=csv --no-headings list logical_switch -- list port_group -- list acl \
    -- list dhcp_options -- list logical_router -- list logical_router_port -- list nat \
    -- list logical_router_static_route -- list gateway_chassis \
    -- --columns=_uuid,name,type,addresses,port_security,enabled,options,dhcpv4_options,dhcpv6_options \
    list logical_switch_port";
const ERASE: &str = "ovn-nbctl --all destroy logical_switch -- --all destroy port_group \
    -- --all destroy dhcp_options -- --all destroy logical_router";
const KILL_DATABASE: &str = "kill -9 $(head -n1 host/pids/ovsdb-northbound | cut -d' ' -f1)";

async fn dump(cloud: &Cloud) -> BTreeSet<String> {
    cloud.run(DUMP).await.lines().map(str::to_owned).collect()
}

async fn pick(cloud: &Cloud, random: &mut StdRng, path: &str) -> Value {
    let all = cloud.list(ALICE, &format!("{path}?project_id=alice&sort_key=created_at")).await;
    all.choose(random).cloned().unwrap_or_else(|| json!({"id": "none"}))
}

/// A random request. Many are refused, which is part of the test.
async fn random_change(cloud: &Cloud, random: &mut StdRng, public: &str) {
    let (number, flag): (u8, bool) = (random.random(), random.random());
    let kind = random.random_range(0..20);
    let mut any = async |path: &str| pick(cloud, random, path).await;
    let response = match kind {
        0 => {
            let cidr = if flag { format!("10.{number}.0.0/24") } else { format!("fd00:{number}::/64") };
            let mode = (!flag).then_some("dhcpv6-stateless");
            let subnet =
                json!({"network_id": id(&any("networks").await), "cidr": cidr, "ipv6_address_mode": mode});
            cloud.post(ALICE, "subnets", subnet).await
        }
        1..=3 => cloud.port(ALICE, &any("networks").await, json!({})).await,
        4 => cloud.post(ALICE, "security-groups", json!({})).await,
        5 | 6 => {
            let rule = json!({"security_group_id": id(&any("security-groups").await), "direction": "ingress",
                "protocol": number, "remote_group_id": id(&any("security-groups").await)});
            cloud.post(ALICE, "security-group-rules", rule).await
        }
        7 | 8 => {
            let option = json!({"opt_name": "mtu", "opt_value": flag.then_some("1300")});
            let change =
                json!({"security_groups": [id(&any("security-groups").await)], "extra_dhcp_opts": [option]});
            cloud.put(ALICE, "ports", &any("ports").await, change).await
        }
        9 => {
            cloud
                .post(
                    ALICE,
                    "floatingips",
                    json!({"floating_network_id": public, "port_id": id(&any("ports").await)}),
                )
                .await
        }
        10 => {
            cloud
                .put(
                    ALICE,
                    "floatingips",
                    &any("floatingips").await,
                    json!({"port_id": id(&any("ports").await)}),
                )
                .await
        }
        11 => cloud.put(ALICE, "subnets", &any("subnets").await, json!({"enable_dhcp": flag})).await,
        12 => {
            cloud
                .put(ALICE, "networks", &any("networks").await, json!({"admin_state_up": flag, "mtu": 1400}))
                .await
        }
        13 => {
            let gateway = json!({"external_gateway_info": flag.then(|| json!({"network_id": public}))});
            cloud.put(ALICE, "routers", &any("routers").await, gateway).await
        }
        14 | 15 => {
            let subnet = json!({"subnet_id": id(&any("subnets").await)});
            cloud.interface(ALICE, if flag { "add" } else { "remove" }, &any("routers").await, subnet).await
        }
        _ => {
            let paths =
                ["ports", "subnets", "floatingips", "security-groups", "security-group-rules", "routers"];
            let path = paths[usize::from(number) % paths.len()];
            cloud.delete(ALICE, path, &any(path).await).await
        }
    };
    assert!(!response.status.is_server_error(), "change {kind}: {response:?}");
}

/// Compares OVN with what a new driver writes into an empty database.
async fn assert_equals_a_rebuild(cloud: &Cloud) {
    let incremental = dump(cloud).await;
    cloud.run(ERASE).await;
    let _driver = cloud.driver();
    let rebuilt = until(async || dump(cloud).await, |rows| rows.len() > 10).await;
    assert_eq!(incremental.symmetric_difference(&rebuilt).collect::<Vec<_>>(), [] as [&String; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_changes_and_crashes_leave_ovn_equal_to_a_rebuild() {
    with_host(Settings::default(), async |cloud| {
        let (mut random, public) = (StdRng::seed_from_u64(1), cloud.public().await);
        for crashes in [false, true] {
            let mut driver = cloud.driver();
            for number in 0..2 {
                cloud.tenant(ALICE, &format!("172.16.{number}.0/24")).await;
            }
            for step in 0..150 {
                random_change(cloud, &mut random, id(&public)).await;
                if crashes && step % 50 == 25 {
                    cloud.run(KILL_DATABASE).await;
                } else if crashes && step % 50 == 30 {
                    cloud.host.start().await.unwrap();
                } else if crashes && random.random_ratio(1, 6) {
                    drop(driver);
                    driver = cloud.driver();
                }
            }
            cloud.applied().await;
            drop(driver);
            assert_equals_a_rebuild(cloud).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_port_never_appears_without_its_groups() {
    with_host(Settings::default(), async |cloud| {
        let _driver = cloud.driver();
        let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
        cloud.applied().await;
        cloud.run("ovn-nbctl pg-del secured_ports").await;
        let port = cloud.port(ALICE, &network, json!({})).await.ok();
        let script = format!(
            "ovn-nbctl --timeout=100 wait-until logical_switch_port {} -- list port_group",
            id(&port)
        );
        assert_eq!(
            cloud.run(&script).await.matches(id(&port)).count(),
            2,
            "in the drop group and the default group"
        );
        until(async || cloud.list(ADMIN, "agents?alive=true").await, |agents| agents.len() == 1).await;
        assert_eq!(cloud.list(ALICE, "agents").await.len(), 0);
    })
    .await;
}

#[tokio::test]
async fn drift_is_repaired_and_foreign_rows_are_kept() {
    with_host(Settings { reconcile_every: 1.try_into().unwrap(), ..Settings::default() }, async |cloud| {
        let _driver = cloud.driver();
        cloud.applied().await;
        cloud.run("ovn-nbctl ls-add operators-own").await;
        let expected = dump(cloud).await;
        let router = cloud.list(ADMIN, "routers").await.remove(0);
        let drift = format!(
            "ovn-nbctl acl-del secured_ports -- set logical_router {} enabled=false \
             -- create logical_switch name=orphan external_ids:owner=kodiak",
            id(&router)
        );
        cloud.run(&drift).await;
        until(async || dump(cloud).await, |rows| *rows == expected).await;
    })
    .await;
}

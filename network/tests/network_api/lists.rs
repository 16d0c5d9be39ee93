//! Filters, fields, sorting and pages.

use std::time::{Duration, Instant};

use kodiak_network::Settings;
use serde_json::{Value, json};

use crate::cloud::*;
use crate::ovn::with_host;

fn names(items: &Value) -> String {
    items.as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn lists_are_filtered_sorted_and_paged_in_both_directions() {
    on_each_cloud(async |cloud| {
        for (name, mtu, tags) in
            [("a", 1400, "x y"), ("b", 1300, "x"), ("c", 1400, "y\"x"), ("d", 1300, "y"), ("e", 1442, "z")]
        {
            let network = cloud.post(ALICE, "networks", json!({"name": name, "mtu": mtu})).await.ok();
            let tags = json!({"tags": tags.split(' ').collect::<Vec<_>>()});
            cloud.call(ALICE, "PUT", &format!("networks/{}/tags", id(&network)), tags).await.ok();
        }
        for (query, expected) in [
            ("name=b&name=d&name=x", "bd"),
            ("mtu=1400&description=&status=ACTIVE&admin_state_up=True", "ac"),
            ("tags=x,y", "a"),
            ("tags-any=x,z", "abe"),
            ("not-tags=x,y", "bcde"),
            ("not-tags-any=x,y", "ce"),
            ("changed_since=2999-01-01T00:00:00", ""),
            ("sort_key=mtu", "bdace"),
        ] {
            let found =
                cloud.get(ALICE, &format!("networks?tenant_id=alice&{query}&sort_key=name")).await.ok();
            assert_eq!(names(&found), expected, "{query}");
        }
        for query in
            ["colour=red", "mtu=x", "shared=maybe", "limit=-1", "sort_key=tags", "sort_key=name&sort_dir=up"]
        {
            cloud.get(ALICE, &format!("networks?{query}")).await.fails("400");
        }
        assert_eq!(
            cloud.list(ALICE, "networks?name=e&fields=mtu&fields=nothing").await,
            [json!({"mtu": 1442})]
        );

        let mut page =
            cloud.get(ALICE, "networks?router:external=false&limit=2&sort_key=name&sort_dir=desc").await.ok();
        let mut seen = vec![names(&page["networks"])];
        for rel in ["next", "previous"] {
            while let Some(link) =
                page["networks_links"].as_array().unwrap().iter().find(|link| link["rel"] == rel)
            {
                page = cloud
                    .get(ALICE, link["href"].as_str().unwrap().split_once("/v2.0/").unwrap().1)
                    .await
                    .ok();
                seen.push(names(&page["networks"]));
            }
        }
        assert_eq!(seen, ["ed", "cb", "a", "cb", "ed"]);
    })
    .await;
}

#[tokio::test]
async fn pages_have_own_shared_and_external_resources_once_and_in_order() {
    on_each_cloud(async |cloud| {
        let mut networks = vec![cloud.public().await];
        let mut subnets = Vec::new();
        for (owner, shared) in
            [("alice", false), ("alice", false), ("alice", true), ("bob", true), ("bob", false)]
        {
            let network =
                cloud.post(ADMIN, "networks", json!({"project_id": owner, "shared": shared})).await.ok();
            // The subnet belongs to the administrators' project.
            let subnet = json!({"network_id": id(&network), "cidr": "10.1.0.0/24"});
            let subnet = cloud.post(ADMIN, "subnets", subnet).await.ok();
            if owner == "alice" || shared {
                networks.push(network);
                subnets.push(subnet);
            }
        }
        for (path, visible) in [("networks", networks), ("subnets", subnets)] {
            for (order, rel, descends) in [
                ("", "next", false),
                ("&sort_key=id&sort_dir=desc", "next", true),
                ("&page_reverse=true", "previous", true),
                ("&sort_key=id&sort_dir=desc&page_reverse=true", "previous", false),
            ] {
                let (mut next, mut seen) = (Some(format!("{path}?limit=2{order}")), Vec::new());
                while let Some(query) = next {
                    let page = cloud.get(ALICE, &query).await.body;
                    let mut ids: Vec<String> =
                        page[path].as_array().unwrap().iter().map(|item| id(item).into()).collect();
                    if rel == "previous" {
                        ids.reverse();
                    }
                    seen.extend(ids);
                    let mut links = page[format!("{path}_links")].as_array().into_iter().flatten();
                    let href = links.find(|link| link["rel"] == rel).and_then(|link| link["href"].as_str());
                    next = href.map(|href| href.split_once("/v2.0/").unwrap().1.to_owned());
                }
                let mut expected: Vec<&str> = visible.iter().map(id).collect();
                expected.sort_by(|a, b| if descends { b.cmp(a) } else { a.cmp(b) });
                assert_eq!(seen, expected, "{path}?{order}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn the_extension_list_and_its_entries_agree() {
    on_each_cloud(async |cloud| {
        for extension in cloud.list(READER, "extensions").await {
            let path = format!("extensions/{}", extension["alias"].as_str().unwrap());
            assert_eq!(cloud.get(READER, &path).await.ok(), extension);
        }
        cloud.get(READER, "extensions/external-gateway-multihoming").await.fails("404");
    })
    .await;
}

async fn median(mut work: impl AsyncFnMut()) -> Duration {
    let mut times = Vec::new();
    for _ in 0..41 {
        let began = Instant::now();
        work().await;
        times.push(began.elapsed());
    }
    times.sort();
    times[20]
}

#[tokio::test]
#[ignore = "a benchmark that creates 10,000 ports"]
async fn costs_at_1000_and_10000_ports() {
    with_host(Settings::default(), async |cloud| {
        // This measures the service and the northbound database, without OVN's own recomputation.
        cloud.run("kill -9 $(head -n1 host/pids/ovn-northd | cut -d' ' -f1)").await;
        cloud.put(ADMIN, "quotas", &json!({"id": "alice"}), json!({"port": 100_000})).await.ok();
        let network = cloud.tenant(ALICE, "10.1.0.0/16").await.network;
        let bulk = json!({"ports": vec![json!({"network_id": id(&network)}); 100]});
        for (total, requests) in [(1000, 10), (10_000, 90)] {
            for _ in 0..requests {
                cloud.call(ALICE, "POST", "ports", bulk.clone()).await.ok();
            }
            let port = cloud.get(ALICE, "ports?fields=id").await.ok();
            let port = &port.get("ports").unwrap_or(&port)[total / 2];
            let path = format!("ports?limit=100&marker={}", id(port));
            let page = median(async || {
                assert_eq!(cloud.get(ALICE, &path).await.ok()["ports"].as_array().unwrap().len(), 100)
            })
            .await;
            let lookup =
                median(async || drop(cloud.list(ALICE, "ports?device_id=a&device_id=b").await)).await;
            let create = median(async || drop(cloud.port(ALICE, &network, json!({})).await.ok())).await;
            let (began, _driver) = (Instant::now(), cloud.driver());
            cloud.applied().await;
            let catch_up = began.elapsed();
            let applied = median(async || {
                cloud.port(ALICE, &network, json!({})).await.ok();
                cloud.applied().await;
            });
            let applied = applied.await;
            println!("{total} ports: page of 100 {page:?}, lookup {lookup:?}, create {create:?}");
            println!("  create and apply to OVN {applied:?}, first synchronization {catch_up:?}");
        }
    })
    .await;
}

//! Lists of volumes: what they are filtered and sorted by, and their pages.

use serde_json::json;

use crate::cloud::{ADMIN, ALICE, BOB, Cloud, on_each_cloud};

/// The names in a list, and whether it goes on.
async fn names(cloud: &Cloud, token: &str, query: &str) -> String {
    let (version, query) = query.split_once(' ').unwrap_or(("latest", query));
    let answer = cloud.get(&format!("{version} /v3/volumes?{query}"), token).await;
    let Some(volumes) = answer.body["volumes"].as_array() else { return answer.status.as_u16().to_string() };
    let names: String = volumes.iter().filter_map(|volume| volume["name"].as_str()).collect();
    names + if answer.body.get("volumes_links").is_some() { "…" } else { "" }
}

#[tokio::test]
async fn volumes_are_listed_as_cinder_does() {
    on_each_cloud(async |cloud| {
        for (name, size, metadata) in
            [("a", 1, json!({})), ("b", 2, json!({ "k": "v" })), ("c", 1, json!({ "k": "w" }))]
        {
            cloud.make(ALICE, "volumes", json!({ "name": name, "size": size, "metadata": metadata })).await;
        }
        let z = cloud.make(BOB, "volumes", json!({ "name": "z", "size": 1 })).await;
        cloud.act(&z, BOB, json!({ "os-set_bootable": { "bootable": true } })).await;
        for (query, expected) in [
            ("", "cba"),
            ("limit=2", "cb…"),
            ("limit=3", "cba…"),
            ("limit=0", ""),
            ("offset=1&limit=1", "b…"),
            ("offset=2&limit=3", "a"),
            ("offset=3", ""),
            ("offset=-1", "400"),
            ("sort=name:asc", "abc"),
            ("sort=size:desc,name:desc", "bca"),
            ("size=1", "ca"),
            ("name=b", "b"),
            ("name~=B", "b"),
            ("3.33 name~=B", "400"),
            ("3.30 name~=B", "b"),
            ("status=error", ""),
            ("metadata=%7B'k':'v'%7D", "b"),
            ("bootable=false", "cba"),
            ("bootable=x", "400"),
            ("3.1 bootable=x", ""),
            ("created_at=gt:2026-01-01T00:00:00", "cba"),
            ("created_at=lt:2026-01-01T00:00:00", ""),
            ("limit=-1", "400"),
            ("marker=none", "404"),
            // Only administrators see those of others.
            ("all_tenants=1", "cba"),
        ] {
            assert_eq!(names(cloud, ALICE, query).await, expected, "{query}");
        }
        assert_eq!(names(cloud, ADMIN, "all_tenants=True").await, "zcba");
        assert_eq!(names(cloud, ADMIN, "all_tenants=True&bootable=1").await, "z");
        assert_eq!(names(cloud, ADMIN, "").await, "");
        // Following the links ends with an empty page.
        let mut path = "/v3/volumes/detail?limit=1&with_count=1".to_owned();
        let mut seen = Vec::new();
        loop {
            let body = cloud.get(&path, ALICE).await.body;
            assert_eq!(body["count"], 3);
            seen.extend(body["volumes"].as_array().unwrap().iter().map(|it| it["name"].clone()));
            let Some(next) = body["volumes_links"][0]["href"].as_str() else { break };
            path = next.strip_prefix("http://cloud").unwrap().to_owned();
        }
        assert_eq!(seen, ["c", "b", "a"]);
        let summary = cloud.get("/v3/volumes/summary", ALICE).await.body;
        let expected = json!({ "total_count": 3, "total_size": 4, "metadata": { "k": ["w", "v"] } });
        let sorted = |mut it: serde_json::Value| {
            it["metadata"]["k"].as_array_mut().unwrap().sort_by_key(ToString::to_string);
            it
        };
        assert_eq!(sorted(summary["volume-summary"].clone()), sorted(expected));
    })
    .await;
}

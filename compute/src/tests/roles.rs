//! Roles in processes of their own, and the names under which they run.

use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, Cloud, on_cloud, run_on, sqlite};
use super::hosts::on_hosts;
use crate::{HostAgent, Hosts, ProcessRole, Settings, store};

/// Each entry of `os-services` as `binary@host`.
async fn services(cloud: &Cloud) -> Vec<String> {
    let name = |it: &Value| format!("{}@{}", it["binary"].as_str().unwrap(), it["host"].as_str().unwrap());
    cloud.list(ADMIN, "/v2.1/os-services").await.iter().map(name).collect()
}

fn only(roles: &[ProcessRole]) -> Settings {
    Settings { roles: roles.iter().copied().collect(), ..Settings::default() }
}

#[tokio::test]
async fn each_role_works_on_a_node_of_its_own() {
    use ProcessRole::{Api, Cert, Compute, Conductor, Consoleauth, Scheduler};
    kodiak_service::testing::on_each_database(async |db| {
        run_on(db, only(&[Api]), async |cloud| {
            assert!(services(cloud).await.is_empty());
            for (node, role) in
                [("s", Scheduler), ("c", Conductor), ("a", Consoleauth), ("x", Cert), ("h", Compute)]
            {
                cloud.add_role(node, role, Settings::default()).await;
            }
            let expected = [
                "nova-scheduler@s",
                "nova-conductor@c",
                "nova-consoleauth@a",
                "nova-cert@x",
                "nova-compute@h",
            ];
            assert_eq!(services(cloud).await, expected);
            let id = cloud.boot(json!({ "networks": [{ "uuid": cloud.network }] })).await;
            assert_eq!(cloud.settled(&id).await.host.as_deref(), Some("h"));
            let console = json!({ "remote_console": { "protocol": "vnc", "type": "novnc" } });
            cloud.post(ALICE, &format!("/v2.1/servers/{id}/remote-consoles"), console).await.ok();
            cloud.get(ALICE, "/v2.1/os-certificates/root").await.ok();
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_role_that_a_node_no_longer_runs_leaves_the_list() {
    let (_folder, db) = sqlite().await;
    run_on(db, only(&[ProcessRole::Api]), async |cloud| {
        cloud.add_role("n2", ProcessRole::Cert, Settings::default()).await;
        cloud.stop_node("n2").await;
        cloud.add_role("n2", ProcessRole::Scheduler, Settings::default()).await;
        assert_eq!(services(cloud).await, ["nova-scheduler@n2"]);
    })
    .await;
}

#[tokio::test]
async fn a_name_belongs_to_one_node_or_host() {
    on_hosts(&["h1"], async |cloud| {
        for (name, expected) in [("local", "which the node n1 uses"), ("h1", "the name of a joined host")] {
            let settings = Settings { host: name.into(), ..Settings::default() };
            let error = cloud.add_node("n2", settings).await.map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let token =
            Hosts::new(cloud.compute.db.clone()).token("local", std::time::Duration::from_secs(60)).await;
        assert!(token.map(drop).unwrap_err().to_string().contains("control node n1"));
    })
    .await;
}

#[tokio::test]
async fn a_registered_xen_node_opens_without_libvirtd() {
    on_cloud(async |cloud| {
        let settings = || Settings { host: "n2".into(), ..only(&[ProcessRole::Compute]) };
        let is_unavailable = async |node| {
            let opened = cloud.open_without_libvirtd(node, settings()).await;
            matches!(opened, Err(kodiak_service::Error::Unavailable(_)))
        };
        assert!(is_unavailable("n2").await);

        cloud.add_node("n2", settings()).await.unwrap();
        cloud.stop_node("n2").await;
        cloud.open_without_libvirtd("n2", settings()).await.unwrap();
        assert!(is_unavailable("n3").await);
    })
    .await;
}

#[tokio::test]
async fn a_host_can_be_renamed_only_while_it_has_no_guests() {
    on_hosts(&["h1"], async |cloud| {
        cloud.boot_on("h1", json!({})).await;
        cloud.stop_host("h1").await;
        let renamed = HostAgent::open(cloud.host_settings("h1"), cloud.enrol("h2").await);
        assert!(renamed.map(drop).unwrap_err().to_string().contains("servers of the host \"h1\""));

        let named = |host: &str| Settings { host: host.into(), ..only(&[ProcessRole::Compute]) };
        cloud.add_node("n2", named("empty")).await.unwrap();
        cloud.stop_node("n2").await;
        cloud.add_node("n2", named("old")).await.unwrap();
        cloud.boot_on("old", json!({})).await;
        cloud.stop_node("n2").await;
        let error = cloud.add_node("n2", named("new")).await.map(drop).unwrap_err().to_string();
        assert!(error.contains("servers of the host \"old\""), "{error}");
        assert!(cloud.host("new").await.is_none());
        cloud.add_node("n2", named("old")).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn only_a_service_that_is_down_and_has_no_servers_can_be_deleted() {
    on_cloud(async |cloud| {
        let mut paths = Vec::new();
        for node in ["full", "empty"] {
            cloud.add_role(node, ProcessRole::Compute, Settings::default()).await;
            paths.push(format!("/v2.1/os-services/{}", cloud.host(node).await.unwrap().service.id));
        }
        cloud.boot_on("full", json!({})).await;
        assert_eq!(cloud.delete(ADMIN, &paths[1]).await.status, 409);
        for node in ["full", "empty"] {
            cloud.stop_node(node).await;
            let mut db = cloud.compute.db.write().await.unwrap();
            store::hosts::disconnect(&mut db, node).await.unwrap();
            db.commit().await.unwrap();
        }
        assert_eq!(cloud.delete(ALICE, &paths[1]).await.status, 403);
        assert_eq!(cloud.delete(ADMIN, &paths[0]).await.status, 409);
        assert_eq!(cloud.delete(ADMIN, &paths[1]).await.status, 204);
        assert!(cloud.host("empty").await.is_none() && cloud.host("full").await.is_some());
    })
    .await;
}

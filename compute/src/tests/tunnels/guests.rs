//! What a guest on a joined host gets through the gateway's TLS listener, and what its owner gets back.

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use axum::body::Body;
use http_body_util::BodyExt;
use kodiak_service::Result;
use kodiak_service::frame::Peer;
use kodiak_service::nbd::Exports;
use kodiak_service::testing::until;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tower::ServiceExt;

use crate::tests::cloud::{ADMIN, ALICE, Cloud};
use crate::tests::hosts::on_hosts;
use crate::tunnel::{ByteStream, Dial, Endpoint, RemoteImages, Tunnel, metadata_router, splice};
use crate::{Driver, ProcessRole, Settings};

/// Tunnels that the test can cut.
struct Fragile {
    dial: Arc<dyn Dial>,
    open: Mutex<JoinSet<()>>,
}

#[async_trait]
impl Dial for Fragile {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        let (stream, (near, far)) = (self.dial.dial(tunnel).await?, tokio::io::duplex(4096));
        self.open.lock().spawn(splice(far, stream));
        Ok(Box::new(near))
    }
}

#[tokio::test]
async fn a_host_reads_its_servers_image_also_after_a_cut() {
    on_hosts(&["h1", "h2"], async |cloud: &Cloud| {
        let server = cloud.settled(&cloud.boot_on("h1", json!({})).await).await;
        let key = server.root_image_id.unwrap();
        let dial = Arc::new(Fragile { dial: cloud.dial("h1"), open: Mutex::default() });
        let image = RemoteImages::new(dial.clone()).open(&key).await.unwrap();
        assert_eq!((image.size(), image.is_writable()), (5120, false));
        for _ in 0..2 {
            assert_eq!(image.read(5..15).await.unwrap().concat(), b"a11cea11ce");
            dial.open.lock().abort_all();
        }
        assert!(RemoteImages::new(cloud.dial("h2")).open(&key).await.is_err());
    })
    .await;
}

/// The status and body that a guest with this address gets on a host.
async fn ask(cloud: &Cloud, host: &str, address: &str, request: http::Request<Body>) -> (u16, String) {
    let (mut request, router) = (request, metadata_router(cloud.dial(host))(cloud.network.as_str().into()));
    request.extensions_mut().insert(Peer(SocketAddr::new(address.parse().unwrap(), 40_000)));
    let (parts, body) = router.oneshot(request).await.unwrap().into_parts();
    (parts.status.as_u16(), String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
}

#[tokio::test]
async fn metadata_reaches_a_guest_only_through_its_own_host() {
    on_hosts(&["h1", "h2"], async |cloud: &Cloud| {
        let networks = json!([{ "uuid": cloud.network, "fixed_ip": "10.1.0.9" }]);
        let id = cloud.boot_on("h1", json!({ "networks": networks, "user_data": "c2VjcmV0" })).await;
        let get = || http::Request::get("/openstack/latest/user_data").body(Body::empty()).unwrap();
        assert_eq!(ask(cloud, "h1", "10.1.0.9", get()).await, (200, "secret".into()));
        assert_eq!(ask(cloud, "h2", "10.1.0.9", get()).await, (403, String::new()));
        assert_eq!(ask(cloud, "h1", "10.1.0.10", get()).await, (404, String::new()));

        let post =
            |text: String| http::Request::post("/openstack/latest/password").body(text.into()).unwrap();
        for (text, status) in [("x".repeat(2000), 413), ("first".into(), 200), ("second".into(), 409)] {
            assert_eq!(ask(cloud, "h1", "10.1.0.9", post(text)).await.0, status);
        }
        let shown = cloud.get(ALICE, &format!("/v2.1/servers/{id}/os-server-password")).await.ok();
        assert_eq!(shown["password"], "first");
    })
    .await;
}

#[tokio::test]
async fn a_server_on_a_joined_host_has_a_log_diagnostics_and_snapshots() {
    on_hosts(&["h1"], async |cloud: &Cloud| {
        let id = cloud.boot_on("h1", json!({})).await;
        let action = format!("/v2.1/servers/{id}/action");
        let log = cloud.post(ALICE, &action, json!({ "os-getConsoleOutput": { "length": 5 } })).await.ok();
        assert_eq!(log["output"], "");
        let diagnostics = cloud.get(ADMIN, &format!("/v2.1/servers/{id}/diagnostics")).await.ok();
        assert_eq!(diagnostics["state"], "running");
        // The test driver has no screen, and the host's own refusal arrives.
        let console = cloud.compute.open_console(&cloud.settled(&id).await).await;
        assert_eq!(console.err().unwrap().to_string(), "Servers of the test driver have no console.");

        let taken = cloud.post(ALICE, &action, json!({ "createImage": { "name": "copy" } })).await.ok();
        cloud.settled(&id).await;
        let image =
            cloud.get(ALICE, &format!("/v2/images/{}", taken["image_id"].as_str().unwrap())).await.ok();
        assert_eq!((&image["status"], &image["size"]), (&json!("active"), &json!(id.len())));
    })
    .await;
}

#[tokio::test]
async fn an_api_node_reaches_every_kind_of_host_without_being_its_conductor() {
    on_hosts(&["h1"], async |cloud: &Cloud| {
        let api = cloud.api_node().await;
        let without_gateway = cloud.add_role("c2", ProcessRole::Compute, Settings::default()).await;
        until(async || cloud.host("c2").await.is_some(), |is_up| *is_up).await;
        for host in ["h1", "local", "c2"] {
            let server = cloud.settled(&cloud.boot_on(host, json!({})).await).await;
            assert_eq!(api.console_log(&server, None).await.unwrap(), "");
            assert_eq!(api.diagnostics(&server).await.unwrap().driver, Driver::Test);
            let endpoint = Endpoint::Disks(server.id.clone());
            // The host ends the stream after an invalid request, which shows that both directions are connected.
            let mut stream = api.connect_to_host(host, endpoint.clone()).await.unwrap();
            stream.write_all(&[0xff; 64]).await.unwrap();
            stream.shutdown().await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
            let refused = without_gateway.connect_to_host(host, endpoint).await.err();
            assert_eq!(
                refused.is_some_and(|error| error.to_string().contains("compute.hosts.listen")),
                host != "c2"
            );
        }
    })
    .await;
}

//! Console tokens, certificates and the metadata service.

use std::net::SocketAddr;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use kodiak_service::frame::Peer;
use serde_json::json;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Error;
use tower::ServiceExt;
use x509_parser::pem::parse_x509_pem;

use super::cloud::{ALICE, BOB, Cloud, PUBLIC_KEY, on_cloud, on_each_cloud, run_on, sqlite};
use crate::{ConsoleSettings, Settings, metadata};

async fn console_token(cloud: &Cloud) -> String {
    let path = format!("/v2.1/servers/{}/remote-consoles", cloud.boot(json!({})).await);
    let body = cloud
        .post(ALICE, &path, json!({ "remote_console": { "protocol": "vnc", "type": "novnc" } }))
        .await
        .ok();
    body["remote_console"]["url"].as_str().unwrap().rsplit("%3D").next().unwrap().into()
}

/// Whether the proxy accepts the token. The test driver has no screen, so the handshake then fails for that reason.
async fn is_accepted(cloud: &Cloud, token: &str) -> bool {
    let address = cloud.compute.console_url.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    match tokio_tungstenite::client_async(format!("ws://{address}/?token={token}"), stream).await {
        Err(Error::Http(response)) => response.status() != 403,
        other => panic!("{:?}", other.map(drop)),
    }
}

#[tokio::test]
async fn a_console_token_is_accepted_once() {
    on_each_cloud(async |cloud| {
        let token = console_token(cloud).await;
        assert!(!is_accepted(cloud, "").await && !is_accepted(cloud, &token[1..]).await);
        let (first, second) = tokio::join!(is_accepted(cloud, &token), is_accepted(cloud, &token));
        assert!(first != second && !is_accepted(cloud, &token).await);
    })
    .await;
}

#[tokio::test]
async fn a_console_token_expires() {
    let (_folder, db) = sqlite().await;
    let settings = Settings {
        console: ConsoleSettings { token_lifetime: 0, ..Default::default() },
        ..Default::default()
    };
    run_on(db, settings, async |cloud| assert!(!is_accepted(cloud, &console_token(cloud).await).await)).await;
}

#[tokio::test]
async fn a_certificate_is_signed_by_its_own_projects_authority() {
    on_each_cloud(async |cloud| {
        let pem = |body: serde_json::Value| {
            parse_x509_pem(body["certificate"]["data"].as_str().unwrap().as_bytes()).unwrap().1
        };
        let issued = pem(cloud.post(ALICE, "/v2.1/os-certificates", json!({})).await.ok());
        let issued = issued.parse_x509().unwrap();
        assert_eq!(
            (issued.subject().to_string().as_str(), issued.is_ca()),
            ("O=a11ce, CN=member-a11ce", false)
        );
        for (token, signs) in [(ALICE, true), (BOB, false)] {
            let root = pem(cloud.get(token, "/v2.1/os-certificates/root").await.ok());
            assert_eq!(issued.verify_signature(Some(root.parse_x509().unwrap().public_key())).is_ok(), signs);
        }
    })
    .await;
}

/// What a guest with this address on this network reads, or the status.
async fn read_metadata(cloud: &Cloud, network: &str, address: &str, path: &str) -> Result<String, u16> {
    let lookup = metadata::Lookup { db: cloud.compute.db.clone(), clients: cloud.compute.clients.clone() };
    let peer = Peer(SocketAddr::new(address.parse().unwrap(), 40_000));
    let request = http::Request::get(path).extension(peer).body(Body::empty()).unwrap();
    let response = metadata::router(lookup, network.into()).oneshot(request).await.unwrap();
    match response.status().as_u16() {
        200 => {
            Ok(String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap())
        }
        status => Err(status),
    }
}

#[tokio::test]
async fn a_guest_reads_only_its_own_metadata() {
    on_cloud(async |cloud| {
        cloud
            .post(
                ALICE,
                "/v2.1/os-keypairs",
                json!({ "keypair": { "name": "me", "public_key": PUBLIC_KEY } }),
            )
            .await
            .ok();
        let networks = json!([{ "uuid": cloud.network, "fixed_ip": "10.1.0.9" }]);
        let id = cloud
            .boot(json!({ "networks": networks, "key_name": "me", "user_data": STANDARD.encode("secret") }))
            .await;
        let own = async |path| read_metadata(cloud, &cloud.network, "10.1.0.9", path).await;
        assert_eq!(own("/openstack/latest/user_data").await.unwrap(), "secret");
        assert_eq!(own("/2009-04-04/meta-data/public-keys/0/openssh-key").await.unwrap(), PUBLIC_KEY);
        assert!(own("/openstack/2018-08-27/network_data.json").await.unwrap().contains("ipv4_dhcp"));

        let same_range = cloud.new_network(BOB, "10.1.0.0/24").await;
        let port =
            json!({ "network_id": same_range, "device_id": id, "fixed_ips": [{ "ip_address": "10.1.0.9" }] });
        cloud.post(BOB, "/v2.0/ports", json!({ "port": port })).await.ok();
        for (network, address) in [(&same_range, "10.1.0.9"), (&cloud.network, "10.1.0.10")] {
            assert_eq!(read_metadata(cloud, network, address, "/openstack/latest/user_data").await, Err(404));
        }
    })
    .await;
}

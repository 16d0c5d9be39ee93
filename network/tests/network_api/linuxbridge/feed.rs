//! What a host is told, and what it may report.

use kodiak_host::bridge::{Report, State, Update, Uplink, receive, send};
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::lab;
use crate::cloud::*;

struct Client {
    stream: DuplexStream,
    report: Report,
    state: State,
}

impl Client {
    fn new(cloud: &Cloud, host: &str, address: &str, active: &[&Value]) -> Client {
        let (stream, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(cloud.service.serve_host(host.into(), far));
        let active_ports = active.iter().map(|port| id(port).to_owned()).collect();
        let report = Report { tunnel_address: Some(address.parse().unwrap()), active_ports };
        Client { stream, report, state: State::default() }
    }

    async fn exchange(&mut self) -> std::io::Result<State> {
        send(&mut self.stream, &self.report).await?;
        if let Update::State(state) = receive(&mut self.stream, u32::MAX).await? {
            self.state = state;
        }
        Ok(self.state.clone())
    }
}

#[tokio::test]
async fn a_host_sees_and_reports_only_its_own_ports() {
    on_each_database(async |db| {
        let cloud = lab::cloud(db).await;
        let _driver = cloud.driver();
        let shared = cloud.post(ALICE, "networks", json!({})).await.ok();
        let other = cloud.post(BOB, "networks", json!({})).await.ok();
        let on = |host: &str| json!({"binding:host_id": host});
        let own = cloud.port(ADMIN, &shared, on("a")).await.ok();
        let remote = cloud.port(ADMIN, &shared, on("b")).await.ok();
        cloud.port(ADMIN, &other, on("b")).await.ok();

        Client::new(&cloud, "b", "192.0.2.2", &[]).exchange().await.unwrap();
        let mut a = Client::new(&cloud, "a", "192.0.2.1", &[&own, &remote]);
        let has_peer = |state: &State| {
            let uplink = &state.networks[id(&shared)].uplink;
            matches!(uplink, Uplink::Vxlan { peers, remote_ports, .. } if peers.len() == 1 && remote_ports.len() == 1)
        };
        let state = until(async || a.exchange().await.unwrap(), has_peer).await;
        assert_eq!(Vec::from_iter(state.networks.keys()), [id(&shared)]);
        assert_eq!(Vec::from_iter(state.networks[id(&shared)].ports.keys()), [id(&own)]);
        let active = async || cloud.list(ADMIN, "ports?status=ACTIVE").await;
        let found = until(active, |ports| !ports.is_empty()).await;
        assert_eq!(Vec::from_iter(found.iter().map(id)), [id(&own)]);
        assert_eq!(cloud.list(ADMIN, "agents?alive=true").await.len(), 2);

        cloud.put(ADMIN, "ports", &own, on("b")).await.ok();
        until(async || a.exchange().await.unwrap(), |state| *state == State::default()).await;
        a.exchange().await.unwrap();
        until(active, Vec::is_empty).await;
    })
    .await;
}

#[tokio::test]
async fn bad_reports_and_other_drivers_end_the_stream() {
    on_each_database(async |db| {
        let cloud = lab::cloud(db).await;
        assert!(Client::new(&cloud, "a", "127.0.0.1", &[]).exchange().await.is_err());
        let (mut near, far) = tokio::io::duplex(64);
        near.write_u32(u32::MAX).await.unwrap();
        assert!(cloud.service.serve_host("a".into(), far).await.is_err());
        assert!(cloud.list(ADMIN, "agents").await.is_empty());
    })
    .await;
    on_each_cloud(async |cloud| {
        let refused = cloud.service.serve_host("a".into(), tokio::io::duplex(64).0).await.unwrap_err();
        assert!(refused.to_string().contains("the cloud uses ovn"), "{refused}");
    })
    .await;
}

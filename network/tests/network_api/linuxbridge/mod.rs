//! The linuxbridge driver: its stream to hosts, and real packets between two hosts.

mod feed;
mod lab;
mod recovery;
mod security;
mod traffic;

use kodiak_host::Backend;
use kodiak_network::{Driver, Settings};

use crate::cloud::Cloud;
use crate::contract;

struct LinuxBridge;

impl contract::Backend for LinuxBridge {
    /// The host takes the interface itself.
    async fn attach_provider(&self, _cloud: &Cloud, vlan: Option<u16>) {
        assert_eq!(vlan, None);
    }

    async fn settle(&self, cloud: &Cloud) {
        lab::settle(cloud, &cloud.host).await;
    }
}

#[tokio::test]
async fn linuxbridge_keeps_the_contract() {
    let settings = Settings { drivers: vec![Driver::Linuxbridge], ..Settings::default() };
    let adjust = |host: &mut kodiak_host::Settings| {
        host.backend = Backend::Linuxbridge;
        host.linuxbridge.interfaces.insert("public".into(), "provider0".into());
    };
    contract::with_backend(settings, adjust, async |cloud| {
        let _following = tokio::task::JoinSet::from_iter([lab::follow(cloud, &cloud.host)]);
        contract::run(cloud, &LinuxBridge).await;
    })
    .await;
}

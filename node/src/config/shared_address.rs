//! The setting `cluster.address`, and the listeners that it applies to.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};

use crate::config::roles::Role;
use crate::config::settings::{Settings, services};

/// Where clients reach a listener through the shared address. A listener on loopback stays private.
pub fn of(settings: &Settings, listen: SocketAddr) -> Option<SocketAddr> {
    let ip = settings.cluster.address.filter(|_| !listen.ip().is_loopback())?;
    Some(SocketAddr::from((ip, listen.port())))
}

/// The listeners that accept on the shared address, by section. Metrics and NBD belong to one node.
pub fn listeners(settings: &Settings) -> Vec<(&'static str, SocketAddr)> {
    let mut all = Vec::new();
    if settings.roles.has(Role::Proxy) {
        all.push(("proxy", settings.proxy.listen));
    }
    if settings.roles.has(Role::Api) || settings.has_key_dashboard() {
        all.extend(settings.identity.iter().map(|own| ("identity", own.listen)));
        all.extend(services::addresses(settings).map(|(section, address)| (section, address.listen)));
        all.extend(settings.compute.iter().map(|own| ("compute.console", own.console.listen)));
    }
    all.retain(|(_, listen)| of(settings, *listen).is_some());
    all
}

/// Refuses what cannot work on any network. The address helper checks the address against this machine's network.
pub fn check(settings: &Settings) -> Result<()> {
    let Some(ip) = settings.cluster.address else { return Ok(()) };
    ensure!(
        !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast()),
        "cluster.address is {ip}, which no machine can have on a LAN: use an unused address of the nodes' subnet"
    );

    let proxy = settings.proxy.listen;
    ensure!(
        !(settings.roles.has(Role::Proxy) && proxy.ip().is_loopback()),
        "cluster.address is set, but proxy.listen is the loopback address {proxy}: use this node's LAN address"
    );

    let listeners = listeners(settings);
    for (section, listen) in &listeners {
        ensure!(
            listen.port() != 0,
            "cluster.address is set, but {section}.listen has port 0: use the same fixed port on every node"
        );
    }

    let others = [("cluster", settings.cluster.listen), ("metrics", settings.metrics.listen)];
    let others = others.into_iter().filter_map(|(section, listen)| Some((section, listen?)));
    for (section, listen) in listeners.into_iter().chain(others) {
        ensure!(
            listen.ip() != IpAddr::V4(ip),
            "cluster.address and {section}.listen are both {ip}: the shared address moves between nodes, so it must \
             differ from each node's own"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(address: &str, proxy: &str) -> Settings {
        let text = format!(
            "[cluster]\nnode = 'n1'\nplacement_key = 'key'\nfolder = 'cluster'\nlisten = '192.0.2.1:8081'\n\
             address = '{address}'\n[proxy]\nlisten = '{proxy}'\n[identity]\nlisten = '127.0.0.1:0'\n"
        );
        toml::from_str(&text).unwrap()
    }

    #[test]
    fn a_listener_on_loopback_stays_private() {
        let settings = member("192.0.2.100", "0.0.0.0:8080");

        check(&settings).unwrap();
        assert_eq!(listeners(&settings), [("proxy", settings.proxy.listen)]);
        assert_eq!(of(&settings, settings.proxy.listen).unwrap().to_string(), "192.0.2.100:8080");
    }

    #[test]
    fn an_address_that_cannot_work_is_refused() {
        for (address, proxy, expected) in [
            ("0.0.0.0", "192.0.2.1:8080", "no machine can have"),
            ("127.0.0.2", "192.0.2.1:8080", "no machine can have"),
            ("224.0.0.18", "192.0.2.1:8080", "no machine can have"),
            ("192.0.2.1", "0.0.0.0:8080", "cluster.listen are both"),
            ("192.0.2.2", "192.0.2.2:8080", "proxy.listen are both"),
            ("192.0.2.100", "127.0.0.1:8080", "loopback"),
            ("192.0.2.100", "192.0.2.1:0", "port 0"),
        ] {
            let error = check(&member(address, proxy)).unwrap_err().to_string();
            assert!(error.contains(expected), "{address}, {proxy}: {error}");
        }
    }
}

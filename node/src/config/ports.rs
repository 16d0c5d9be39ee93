//! Chooses the ports of new listeners.

use std::net::SocketAddr;

use crate::config::settings::Settings;

// The default port of each service.
pub const IMAGE: u16 = 9292;
pub const VOLUME: u16 = 8776;
pub const NETWORK: u16 = 9696;
pub const COMPUTE: u16 = 8774;
pub const DASHBOARD: u16 = 8088;

/// `port` on the IP address of `beside`. If another program listens there, or `beside` has port 0, a free port.
pub fn port_or_free(beside: SocketAddr, port: u16) -> SocketAddr {
    if beside.port() == 0 {
        return beside;
    }
    let wanted = SocketAddr::new(beside.ip(), port);
    match std::net::TcpListener::bind(wanted) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            let free = std::net::TcpListener::bind((beside.ip(), 0));
            free.and_then(|listener| listener.local_addr()).unwrap_or(wanted)
        }
        _ => wanted,
    }
}

/// `port` on the IP address of a cluster member's proxy. The catalog has one port for all members, so only members on
/// loopback, which share a machine, fall back to a free one.
pub fn member_address(proxy: SocketAddr, port: u16) -> SocketAddr {
    match proxy.ip().is_loopback() || proxy.port() == 0 {
        true => port_or_free(proxy, port),
        false => SocketAddr::new(proxy.ip(), port),
    }
}

/// Moves the services of a new member to its own IP address. They keep the ports of the member that admitted it.
pub fn place_on_member(settings: &mut Settings) {
    let sections = [
        (settings.image.as_mut().map(|own| &mut own.listen), IMAGE),
        (settings.volume.as_mut().map(|own| &mut own.listen), VOLUME),
        (settings.network.as_mut().map(|own| &mut own.listen), NETWORK),
        (settings.compute.as_mut().map(|own| &mut own.listen), COMPUTE),
        (settings.dashboard.as_mut().map(|own| &mut own.listen), DASHBOARD),
    ];
    for (listen, default) in sections {
        let Some(listen) = listen else { continue };
        let port = Some(listen.port()).filter(|port| *port != 0).unwrap_or(default);
        *listen = member_address(settings.proxy.listen, port);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_port_that_is_in_use_gives_way_to_a_free_one() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = taken.local_addr().unwrap();
        let chosen = port_or_free("127.0.0.1:8080".parse().unwrap(), taken.port());
        assert!(![0, taken.port()].contains(&chosen.port()), "{chosen}");
        assert_eq!(port_or_free("127.0.0.1:0".parse().unwrap(), 9292).port(), 0);
    }
}

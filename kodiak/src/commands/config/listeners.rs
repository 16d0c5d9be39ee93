//! Checks of the listen addresses and the TLS files.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};

use kodiak_compute::ProcessRole;
use kodiak_node::config::roles::Role;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::descriptor;

use super::Findings;

pub(super) fn check(settings: &Settings, findings: &mut Findings) {
    findings.record(kodiak_node::https::check(settings));
    let all = addresses(settings);
    for (index, (key, address)) in all.iter().enumerate() {
        if let Some((first, taken)) = all[..index].iter().find(|(_, other)| collide(*address, *other)) {
            findings.errors.push(format!(
                "{key} ({address}) uses the same port as {first} ({taken}): give each listener its own port"
            ));
        }
        // Binding the port itself could get in the way of a server that is starting.
        let probe = TcpListener::bind(SocketAddr::new(address.ip(), 0));
        if probe.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
            findings
                .warnings
                .push(format!("{key} is {address}, but this machine does not have that IP address"));
        }
    }
}

/// The addresses that the node's roles listen on, by key.
fn addresses(settings: &Settings) -> Vec<(String, SocketAddr)> {
    let mut all = vec![
        ("proxy.listen".to_owned(), settings.roles.has(Role::Proxy).then_some(settings.proxy.listen)),
        ("metrics.listen".to_owned(), settings.metrics.listen),
        ("cluster.listen".to_owned(), settings.cluster.listen),
        ("compute.hosts.listen".to_owned(), settings.gateway_address()),
    ];
    if settings.roles.has(Role::Api) || settings.has_key_dashboard() {
        all.push(("identity.listen".to_owned(), settings.identity.as_ref().map(|own| own.listen)));
        let services = descriptor::served(settings);
        all.extend(services.map(|(service, own)| (format!("{}.listen", service.name), Some(own.listen))));
        all.push(("image.nbd".to_owned(), settings.image.as_ref().and_then(|own| own.nbd)));
        all.push((
            "compute.console.listen".to_owned(),
            settings
                .compute
                .as_ref()
                .map(|own| own.console.listen)
                .filter(|_| settings.runs_compute(ProcessRole::Api)),
        ));
    }
    all.into_iter().filter_map(|(key, address)| Some((key, address?))).collect()
}

/// Whether the two cannot both be bound. By Linux's default, `[::]` also takes the IPv4 port.
fn collide(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |wide: IpAddr, other: IpAddr| wide.is_unspecified() && (wide.is_ipv6() || other.is_ipv4());
    let (first, second) = (a.ip().to_canonical(), b.ip().to_canonical());
    a.port() != 0
        && a.port() == b.port()
        && (first == second || covers(first, second) || covers(second, first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_collides_with_every_address_on_its_port() {
        for (a, b, expected) in [
            ("10.0.0.1:80", "10.0.0.1:80", true),
            ("0.0.0.0:80", "10.0.0.1:80", true),
            ("[::]:80", "10.0.0.1:80", true),
            ("0.0.0.0:80", "[::1]:80", false),
            ("10.0.0.1:80", "10.0.0.2:80", false),
            ("0.0.0.0:80", "0.0.0.0:81", false),
            ("10.0.0.1:0", "10.0.0.1:0", false),
        ] {
            let (a, b) = (a.parse().unwrap(), b.parse().unwrap());
            assert_eq!((collide(a, b), collide(b, a)), (expected, expected), "{a} and {b}");
        }
    }
}

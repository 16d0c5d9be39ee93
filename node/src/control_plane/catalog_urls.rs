//! The URL under which a listener goes into the catalog, which all members of a cluster share.

use std::net::SocketAddr;

use crate::config::public_name::for_clients;
use crate::config::settings::Settings;
use crate::config::shared_address;

/// For a service that every member runs on the same port. Without a shared address the host is `$(host)s`, the one at
/// which the client logged in, so the catalog never sends a client to another member that has failed.
pub fn on_every_member(settings: &Settings, url: &str) -> String {
    let Some((scheme, address)) = parse(url) else { return url.to_owned() };
    // Members on one machine have ports of their own. Members on other machines must not hand out this one's loopback.
    let logs_in_locally = settings.identity.as_ref().is_some_and(|own| own.listen.ip().is_loopback());
    let is_private = |cluster: SocketAddr| {
        settings.name.is_none()
            && address.ip().is_loopback()
            && (cluster.ip().is_loopback() || !logs_in_locally)
    };
    match settings.cluster.listen {
        Some(cluster) if !is_private(cluster) && shared_address::of(settings, address).is_none() => {
            format!("{scheme}://$(host)s:{}", address.port())
        }
        _ => format!("{scheme}://{}", for_clients(settings, address)),
    }
}

/// For a service that only this node runs. The other members hand out this URL too. A shared address prefers the
/// node with the most services, so it serves these as well.
pub fn on_this_node(settings: &Settings, section: &str, url: &str) -> String {
    let Some((scheme, address)) = parse(url) else { return url.to_owned() };
    if address.ip().is_loopback() && settings.cluster.listen.is_some_and(|own| !own.ip().is_loopback()) {
        tracing::warn!(
            url,
            "clients of other nodes cannot reach {section}: change {section}.listen or set {section}.public_url"
        );
    }
    format!("{scheme}://{}", for_clients(settings, address))
}

fn parse(url: &str) -> Option<(&str, SocketAddr)> {
    let (scheme, address) = url.split_once("://")?;
    Some((scheme, address.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(cluster: &str, identity: &str) -> Settings {
        let text = format!(
            "[cluster]\nnode = 'n1'\nplacement_key = 'key'\nfolder = 'cluster'\nlisten = '{cluster}:8081'\n\
             [proxy]\nlisten = '{identity}:8080'\n[storage]\n[identity]\nlisten = '{identity}:5000'\n"
        );
        toml::from_str(&text).unwrap()
    }

    #[test]
    fn a_service_of_every_member_follows_the_client() {
        for (cluster, listen, expected) in [
            ("192.0.2.1", "192.0.2.1", "$(host)s"),
            ("192.0.2.1", "0.0.0.0", "$(host)s"),
            ("192.0.2.1", "127.0.0.1", "$(host)s"),
            ("127.0.0.1", "127.0.0.1", "127.0.0.1"),
        ] {
            let url = on_every_member(&member(cluster, listen), &format!("http://{listen}:9292"));
            assert_eq!(url, format!("http://{expected}:9292"));
        }
    }

    #[test]
    fn a_members_name_is_used_only_for_the_services_of_that_node() {
        for (name, host) in [("n1.example", "n1.example"), ("2001:db8::1", "[2001:db8::1]")] {
            let settings = Settings { name: Some(name.into()), ..member("192.0.2.1", "0.0.0.0") };
            assert_eq!(on_every_member(&settings, "http://0.0.0.0:9292"), "http://$(host)s:9292");
            assert_eq!(
                on_this_node(&settings, "compute", "http://0.0.0.0:8774"),
                format!("http://{host}:8774")
            );
        }
    }

    #[test]
    fn the_shared_address_replaces_the_host_of_every_service() {
        let mut settings = member("192.0.2.1", "192.0.2.1");
        settings.cluster.address = Some([192, 0, 2, 100].into());
        assert_eq!(on_every_member(&settings, "http://192.0.2.1:9292"), "http://192.0.2.100:9292");
        assert_eq!(on_this_node(&settings, "compute", "http://0.0.0.0:8774"), "http://192.0.2.100:8774");
    }

    #[test]
    fn a_service_of_one_node_keeps_that_nodes_address() {
        for listen in ["192.0.2.1", "0.0.0.0"] {
            let url =
                on_this_node(&member("192.0.2.1", listen), "compute", &format!("https://{listen}:8774"));
            assert_eq!(url, "https://192.0.2.1:8774");
        }
    }
}

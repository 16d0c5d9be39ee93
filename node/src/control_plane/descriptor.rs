//! What a node knows about each service besides identity.
//!
//! To add a service, write a module with a [`Descriptor`], list it in [`SERVICES`] and add its section to [`Settings`]
//! and to [`services::addresses`].

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use kodiak_compute::ProcessRole;

use crate::config::endpoints::Endpoints;
use crate::config::settings::Settings;
use crate::config::settings::services::{self, Address};
use crate::control_plane::wiring::{Bound, Wiring};
use crate::control_plane::{compute, dashboard, image, network, volume};

/// All services, in the order in which they start.
pub const SERVICES: &[&Descriptor] =
    &[&image::SERVICE, &volume::SERVICE, &network::SERVICE, &compute::SERVICE, &dashboard::SERVICE];

/// One service.
pub struct Descriptor {
    /// Its section in the configuration, its flag of `kodiak up` and its key in `endpoints.json`.
    pub name: &'static str,
    /// The help text of its flag.
    pub help: &'static str,
    /// The default port.
    pub port: u16,
    /// Its entries in Keystone's catalog. Other services look for the first one.
    pub catalog: &'static [Entry],
    /// Changes its listen address, if it is enabled.
    pub set_listen: fn(&mut Settings, SocketAddr),
    /// Adds its section to a configuration. May return a sentence that tells the operator what it chose.
    pub enable: fn(&mut Settings, NewService<'_>) -> Result<Option<String>>,
    /// The paragraph that `kodiak up` prints, given the service's URL.
    pub hint: fn(&str, &Endpoints) -> String,
    /// Opens the service and spawns its tasks.
    pub start: for<'a> fn(Bound, &'a mut Wiring<'_>) -> LocalBoxFuture<'a, Result<()>>,
}

/// An entry in Keystone's catalog.
pub struct Entry {
    /// The service type.
    pub kind: &'static str,
    /// The service name.
    pub name: &'static str,
    /// What follows the service's URL.
    pub path: &'static str,
}

/// The input of [`Descriptor::enable`].
#[derive(Clone, Copy)]
pub struct NewService<'a> {
    /// The data folder, which exists.
    pub folder: &'a Path,
    /// The listen address. Port 0 asks for free ports for any further listeners too.
    pub listen: SocketAddr,
}

impl Descriptor {
    /// Reads its address from the configuration. `None` means that the service is not enabled.
    pub fn address(&self, settings: &Settings) -> Option<Address> {
        services::addresses(settings).find(|(name, _)| *name == self.name).map(|(_, address)| address)
    }

    /// Whether every member of a cluster runs it. The operator enables the others node by node.
    pub fn runs_on_every_member(&self) -> bool {
        ![network::SERVICE.name, compute::SERVICE.name].contains(&self.name)
    }

    /// The address for a new section, on the IP address of the proxy.
    pub fn default_address(&self, proxy: SocketAddr) -> SocketAddr {
        port_or_free(proxy, self.port)
    }
}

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

/// The services that a configuration enables.
pub fn enabled(settings: &Settings) -> impl Iterator<Item = (&'static Descriptor, Address)> {
    SERVICES.iter().filter_map(|service| Some((*service, service.address(settings)?)))
}

/// Those of the enabled services whose API a node with the api role serves.
pub fn served(settings: &Settings) -> impl Iterator<Item = (&'static Descriptor, Address)> {
    let has_compute_api = settings.compute.as_ref().is_some_and(|own| own.runs(ProcessRole::Api));
    enabled(settings).filter(move |(service, _)| service.name != compute::SERVICE.name || has_compute_api)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_knows_every_service() {
        let sections: String = SERVICES.iter().map(|service| format!("[{}]\n", service.name)).collect();
        let text = format!(
            "[cluster]\nnode = 'n'\nplacement_key = 'k'\n[proxy]\nlisten = '127.0.0.1:0'\n{sections}"
        );
        let settings: Settings = toml::from_str(&text).unwrap();

        let configured: Vec<&str> = services::addresses(&settings).map(|(name, _)| name).collect();
        assert_eq!(configured, Vec::from_iter(SERVICES.iter().map(|service| service.name)));
    }

    #[test]
    fn a_default_port_that_is_in_use_gives_way_to_a_free_one() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = taken.local_addr().unwrap();
        let chosen = port_or_free("127.0.0.1:8080".parse().unwrap(), taken.port());
        assert!(![0, taken.port()].contains(&chosen.port()), "{chosen}");
        assert_eq!(port_or_free("127.0.0.1:0".parse().unwrap(), 9292).port(), 0);
    }
}

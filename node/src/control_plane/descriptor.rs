//! What a node knows about each service besides identity.
//!
//! To add a service, write a module with a [`Descriptor`], list it in [`SERVICES`] and add its section to [`Settings`]
//! and to [`services::addresses`] and [`crate::config::ports::place_on_member`].

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use kodiak_compute::ProcessRole;
use kodiak_service::db::Migration;

use crate::config::endpoints::Endpoints;
use crate::config::ports::port_or_free;
use crate::config::settings::Settings;
use crate::config::settings::services::{self, Address};
use crate::control_plane::wiring::{Bound, Wiring};
use crate::control_plane::{compute, dashboard, image, network, volume};

/// The migrations of every service, which give a copy of the database its schema.
pub(crate) const MIGRATIONS: [(&str, &[Migration]); 5] = [
    ("identity", kodiak_identity::MIGRATIONS),
    ("image", kodiak_image::MIGRATIONS),
    ("volume", kodiak_volume::MIGRATIONS),
    ("network", kodiak_network::MIGRATIONS),
    ("compute", kodiak_compute::MIGRATIONS),
];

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
}

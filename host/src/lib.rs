//! The private network namespace and daemons of a hypervisor host.
//!
//! A [`Host`] runs Open vSwitch, OVN, libvirt and a user-mode uplink in namespaces of their own. It needs no
//! privileges and does not change the machine's interfaces, routes or firewall. The daemons outlive the process that
//! started them, and the next process adopts them.
//!
//! [`Settings`] and the [`Role`] select the variations: tunnels to other hosts, a joined host without OVN's central
//! daemons, an external OVN, the system's libvirtd and Open vSwitch, and other back ends.
//!
//! This crate knows nothing about servers, networks or SQL. The network service writes to
//! [`Host::northbound_socket`]. The compute service uses [`Host::libvirt_socket`], [`Host::plug`] and
//! [`Host::metadata_listener`].

pub mod bridge;
mod daemons;
mod datapath;
mod error;
mod external;
mod failover;
mod firewall;
mod folder;
mod host;
mod kernel_events;
mod lan;
mod layout;
mod memory;
mod namespace;
pub mod openflow;
mod ovn_version;
mod ports;
mod prerequisites;
#[doc(hidden)]
pub mod process;
mod ra_guard;
mod sandbox;
mod settings;
mod socket;
mod southbound;
mod start_time;
mod switch;
mod system;
mod trunk;
mod tunnel;

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

pub use crate::error::{Error, Result};
pub use crate::external::{DatabaseStream, OvnSettings, Stream};
pub use crate::folder::SharedSocket;
pub use crate::host::Host;
pub use crate::kernel_events::KernelEvents;
pub use crate::lan::{FLOATING_RANGE_OPTION, GATEWAY_MARKER, Lan, TUNNEL_MARKER};
pub use crate::ports::{Tap, tap_name};
pub use crate::prerequisites::{Check, prerequisites, probe_kvm};
pub use crate::ra_guard::RA_GUARD_DSCP;
pub use crate::sandbox::Sandbox;
pub use crate::settings::{Backend, Datapath, Role, Settings, SystemSettings};
pub use crate::start_time::process_start_time;
pub use crate::trunk::{LAN_PHYSICAL_NETWORK, LEASE_OPTION, LanFacts, Trunk};

/// The name of the OVN chassis of the control node that runs the built-in OVN.
pub const CHASSIS: &str = "kodiak";
/// The `network_name` of a localnet port on the provider bridge.
pub const PHYSICAL_NETWORK: &str = "public";
/// The provider network, from which router gateways and floating IPs get their addresses.
pub const EXTERNAL_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(203, 0, 113, 0), 24);
/// The namespace's address on the provider network. It forwards to the uplink.
pub const EXTERNAL_GATEWAY: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
/// Forwards DNS queries to the machine's resolver.
pub const EXTERNAL_DNS: Ipv4Addr = EXTERNAL_GATEWAY;
/// The address of the metadata service on every network.
pub const METADATA_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
/// The MAC address of the metadata service on every network.
pub const METADATA_MAC: &str = "fa:16:3f:fe:a9:fe";

/// The name of the OVN localport on which a network's metadata service listens.
pub fn metadata_port(network_id: &str) -> String {
    format!("metadata-{network_id}")
}

/// The name by which OVN binds ports to a host. OVN reads a comma as the end of a name.
pub fn chassis_hostname(host: &str) -> String {
    host.replace(',', "_")
}

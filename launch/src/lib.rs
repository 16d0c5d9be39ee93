//! Launches a server that is reachable by ssh. The dashboard and `kodiak launch` share these steps.
//!
//! This crate calls only the public APIs, through the caller's [`Transport`], and holds no credentials.
//! A launch takes these steps on a [`Cloud`]:
//!
//! 1. [`Cloud::prepare`] creates the key pair, network, router and security group that are missing, and starts an import.
//! 2. [`Cloud::import_progress`] reports the download until the image is ready.
//! 3. [`Cloud::create_servers`] creates the servers.
//! 4. [`Cloud::allow_ssh`] opens port 22 of a server and gives it a floating IP.
//! 5. [`Cloud::login`] finds the user and address for ssh.
//!
//! [`Cloud::act`] and [`Cloud::protection`] serve `kodiak server`, for the rest of a server's life.

mod actions;
mod api;
mod host_keys;
mod images;
mod keys;
mod networks;
pub mod ova;
mod protection;
mod root_disk;
mod servers;
mod size;
mod ssh;
mod volumes;

pub use actions::Action;
pub use api::{Cloud, Error, Named, POLL_INTERVAL, Request, Result, Service, Transport};
pub use images::{Download, Entry, Image, Source};
pub use keys::Key;
pub use networks::NetworkChoice;
pub use protection::{Protection, RestorePoint, ServerDisk, Survives};
pub use root_disk::RootDisk;
pub use servers::{Flavor, Launch, Prepared, Server, is_host_down};
pub use size::Size;
pub use ssh::Login;
pub use volumes::Volume;

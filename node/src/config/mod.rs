//! The configuration and the other files of a data directory.

pub mod account;
pub mod data;
pub mod endpoints;
pub mod host_folder;
pub mod key_file;
pub mod layers;
pub mod managed;
pub mod ports;
pub mod public_name;
pub mod roles;
pub mod running;
pub mod settings;
pub mod shared_address;
pub mod shared_volumes;
pub mod tls_names;

//! The configuration and the other files of a data directory.
//!
//! This is the crate's bottom layer. It imports nothing from the crate but [`crate::output`].

pub mod account;
pub mod data;
pub mod endpoints;
pub mod host_folder;
pub mod key_file;
pub mod layers;
pub mod public_name;
pub mod roles;
pub mod running;
pub mod settings;
pub mod tls_names;

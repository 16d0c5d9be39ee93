//! Checkpoints: the control plane's database and the chunks that it names, in a bucket at another site.
//!
//! `scheduler` decides when this node writes one, and `write` does it. `remote` has the format, and `expire` the argument
//! why no checkpoint damages another. `restore` reads one into an empty store, where `relocate` adapts the database and
//! `configure` the settings.

pub mod configure;
mod expire;
mod index;
mod relocate;
pub mod remote;
pub mod restore;
pub mod scheduler;
mod snapshot;
mod upload;
mod write;

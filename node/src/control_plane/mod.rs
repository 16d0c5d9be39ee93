//! Wiring of the control plane: the database, the job queue and the OpenStack services.

pub mod backup;
pub mod binding;
mod catalog_urls;
pub mod chunk_usage;
pub mod compute;
pub(crate) mod containers;
pub mod control;
pub mod dashboard;
pub mod descriptor;
mod free_space;
pub mod identity;
pub(crate) mod image;
pub(crate) mod insiders;
pub(crate) mod listeners;
pub mod managed;
pub mod migration;
pub(crate) mod network;
pub(crate) mod state;
mod survival;
pub mod volume;
pub(crate) mod wiring;

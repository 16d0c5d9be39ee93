//! Wiring of the control plane: the database, the job queue and the OpenStack services.

pub(crate) mod backup;
pub(crate) mod binding;
mod catalog_urls;
pub(crate) mod compute;
pub(crate) mod containers;
pub(crate) mod control;
pub(crate) mod dashboard;
pub(crate) mod descriptor;
pub(crate) mod identity;
pub(crate) mod image;
pub(crate) mod insiders;
pub(crate) mod listeners;
pub(crate) mod migration;
pub(crate) mod network;
pub(crate) mod objects;
pub(crate) mod services;
pub(crate) mod state;
pub(crate) mod supervisor;
pub(crate) mod verifier;
pub(crate) mod volume;
pub(crate) mod wiring;

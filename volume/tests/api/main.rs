//! The whole service in this process: its routes, its versions, its volumes, and who may do what.

#![allow(clippy::unwrap_used, reason = "tests say what is wrong by panicking")]

mod backup_owners;
mod backups;
mod cloud;
mod connections;
mod consistency;
mod encryption;
mod fencing;
mod found;
mod groups;
mod images;
mod iscsi;
mod lists;
mod logs;
mod moves;
mod routes;
mod schedules;
mod servers;
mod stored;
mod versions;
mod volumes;

//! The whole service in this process: its routes, its versions, its volumes, and who may do what.

#![allow(clippy::unwrap_used, reason = "tests say what is wrong by panicking")]

mod backup_owners;
mod backups;
mod cloud;
mod connections;
mod consistency;
mod encryption;
mod fencing;
mod filters;
mod found;
mod groups;
mod images;
mod input;
mod iscsi;
mod lists;
mod logs;
mod moves;
mod restores;
mod round_trips;
mod routes;
mod schedules;
mod servers;
mod stored;
mod unmounted;
mod versions;
mod volumes;

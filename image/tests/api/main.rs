//! The whole service in this process, with tokens that say who somebody is.

#![allow(clippy::unwrap_used, reason = "tests say what is wrong by panicking")]

mod cache;
mod data;
mod images;
mod import;
mod inputs;
mod locations;
mod metadefs;
mod nbd;
mod protection;
mod regions;
mod resume;
mod routes;
mod sharing;
mod table;
mod unseen;
mod virtual_size;
mod world;

//! The whole service in this process: its routes, its tokens, what it says.

#![allow(clippy::unwrap_used, reason = "tests say what is wrong by panicking")]

mod attacks;
mod catalog;
mod cloud;
mod credentials;
mod delegation;
mod directory;
mod directory_config;
mod directory_gaps;
mod directory_options;
mod directory_ranges;
mod directory_upgrade;
mod domains;
mod elsewhere;
mod factors;
mod inputs;
mod limits;
mod oauth1;
mod overrides;
mod passwords;
mod projects;
mod roles;
mod routes;
mod scale;
mod slapd;
mod table;
mod tokens;

//! One file for each command.

pub mod addresses;
pub mod check;
pub mod clock;
pub mod cluster;
pub mod completions;
pub mod config;
pub mod connect;
pub mod database;
pub mod device;
pub mod doctor;
pub mod down;
pub mod enable;
pub mod health;
pub mod host;
pub mod identity;
pub mod key;
pub mod keyring;
pub mod lan;
pub mod manpages;
pub mod node;
pub mod queue;
pub mod recovery;
pub mod ring;
pub mod run;
pub mod status;
pub mod up;

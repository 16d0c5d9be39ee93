//! One file for each command.

pub mod addresses;
pub mod cluster;
pub mod config;
pub mod device;
pub mod down;
pub mod identity;
pub mod node;
pub mod queue;
pub mod ring;
pub mod run;
pub mod up;

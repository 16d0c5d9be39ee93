//! The node as its callers use it: on real files, through crashes and lost power.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that cannot go on fails")]

mod bad_sectors;
mod caching;
mod checksums;
mod cluster;
mod cuts;
mod degraded;
mod digests;
mod faulty;
mod filling;
mod foreign_files;
mod fragments;
mod full;
mod listings;
mod lossy;
mod lost;
mod maintenance;
mod modes;
mod moving;
mod older_files;
mod power_loss;
mod ranges;
mod read_errors;
mod repair;
mod restart;
mod rig;
mod running_faults;
mod small;
mod space;
mod survey;

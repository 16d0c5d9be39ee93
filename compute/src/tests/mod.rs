//! Tests of the service through its API, with the real image, volume and network services and libvirt's test driver.

mod authorization;
mod availability;
mod cloud;
mod credentials;
mod faults;
mod hardware;
mod hosts;
mod input;
mod leftovers;
mod lists;
mod move_faults;
mod moves;
mod names;
mod recovery;
mod requests;
mod restarts;
mod roles;
mod round_trips;
mod servers;
mod sessions;
mod sizes;
mod tools;
mod tunnels;

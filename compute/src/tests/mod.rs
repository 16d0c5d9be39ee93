//! Tests of the service through its API, with the real image, volume and network services and libvirt's test driver.

mod authorization;
mod cloud;
mod credentials;
mod faults;
mod hosts;
mod input;
mod move_faults;
mod moves;
mod roles;
mod servers;
mod sessions;
mod tunnels;

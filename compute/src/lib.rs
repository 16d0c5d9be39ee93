//! Nova v2.1: servers on libvirt that boot from the object store.

mod hypervisor;
mod model;

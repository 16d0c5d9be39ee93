//! The private network namespace and daemons of a hypervisor host.

//! Tests of the hypervisor as a whole.

//! Neutron v2: networks, subnets, ports, routers and security groups on OVN.

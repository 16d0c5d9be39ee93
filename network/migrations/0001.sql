CREATE TABLE networks (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    admin_state_up BIGINT NOT NULL,
    shared BIGINT NOT NULL,
    is_external BIGINT NOT NULL,
    mtu BIGINT NOT NULL,
    port_security_enabled BIGINT NOT NULL,
    network_type TEXT NOT NULL,
    physical_network TEXT,
    segmentation_id BIGINT);
CREATE INDEX networks_project ON networks (project_id, id);
CREATE INDEX networks_shared ON networks (shared);
CREATE INDEX networks_external ON networks (is_external);

CREATE TABLE network_subnet_pools (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    ip_version BIGINT NOT NULL,
    prefixes TEXT NOT NULL,
    default_prefixlen BIGINT NOT NULL,
    min_prefixlen BIGINT NOT NULL,
    max_prefixlen BIGINT NOT NULL,
    default_quota BIGINT,
    shared BIGINT NOT NULL,
    is_default BIGINT NOT NULL);
CREATE INDEX network_subnet_pools_project ON network_subnet_pools (project_id, id);

CREATE TABLE network_subnets (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    network_id TEXT NOT NULL REFERENCES networks (id),
    subnetpool_id TEXT REFERENCES network_subnet_pools (id),
    ip_version BIGINT NOT NULL,
    cidr TEXT NOT NULL,
    gateway_ip TEXT,
    allocation_pools TEXT NOT NULL,
    dns_nameservers TEXT NOT NULL,
    host_routes TEXT NOT NULL,
    enable_dhcp BIGINT NOT NULL,
    ipv6_ra_mode TEXT,
    ipv6_address_mode TEXT);
CREATE INDEX network_subnets_project ON network_subnets (project_id, id);
CREATE INDEX network_subnets_network ON network_subnets (network_id);
CREATE INDEX network_subnets_pool ON network_subnets (subnetpool_id);

CREATE TABLE network_security_groups (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL);
CREATE INDEX network_security_groups_project ON network_security_groups (project_id, id);
CREATE INDEX network_security_groups_name ON network_security_groups (project_id, name);

CREATE TABLE network_security_rules (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    security_group_id TEXT NOT NULL REFERENCES network_security_groups (id),
    direction TEXT NOT NULL,
    ethertype TEXT NOT NULL,
    protocol TEXT,
    port_range_min BIGINT,
    port_range_max BIGINT,
    remote_ip_prefix TEXT,
    remote_group_id TEXT REFERENCES network_security_groups (id));
CREATE INDEX network_security_rules_project ON network_security_rules (project_id, id);
CREATE INDEX network_security_rules_group ON network_security_rules (security_group_id);
CREATE INDEX network_security_rules_remote ON network_security_rules (remote_group_id);

CREATE TABLE network_ports (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    network_id TEXT NOT NULL REFERENCES networks (id),
    mac_address TEXT NOT NULL,
    admin_state_up BIGINT NOT NULL,
    status TEXT NOT NULL,
    device_id TEXT NOT NULL,
    device_owner TEXT NOT NULL,
    host_id TEXT NOT NULL,
    port_security_enabled BIGINT NOT NULL,
    fixed_ips TEXT NOT NULL,
    security_groups TEXT NOT NULL,
    allowed_address_pairs TEXT NOT NULL,
    extra_dhcp_opts TEXT NOT NULL);
CREATE INDEX network_ports_project ON network_ports (project_id, id);
CREATE INDEX network_ports_network ON network_ports (network_id, id);
CREATE INDEX network_ports_device ON network_ports (device_id, id);
CREATE UNIQUE INDEX network_ports_mac ON network_ports (mac_address, network_id);
CREATE INDEX network_ports_owner ON network_ports (network_id, device_owner);

-- Indexes network_ports.fixed_ips. Its key keeps an address from being allocated twice.
CREATE TABLE network_addresses (
    subnet_id TEXT NOT NULL REFERENCES network_subnets (id),
    ip_address TEXT NOT NULL,
    port_id TEXT NOT NULL REFERENCES network_ports (id) ON DELETE CASCADE,
    PRIMARY KEY (subnet_id, ip_address));
CREATE INDEX network_addresses_port ON network_addresses (port_id);
CREATE INDEX network_addresses_address ON network_addresses (ip_address);

-- Indexes network_ports.security_groups.
CREATE TABLE network_port_groups (
    port_id TEXT NOT NULL REFERENCES network_ports (id) ON DELETE CASCADE,
    group_id TEXT NOT NULL REFERENCES network_security_groups (id),
    PRIMARY KEY (port_id, group_id));
CREATE INDEX network_port_groups_group ON network_port_groups (group_id);

CREATE TABLE network_routers (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    admin_state_up BIGINT NOT NULL,
    gateway_port_id TEXT,
    enable_snat BIGINT NOT NULL,
    routes TEXT NOT NULL);
CREATE INDEX network_routers_project ON network_routers (project_id, id);

CREATE TABLE network_floating_ips (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    floating_network_id TEXT NOT NULL REFERENCES networks (id),
    floating_ip_address TEXT NOT NULL,
    floating_port_id TEXT NOT NULL,
    port_id TEXT REFERENCES network_ports (id),
    fixed_ip_address TEXT,
    router_id TEXT REFERENCES network_routers (id));
CREATE INDEX network_floating_ips_project ON network_floating_ips (project_id, id);
CREATE INDEX network_floating_ips_port ON network_floating_ips (port_id);
CREATE INDEX network_floating_ips_router ON network_floating_ips (router_id);
CREATE INDEX network_floating_ips_network ON network_floating_ips (floating_network_id);
CREATE INDEX network_floating_ips_address ON network_floating_ips (floating_ip_address);

-- Resources that the mechanism driver has yet to apply. Each further change replaces the token.
CREATE TABLE network_changes (
    kind BIGINT NOT NULL,
    id TEXT NOT NULL,
    token BIGINT NOT NULL,
    changed_at BIGINT NOT NULL,
    PRIMARY KEY (kind, id));

CREATE TABLE network_agents (
    id TEXT PRIMARY KEY,
    host TEXT NOT NULL UNIQUE,
    created_at BIGINT NOT NULL,
    started_at BIGINT NOT NULL,
    heartbeat_at BIGINT NOT NULL);

-- One-time steps that have run.
CREATE TABLE network_milestones (name TEXT PRIMARY KEY);

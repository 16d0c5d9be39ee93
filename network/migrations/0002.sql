-- The target host while the port's server is being live-migrated.
ALTER TABLE network_ports ADD COLUMN migrating_to TEXT;
CREATE INDEX network_ports_host ON network_ports (host_id, id);
CREATE INDEX networks_segment ON networks (network_type, physical_network, segmentation_id);

ALTER TABLE network_agents ADD COLUMN details TEXT NOT NULL DEFAULT '{}';

-- One row: the primary driver that the resources were created for, and a counter of their changes.
CREATE TABLE network_backend (
    id BIGINT PRIMARY KEY,
    driver TEXT NOT NULL,
    generation BIGINT NOT NULL);

-- The process that runs each driver.
CREATE TABLE network_leases (
    name TEXT PRIMARY KEY,
    holder TEXT NOT NULL,
    expires_at BIGINT NOT NULL);

-- What each host of the linuxbridge driver last reported.
CREATE TABLE network_bridge_hosts (
    id TEXT PRIMARY KEY,
    tunnel_address TEXT,
    active_ports TEXT NOT NULL,
    reported_at BIGINT NOT NULL);

-- What the netconf driver created on a switch: a VLAN if trunk is empty, or else the VLAN's entry on that trunk.
CREATE TABLE network_switch_entries (
    switch TEXT NOT NULL,
    vlan BIGINT NOT NULL,
    trunk TEXT NOT NULL,
    PRIMARY KEY (switch, vlan, trunk));

-- How many resources of each kind a project has, so that a quota check reads one row.
CREATE TABLE network_usage (
    project_id TEXT NOT NULL,
    resource TEXT NOT NULL,
    used BIGINT NOT NULL,
    PRIMARY KEY (project_id, resource));
INSERT INTO network_usage (project_id, resource, used)
    SELECT project_id, 'network', COUNT(*) FROM networks GROUP BY project_id
    UNION ALL SELECT project_id, 'subnet', COUNT(*) FROM network_subnets GROUP BY project_id
    UNION ALL SELECT project_id, 'subnetpool', COUNT(*) FROM network_subnet_pools GROUP BY project_id
    UNION ALL SELECT project_id, 'port', COUNT(*) FROM network_ports GROUP BY project_id
    UNION ALL SELECT project_id, 'router', COUNT(*) FROM network_routers GROUP BY project_id
    UNION ALL SELECT project_id, 'floatingip', COUNT(*) FROM network_floating_ips GROUP BY project_id
    UNION ALL SELECT project_id, 'security_group', COUNT(*) FROM network_security_groups GROUP BY project_id
    UNION ALL SELECT project_id, 'security_group_rule', COUNT(*) FROM network_security_rules GROUP BY project_id;

-- The project of the subnet's network, which also sees the subnet.
ALTER TABLE network_subnets ADD COLUMN network_project_id TEXT;
UPDATE network_subnets SET network_project_id = (SELECT project_id FROM networks WHERE networks.id = network_id);
CREATE INDEX network_subnets_network_project ON network_subnets (network_project_id, id);

-- Pages are in the order of the id.
DROP INDEX networks_shared;
CREATE INDEX networks_shared ON networks (shared, id);
DROP INDEX networks_external;
CREATE INDEX networks_external ON networks (is_external, id);
CREATE INDEX network_subnet_pools_shared ON network_subnet_pools (shared, id);
DROP INDEX network_subnets_network;
CREATE INDEX network_subnets_network ON network_subnets (network_id, id);
DROP INDEX network_security_rules_group;
CREATE INDEX network_security_rules_group ON network_security_rules (security_group_id, id);

-- Clients look resources up by name.
CREATE INDEX networks_name ON networks (name, id);
CREATE INDEX network_subnets_name ON network_subnets (name, id);
CREATE INDEX network_ports_name ON network_ports (name, id);
CREATE INDEX network_routers_name ON network_routers (name, id);
DROP INDEX network_security_groups_name;
CREATE INDEX network_security_groups_name ON network_security_groups (project_id, name, id);

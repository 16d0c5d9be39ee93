-- additive
-- Whether the port takes its IPv4 address from the DHCP server of the LAN.
ALTER TABLE network_ports ADD COLUMN is_leased BIGINT NOT NULL DEFAULT 0;

-- Each row shares one network with one project.
CREATE TABLE network_rbac_policies (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    name TEXT NOT NULL,
    description TEXT NOT NULL,
    tags TEXT NOT NULL,
    revision_number BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    network_id TEXT NOT NULL,
    target_project TEXT NOT NULL);
CREATE INDEX network_rbac_policies_project ON network_rbac_policies (project_id, id);
CREATE INDEX network_rbac_policies_network ON network_rbac_policies (network_id);
CREATE INDEX network_rbac_policies_target ON network_rbac_policies (target_project, network_id);

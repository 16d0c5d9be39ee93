CREATE TABLE compute_servers (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    user_id TEXT NOT NULL,
    name TEXT NOT NULL,
    hostname TEXT NOT NULL,
    description TEXT,
    status TEXT NOT NULL,
    vm_state TEXT NOT NULL,
    task_state TEXT,
    power_state TEXT NOT NULL,
    host TEXT,
    zone TEXT,
    flavor_id TEXT NOT NULL,
    vcpus BIGINT NOT NULL,
    memory_mib BIGINT NOT NULL,
    image_id TEXT,
    root_image_id TEXT,
    rescue_image_id TEXT,
    key_name TEXT,
    group_id TEXT,
    reservation_id TEXT NOT NULL,
    launch_index BIGINT NOT NULL,
    config_drive BIGINT NOT NULL,
    locked BIGINT NOT NULL,
    details TEXT NOT NULL,
    deleted BIGINT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    launched_at BIGINT,
    terminated_at BIGINT
);
CREATE INDEX compute_servers_project ON compute_servers (project_id, deleted, created_at, id);
CREATE INDEX compute_servers_all ON compute_servers (deleted, created_at, id);
CREATE INDEX compute_servers_host ON compute_servers (host);
CREATE INDEX compute_servers_group ON compute_servers (group_id);
CREATE INDEX compute_servers_root_image ON compute_servers (root_image_id);
CREATE INDEX compute_servers_rescue_image ON compute_servers (rescue_image_id);

-- A server's history. Its pending rows are its queue of work, in the order of `number`.
CREATE TABLE compute_actions (
    id TEXT PRIMARY KEY,
    server_id TEXT NOT NULL REFERENCES compute_servers (id) ON DELETE CASCADE,
    number BIGINT NOT NULL,
    name TEXT NOT NULL,
    task_state TEXT,
    request_id TEXT NOT NULL,
    project_id TEXT NOT NULL,
    user_id TEXT NOT NULL,
    host TEXT,
    pending BIGINT NOT NULL,
    progress TEXT NOT NULL,
    job_id TEXT,
    failure TEXT,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL
);
CREATE UNIQUE INDEX compute_actions_server ON compute_actions (server_id, number);
CREATE INDEX compute_actions_jobs ON compute_actions (job_id);

CREATE TABLE compute_flavors (
    id TEXT PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    description TEXT,
    vcpus BIGINT NOT NULL,
    memory_mib BIGINT NOT NULL,
    root_gib BIGINT NOT NULL,
    ephemeral_gib BIGINT NOT NULL,
    swap_mib BIGINT NOT NULL,
    rxtx_factor TEXT NOT NULL,
    is_public BIGINT NOT NULL,
    projects TEXT NOT NULL,
    extra_specs TEXT NOT NULL
);
INSERT INTO compute_flavors VALUES
    ('1', 'm1.tiny', NULL, 1, 512, 1, 0, 0, '1.0', 1, '[]', '{}'),
    ('2', 'm1.small', NULL, 1, 2048, 20, 0, 0, '1.0', 1, '[]', '{}'),
    ('3', 'm1.medium', NULL, 2, 4096, 40, 0, 0, '1.0', 1, '[]', '{}'),
    ('4', 'm1.large', NULL, 4, 8192, 80, 0, 0, '1.0', 1, '[]', '{}'),
    ('5', 'm1.xlarge', NULL, 8, 16384, 160, 0, 0, '1.0', 1, '[]', '{}');

CREATE TABLE compute_keypairs (
    id TEXT PRIMARY KEY,
    number BIGINT NOT NULL UNIQUE,
    user_id TEXT NOT NULL,
    name TEXT NOT NULL,
    kind TEXT NOT NULL,
    public_key TEXT NOT NULL,
    fingerprint TEXT NOT NULL,
    created_at BIGINT NOT NULL,
    UNIQUE (user_id, name)
);

CREATE TABLE compute_server_groups (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    user_id TEXT NOT NULL,
    name TEXT NOT NULL,
    policy TEXT NOT NULL,
    max_per_host BIGINT,
    created_at BIGINT NOT NULL
);
CREATE INDEX compute_server_groups_project ON compute_server_groups (project_id, created_at);

CREATE TABLE compute_hosts (
    id TEXT PRIMARY KEY,
    number BIGINT NOT NULL UNIQUE,
    name TEXT NOT NULL UNIQUE,
    default_zone TEXT NOT NULL,
    inventory TEXT NOT NULL,
    capacity TEXT NOT NULL,
    used_vcpus BIGINT NOT NULL,
    used_memory_mib BIGINT NOT NULL,
    used_disk_gib BIGINT NOT NULL,
    servers BIGINT NOT NULL,
    started_at BIGINT NOT NULL
);

CREATE TABLE compute_services (
    id TEXT PRIMARY KEY,
    number BIGINT NOT NULL UNIQUE,
    host TEXT NOT NULL,
    role TEXT NOT NULL,
    disabled BIGINT NOT NULL,
    disabled_reason TEXT,
    forced_down BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    UNIQUE (host, role)
);

CREATE TABLE compute_aggregates (
    id TEXT PRIMARY KEY,
    number BIGINT NOT NULL UNIQUE,
    name TEXT NOT NULL UNIQUE,
    hosts TEXT NOT NULL,
    metadata TEXT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT
);

-- The last number given to a row of each table that has numbers, so that none is used twice.
CREATE TABLE compute_counters (name TEXT PRIMARY KEY, number BIGINT NOT NULL);

-- Compute's own reference to the chunks of an image that servers read. Written under the shared write lock.
CREATE TABLE compute_base_images (id TEXT PRIMARY KEY, manifest TEXT NOT NULL, used_at BIGINT NOT NULL);

-- `id` is a hash of the token.
CREATE TABLE compute_console_tokens (id TEXT PRIMARY KEY, server_id TEXT NOT NULL, expires_at BIGINT NOT NULL);
CREATE INDEX compute_console_tokens_server ON compute_console_tokens (server_id);

-- `id` is the project.
CREATE TABLE compute_authorities (id TEXT PRIMARY KEY, certificate TEXT NOT NULL, encrypted_key TEXT NOT NULL);

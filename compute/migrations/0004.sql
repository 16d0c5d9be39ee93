-- The second host of a server that is moving, or whose resize awaits confirmation.
ALTER TABLE compute_servers ADD COLUMN other_host TEXT;
CREATE INDEX compute_servers_other_host ON compute_servers (other_host);

-- The history that `os-migrations` shows. A migration in progress is described by its server's row.
CREATE TABLE compute_migrations (
    id TEXT PRIMARY KEY,
    number BIGINT NOT NULL UNIQUE,
    server_id TEXT NOT NULL REFERENCES compute_servers (id) ON DELETE CASCADE,
    kind TEXT NOT NULL,
    status TEXT NOT NULL,
    source TEXT NOT NULL,
    target TEXT NOT NULL,
    old_flavor_id TEXT NOT NULL,
    new_flavor_id TEXT NOT NULL,
    project_id TEXT NOT NULL,
    user_id TEXT NOT NULL,
    created_at BIGINT NOT NULL,
    updated_at BIGINT NOT NULL
);
CREATE INDEX compute_migrations_server ON compute_migrations (server_id, number);

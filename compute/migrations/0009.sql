-- additive
-- The volume snapshots that compute took for a server's snapshot. Each is deleted after its image.
CREATE TABLE compute_snapshot_parts (
    id TEXT PRIMARY KEY,
    image_id TEXT NOT NULL,
    volume_id TEXT NOT NULL,
    server_id TEXT NOT NULL,
    project_id TEXT NOT NULL,
    user_id TEXT NOT NULL
);

-- The volumes that would have been deleted with their server, but had such snapshots.
CREATE TABLE compute_deferred_volumes (
    id TEXT PRIMARY KEY,
    project_id TEXT NOT NULL,
    user_id TEXT NOT NULL,
    last_change TEXT
);

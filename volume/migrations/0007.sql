-- additive
-- The attributes of a snapshot's volume at that time, and the number of restores that are reading a backup.
ALTER TABLE volume_snapshots ADD COLUMN source TEXT NOT NULL DEFAULT '{}';
ALTER TABLE volume_backups ADD COLUMN restores BIGINT NOT NULL DEFAULT 0;

-- Counts and sizes for quotas and placement. src/store/totals.rs describes the rows and installs their triggers.
CREATE TABLE volume_totals (
    project_id TEXT NOT NULL,
    kind TEXT NOT NULL,
    item TEXT NOT NULL,
    things BIGINT NOT NULL,
    size BIGINT NOT NULL,
    PRIMARY KEY (project_id, kind, item));

-- The filters that clients send with most requests, in the default order of lists.
CREATE INDEX volumes_name ON volumes (project_id, name, created_at, id);
CREATE INDEX volumes_status ON volumes (project_id, status, created_at, id);
CREATE INDEX volume_snapshots_name ON volume_snapshots (project_id, name, created_at, id);
DROP INDEX volume_snapshots_volume;
CREATE INDEX volume_snapshots_volume ON volume_snapshots (volume_id, project_id, created_at, id);
CREATE INDEX volume_backups_name ON volume_backups (project_id, name, created_at, id);
DROP INDEX volume_backups_volume;
CREATE INDEX volume_backups_volume ON volume_backups (volume_id, project_id, created_at, id);
CREATE INDEX volume_attachments_project ON volume_attachments (project_id, created_at, id);
DROP INDEX volume_attachments_volume;
CREATE INDEX volume_attachments_volume ON volume_attachments (volume_id, project_id, created_at, id);
-- instance_id has no index: its length is unlimited, and PostgreSQL cannot index more than 2,704 bytes.

-- Lookups that would otherwise read every row of a pool or a table.
DROP INDEX volumes_host;
CREATE INDEX volumes_host ON volumes (host, exported);
CREATE INDEX volumes_source ON volumes (source_volid) WHERE source_volid IS NOT NULL;
CREATE INDEX volumes_group ON volumes (group_id) WHERE group_id IS NOT NULL;
CREATE INDEX volume_snapshots_group ON volume_snapshots (group_snapshot_id) WHERE group_snapshot_id IS NOT NULL;
CREATE INDEX volume_backups_sealed ON volume_backups (project_id, id) WHERE seal IS NOT NULL;

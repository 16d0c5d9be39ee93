-- Whether the compute service created an attachment. Only a service may then change or delete it.
ALTER TABLE volume_attachments ADD COLUMN by_compute BIGINT NOT NULL DEFAULT 0;

-- Lists are sorted by creation time and id, for one project or for all.
DROP INDEX volumes_project;
CREATE INDEX volumes_project ON volumes (project_id, created_at, id);
CREATE INDEX volumes_created ON volumes (created_at, id);
DROP INDEX volume_snapshots_project;
CREATE INDEX volume_snapshots_project ON volume_snapshots (project_id, created_at, id);
CREATE INDEX volume_snapshots_created ON volume_snapshots (created_at, id);
DROP INDEX volume_backups_project;
CREATE INDEX volume_backups_project ON volume_backups (project_id, created_at, id);
CREATE INDEX volume_backups_created ON volume_backups (created_at, id);

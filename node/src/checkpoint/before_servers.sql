-- The first part of relocate.rs, for SQLite. A volume that is being re-encrypted returns to its copy, which has the old key.
CREATE TEMP TABLE rekeyed AS
    SELECT backend || '/volume-' || id AS disk, manifest FROM (
        SELECT v.id, substr(host, instr(host, '#') + 1) AS backend, data FROM volumes v JOIN jobs ON jobs.id = v.job
        WHERE v.status = 'retyping' AND task = 'volume.rekey'
    ) JOIN volume_objects ON disk = backend || '/snapshot-before-' || (data ->> 'before');
UPDATE manifests SET until = 0 WHERE id IN (SELECT o.manifest FROM volume_objects o JOIN rekeyed USING (disk));
DELETE FROM volume_objects WHERE manifest IN (SELECT manifest FROM rekeyed);
REPLACE INTO volume_objects (disk, manifest) SELECT disk, manifest FROM rekeyed;

-- These failures leave the data intact, but would keep a server from attaching the volume again.
UPDATE volumes SET status = 'available' WHERE status IN ('error_extending', 'error_backing-up');

-- Jobs name hosts and files of the old site, so none continues.
DELETE FROM jobs;
DELETE FROM workers;
DELETE FROM answers;

-- Every volume and snapshot, with its manifest if its current backend is in the object store.
CREATE TEMP TABLE disks AS
    SELECT it.*, disk, manifest FROM (
        SELECT 'volume' AS kind, id, name, status, substr(host, instr(host, '#') + 1) AS backend FROM volumes
        UNION ALL SELECT 'snapshot', id, name, status, substr(host, instr(host, '#') + 1) FROM volume_snapshots
    ) it LEFT JOIN volume_objects ON disk = backend || '/' || kind || '-' || id;
CREATE INDEX temp.disks_id ON disks (id);

CREATE TEMP TABLE lost AS SELECT * FROM (
    SELECT kind, id, name, CASE
        WHEN status = 'error' THEN NULL
        WHEN status IN ('creating', 'downloading', 'managing', 'reverting', 'restoring-backup', 'deleting',
            'unmanaging') THEN 'its status was ' || status
        WHEN manifest IS NULL THEN 'its backend ' || backend || ' is outside the object store'
        WHEN manifest IN checkpoint_damaged THEN 'some of its data is missing'
    END AS reason FROM disks
    UNION ALL SELECT 'backup', id, name, CASE
        WHEN status IN ('creating', 'deleting') THEN 'its status was ' || status
        WHEN manifest IN checkpoint_damaged THEN 'some of its data is missing'
    END FROM volume_backups
    UNION ALL SELECT 'image', id, name, CASE
        WHEN status IN ('saving', 'uploading', 'importing') THEN 'its status was ' || status
        WHEN manifest IN checkpoint_damaged THEN 'some of its data is missing'
    END FROM images
) WHERE reason IS NOT NULL;
CREATE INDEX temp.lost_id ON lost (id);

-- The snapshot or backup of a server is an image that names those of its volumes. Its owner can write anything there.
INSERT INTO lost SELECT DISTINCT 'image', images.id, images.name, 'a snapshot or backup that it names is not covered'
    FROM images, json_tree(iif(json_valid(properties ->> 'block_device_mapping'), properties ->> 'block_device_mapping', '[]')) part
    WHERE status = 'active' AND part.atom IN (SELECT id FROM lost WHERE kind IN ('snapshot', 'backup'))
        AND images.id NOT IN (SELECT id FROM lost WHERE kind = 'image');

-- Volumes
DELETE FROM volume_services;
DELETE FROM volume_leftovers;
UPDATE manifests SET until = 0 WHERE id IN (SELECT carried FROM volumes
    UNION SELECT manifest FROM volume_objects WHERE disk NOT IN (SELECT disk FROM disks WHERE disk IS NOT NULL));
DELETE FROM volume_objects WHERE disk NOT IN (SELECT disk FROM disks WHERE disk IS NOT NULL);
UPDATE manifests SET mark = NULL WHERE id IN checkpoint_damaged;
UPDATE disks SET backend = (SELECT backend FROM site) WHERE manifest IS NULL AND backend IS NOT NULL;
UPDATE volumes SET
    host = (SELECT site.host || '@' || d.backend || '#' || d.backend FROM site, disks d WHERE d.id = volumes.id),
    status = CASE
        WHEN id IN (SELECT id FROM lost WHERE kind = 'volume') THEN 'error'
        WHEN status LIKE 'error%' OR status = 'awaiting-transfer' OR (status = 'maintenance' AND job IS NULL) THEN status
        ELSE 'available' END,
    migration_status = replace(migration_status, 'migrating', 'error'),
    exported = 0, target_password = NULL, carried = NULL, job = NULL;
UPDATE volume_snapshots SET
    host = (SELECT site.host || '@' || d.backend || '#' || d.backend FROM site, disks d WHERE d.id = volume_snapshots.id),
    status = CASE
        WHEN id IN (SELECT id FROM lost WHERE kind = 'snapshot') THEN 'error'
        WHEN status IN ('backing-up', 'restoring') THEN 'available'
        ELSE status END,
    job = NULL;
UPDATE volume_groups SET
    host = COALESCE((SELECT host FROM volumes WHERE group_id = volume_groups.id),
        (SELECT host || '@' || backend || '#' || backend FROM site)),
    status = iif(status IN ('creating', 'deleting') OR id IN (SELECT group_id FROM volumes WHERE status = 'error'),
        'error', replace(status, 'updating', 'available'));
UPDATE volume_group_snapshots SET status = 'error'
    WHERE status IN ('creating', 'deleting') OR id IN (SELECT group_snapshot_id FROM volume_snapshots WHERE status = 'error');
UPDATE volume_backups SET host = (SELECT host || '@' || backend FROM site), job = NULL, restores = 0,
    status = iif(status = 'restoring', 'available', status);
UPDATE volume_backups SET status = 'error', fail_reason = 'Not restored from the checkpoint: ' || reason || '.'
    FROM lost WHERE kind = 'backup' AND lost.id = volume_backups.id;
UPDATE volume_backup_records SET due = (SELECT now FROM site), tries = 0;

-- Images. The service returns one whose upload has expired to `queued`.
UPDATE images SET busy_until = 1 WHERE status IN ('saving', 'uploading', 'importing');
UPDATE images SET status = 'deactivated' WHERE status = 'active' AND id IN (SELECT id FROM lost WHERE kind = 'image');
UPDATE images SET properties = json_set(properties, '$.os_glance_importing_to_stores', '')
    WHERE properties ->> 'os_glance_importing_to_stores' <> '';
UPDATE image_tasks SET status = 'failure', message = 'The cloud was restored from a checkpoint.',
    expires_at = (SELECT now + 48 * 3600 * 1000000 FROM site) WHERE status IN ('pending', 'processing');
UPDATE manifests SET until = 0 WHERE id IN checkpoint_damaged AND id IN (SELECT manifest FROM image_cache);
DELETE FROM image_cache WHERE manifest IS NULL OR manifest IN checkpoint_damaged;

-- Networks. Each driver rebuilds its state from the other tables.
DELETE FROM network_leases;
DELETE FROM network_agents;
DELETE FROM network_bridge_hosts;
DELETE FROM network_switch_entries;
UPDATE network_ports SET host_id = '', migrating_to = NULL, status = 'DOWN' WHERE host_id <> '';

-- The newest backup of each local root disk. Only the server's own project can have made it.
CREATE TEMP TABLE root_backups AS
    SELECT s.id AS server, i.id || '_' || lower(hex(randomblob(8))) AS base, i.manifest,
        lower(hex(randomblob(16))) AS copy, MAX(i.created_at) AS created_at
    FROM images i JOIN compute_servers s ON s.id = i.properties ->> 'instance_uuid' AND s.project_id = i.owner
    WHERE s.root_image_id IS NOT NULL AND i.status = 'active' AND i.disk_format = 'raw' AND i.size > 0
        AND i.manifest IS NOT NULL AND (i.properties ->> 'backup_state' = 'complete' OR i.properties ->> 'image_type' = 'backup')
    GROUP BY s.id;

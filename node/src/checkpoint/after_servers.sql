-- The last part of relocate.rs, for SQLite. A server's base image has a manifest of its own, which outlives the image.
DELETE FROM root_backups WHERE NOT EXISTS (SELECT 1 FROM compute_servers WHERE root_image_id = base);
INSERT INTO manifests (id, size, chunk_size, store)
    SELECT copy, size, chunk_size, store FROM root_backups JOIN manifests ON id = manifest;
INSERT INTO manifest_chunks (manifest, position, chunk)
    SELECT copy, position, chunk FROM root_backups JOIN manifest_chunks USING (manifest);
INSERT INTO compute_base_images (id, manifest, used_at) SELECT base, copy, now FROM root_backups, site;

-- A server's volumes stay reserved until it has a host. Every other client has to attach again.
DELETE FROM volume_attachments WHERE volume_id IN (SELECT id FROM volumes WHERE status = 'error') OR NOT EXISTS (
    SELECT 1 FROM compute_servers s, json_each(s.details, '$.volumes') mapping
    WHERE s.id = instance_id AND mapping.value ->> 'attachment' = volume_attachments.id);
UPDATE volume_attachments SET status = 'reserved', host = NULL, connector = NULL, connection = NULL;
UPDATE volumes SET status = 'reserved' WHERE status = 'available' AND id IN (SELECT volume_id FROM volume_attachments);

DROP TABLE checkpoint_journal;
DROP TABLE checkpoint_damaged;
DROP TABLE IF EXISTS checkpoint_stale;

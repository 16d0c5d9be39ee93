-- additive
-- Releases up to 0.3.0 ignored this key on volumes. Following it now could expire the backups of another schedule.
UPDATE volumes SET metadata = REPLACE(metadata, '"kodiak:backup_schedule":', '"ignored:backup_schedule":')
WHERE metadata LIKE '%"kodiak:backup_schedule":%'
  AND id IN (SELECT volume_id FROM volume_backups WHERE metadata LIKE '%"scheduled"%');

-- A host's next heartbeat fills the new columns.
ALTER TABLE compute_hosts DROP COLUMN capacity;
ALTER TABLE compute_hosts ADD COLUMN capacity_vcpus BIGINT NOT NULL DEFAULT 0;
ALTER TABLE compute_hosts ADD COLUMN capacity_memory_mib BIGINT NOT NULL DEFAULT 0;
ALTER TABLE compute_hosts ADD COLUMN capacity_disk_gib BIGINT NOT NULL DEFAULT 0;
ALTER TABLE compute_hosts ADD COLUMN connected BIGINT NOT NULL DEFAULT 1;
ALTER TABLE compute_hosts ADD COLUMN address TEXT;
CREATE INDEX compute_hosts_free_memory ON compute_hosts ((capacity_memory_mib - used_memory_mib), number);

-- The control node that runs the service. NULL for a joined host.
ALTER TABLE compute_services ADD COLUMN node TEXT;

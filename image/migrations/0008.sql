-- additive
-- Bytes of the raw copy that compute has made for local root disks. They count towards the owner's quota.
ALTER TABLE images ADD COLUMN raw_size BIGINT NOT NULL DEFAULT 0;

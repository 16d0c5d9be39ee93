-- additive
-- The last heartbeat that a release after 0.3.0 wrote. A flag would outlast a downgrade.
ALTER TABLE compute_services ADD COLUMN upgraded_heartbeat BIGINT NOT NULL DEFAULT 0;

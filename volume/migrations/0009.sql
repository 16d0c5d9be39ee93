-- additive
-- Equal to updated_at while a restore or revert has done the volume no damage. See store/undamaged.rs.
ALTER TABLE volumes ADD COLUMN undamaged_at BIGINT;

-- additive
-- The backup schedules that fitted a project's quota at the last check, as JSON. See store/reservations.rs.
CREATE TABLE volume_backup_reservations (
    project_id TEXT PRIMARY KEY,
    schedules TEXT NOT NULL);

-- additive
-- Data that a job has found without an owner, and has not deleted yet. See src/brake.rs.
CREATE TABLE orphans (
    -- Describes the job's data to the operator.
    job TEXT NOT NULL,
    name TEXT NOT NULL,
    marked_at BIGINT NOT NULL,
    marked_by TEXT NOT NULL,
    -- Why the last check has kept the data, and when that check is repeated.
    held TEXT,
    next_check BIGINT NOT NULL DEFAULT 0,
    confirmed BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (job, name)
);

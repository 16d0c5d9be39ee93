-- The client's request that a job is done for.
ALTER TABLE jobs ADD COLUMN request TEXT;

-- Which store has it: '' is the cloud's own, others are called by their names in the configuration.
ALTER TABLE manifests ADD COLUMN store TEXT NOT NULL DEFAULT '';
ALTER TABLE chunks ADD COLUMN store TEXT NOT NULL DEFAULT '';

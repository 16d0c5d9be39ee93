-- Bytes that services keep in the object store, cut into chunks that are there once, whoever names them.
-- The names of this database's objects begin with it: one that was lost, and may be restored, keeps its own.
CREATE TABLE chunk_space (
    name TEXT NOT NULL PRIMARY KEY
);
CREATE TABLE chunks (
    -- In its object's name, with the digest. Never used again.
    id BIGINT NOT NULL PRIMARY KEY,
    digest TEXT NOT NULL,
    size BIGINT NOT NULL,
    -- Whether its object is on stable storage.
    stored BIGINT NOT NULL,
    -- Since when nothing names it. Nothing ever will again.
    freed BIGINT
);
CREATE INDEX chunks_digest ON chunks (digest);
CREATE INDEX chunks_freed ON chunks (freed);
CREATE TABLE manifests (
    id TEXT NOT NULL PRIMARY KEY,
    size BIGINT NOT NULL,
    chunk_size BIGINT NOT NULL,
    -- While it is written: when its writer counts as dead. 0 once it is let go, and null while it is kept.
    until BIGINT
);
CREATE INDEX manifests_until ON manifests (until);
-- A position without a row holds zeros.
CREATE TABLE manifest_chunks (
    manifest TEXT NOT NULL,
    position BIGINT NOT NULL,
    chunk BIGINT NOT NULL,
    PRIMARY KEY (manifest, position)
);
CREATE INDEX manifest_chunks_chunk ON manifest_chunks (chunk);

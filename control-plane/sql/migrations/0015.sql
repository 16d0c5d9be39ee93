-- additive
-- What a change has replaced, until the database's replica has that change.
-- A fold replaces chunks of a manifest.
CREATE TABLE replaced_chunks (
    chunk BIGINT NOT NULL,
    manifest TEXT NOT NULL,
    change BIGINT NOT NULL
);
CREATE INDEX replaced_chunks_chunk ON replaced_chunks (chunk);
CREATE INDEX replaced_chunks_change ON replaced_chunks (change);
-- A revert or a restore replaces a volume's whole manifest.
CREATE TABLE replaced_manifests (
    manifest TEXT NOT NULL,
    successor TEXT NOT NULL,
    change BIGINT NOT NULL
);

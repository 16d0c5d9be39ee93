-- additive
-- The manifest that supplies the positions without a row. Its first use revokes the mark above.
ALTER TABLE manifests ADD COLUMN parent TEXT;
CREATE INDEX manifests_parent ON manifests (parent) WHERE parent IS NOT NULL;
-- Journal rings in the object store. One that manifests.editor no longer names is garbage.
CREATE TABLE journal_rings (
    id TEXT NOT NULL PRIMARY KEY,
    manifest TEXT NOT NULL
);

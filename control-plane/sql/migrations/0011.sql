-- Who has opened it for changes last. Nobody else changes it any more.
ALTER TABLE manifests ADD COLUMN editor TEXT;

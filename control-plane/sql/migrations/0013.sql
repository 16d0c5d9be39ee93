-- What something was made of, in the words of whoever made it: the same mark says that the bytes are the same.
ALTER TABLE manifests ADD COLUMN mark TEXT;
CREATE INDEX manifests_mark ON manifests (mark) WHERE mark IS NOT NULL;

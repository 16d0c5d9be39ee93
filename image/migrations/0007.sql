-- additive
-- A page is read from one range of these indexes for each source: the project's images, public ones and shared ones.
CREATE INDEX images_owner_created ON images (owner, os_hidden, created_at, id);
CREATE INDEX images_owner_status ON images (owner, status, os_hidden, created_at, id);
CREATE INDEX images_owner_visibility ON images (owner, visibility, os_hidden, created_at, id);
CREATE INDEX images_owner_name ON images (owner, os_hidden, (COALESCE(name, '')));
CREATE INDEX images_visibility ON images (visibility, os_hidden, created_at, id);
CREATE INDEX images_name ON images (name, os_hidden, created_at, id);
-- These two are partial, so that only the list of all projects uses them: see `store::hidden`.
DROP INDEX images_created;
CREATE INDEX images_created ON images (created_at, id) WHERE os_hidden = 0;
CREATE INDEX images_hidden ON images (created_at, id) WHERE os_hidden = 1;
DROP INDEX images_owner;
CREATE INDEX image_tasks_created ON image_tasks (created_at, id);
-- Earlier releases recorded no virtual size for raw images.
UPDATE images SET virtual_size = size WHERE disk_format = 'raw' AND container_format = 'bare';

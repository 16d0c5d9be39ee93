//! Finds the volume, snapshot, backup or image that each manifest belongs to.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::Result;
use kodiak_dashboard::status::ChunkOwner;
use kodiak_service::db::{Database, Row, rows};
use kodiak_service::values;
use serde_json::{Map, Value};

/// An index into [`Owners::list`].
type Position = usize;

#[derive(Default)]
pub(super) struct Owners {
    list: Vec<ChunkOwner>,
    by_manifest: HashMap<String, Position>,
    /// Manifests from which disks read without references of their own.
    parents: HashSet<String>,
    /// Manifests that are being written or have been released. They keep no data for long.
    passing: HashSet<String>,
}

/// A cloud without a service lacks its tables.
async fn select(database: &Database, table: &str, sql: &'static str) -> Result<Vec<Row>> {
    if !database.has_table(table).await? {
        return Ok(Vec::new());
    }
    Ok(rows(&mut *database.read().await?, sql, values![]).await?)
}

impl Owners {
    pub async fn read(database: &Database) -> Result<Owners> {
        let mut owners = Owners::default();
        owners.read_disks(database).await?;
        owners.read_images(database).await?;

        let sql = "SELECT id, name, project_id, manifest FROM volume_backups WHERE manifest IS NOT NULL";
        for backup in select(database, "volume_backups", sql).await? {
            let position = owners.add("backup", &backup)?;
            owners.by_manifest.insert(backup.get("manifest")?, position);
        }

        owners.read_bases(database).await?;
        for manifest in
            select(database, "manifests", "SELECT id FROM manifests WHERE until IS NOT NULL").await?
        {
            owners.passing.insert(manifest.get("id")?);
        }

        let mut projects: HashMap<String, String> = HashMap::new();
        for project in select(database, "projects", "SELECT id, name FROM projects").await? {
            projects.insert(project.get("id")?, project.get("name")?);
        }
        for owner in &mut owners.list {
            owner.project = owner.project_id.as_ref().and_then(|id| projects.get(id)).cloned();
        }
        Ok(owners)
    }

    fn add(&mut self, kind: &str, row: &Row) -> Result<Position> {
        let mut owner = ChunkOwner::default();
        owner.kind = kind.to_owned();
        owner.id = row.get("id")?;
        owner.name = row.get::<Option<String>>("name")?.filter(|name| !name.is_empty());
        owner.project_id = row.get("project_id")?;
        self.list.push(owner);
        Ok(self.list.len() - 1)
    }

    async fn read_disks(&mut self, database: &Database) -> Result<()> {
        let mut by_name = HashMap::new();
        for (kind, table, sql) in [
            ("volume", "volumes", "SELECT id, name, project_id FROM volumes"),
            ("snapshot", "volume_snapshots", "SELECT id, name, project_id FROM volume_snapshots"),
        ] {
            for disk in select(database, table, sql).await? {
                by_name.insert(format!("{kind}-{}", disk.get::<String>("id")?), self.add(kind, &disk)?);
            }
        }

        // A disk is BACKEND/NAME. A spare copy of a snapshot's manifest is named after that, and goes with it.
        let mut spares = Vec::new();
        for object in select(database, "volume_objects", "SELECT disk, manifest FROM volume_objects").await? {
            let disk: String = object.get("disk")?;
            let manifest: String = object.get("manifest")?;
            if let Some(original) = disk.strip_prefix("spare:") {
                spares.push((manifest, original.to_owned()));
            } else if let Some(position) = disk.rsplit('/').next().and_then(|name| by_name.get(name)) {
                self.by_manifest.insert(manifest, *position);
            }
        }
        for (spare, original) in spares {
            if let Some(position) = self.by_manifest.get(&original).copied() {
                self.by_manifest.insert(spare, position);
            }
        }
        Ok(())
    }

    async fn read_images(&mut self, database: &Database) -> Result<()> {
        let sql = "SELECT i.id, name, owner AS project_id, i.manifest, partial, copies, c.manifest AS cached
                   FROM images i LEFT JOIN image_cache c ON c.image_id = i.id";
        for image in select(database, "image_cache", sql).await? {
            let position = self.add("image", &image)?;
            let copies: Map<String, Value> = image.get("copies")?;
            let copies = copies.values().map(|manifest| manifest.as_str().map(str::to_owned));
            let own = [image.get("manifest")?, image.get("partial")?, image.get("cached")?];
            self.by_manifest.extend(copies.chain(own).flatten().map(|manifest| (manifest, position)));
        }
        Ok(())
    }

    /// Copies of images that outlive them, for as long as disks need them.
    async fn read_bases(&mut self, database: &Database) -> Result<()> {
        let sql = "SELECT DISTINCT parent FROM manifests WHERE parent IS NOT NULL";
        for child in select(database, "manifests", sql).await? {
            self.parents.insert(child.get("parent")?);
        }

        let mut bases = BTreeSet::from_iter(self.parents.iter().cloned());
        for base in
            select(database, "compute_base_images", "SELECT manifest FROM compute_base_images").await?
        {
            bases.insert(base.get("manifest")?);
        }
        bases.retain(|manifest| !self.by_manifest.contains_key(manifest));

        for manifest in bases {
            let mut owner = ChunkOwner::default();
            owner.kind = "base".to_owned();
            owner.id.clone_from(&manifest);
            self.by_manifest.insert(manifest, self.list.len());
            self.list.push(owner);
        }
        Ok(())
    }

    /// Adds `bytes`, which exactly these manifests refer to, to their owners. Returns whether there is any.
    pub fn charge<'a>(&mut self, manifests: impl Iterator<Item = &'a str>, bytes: u64) -> bool {
        let mut positions = BTreeSet::new();
        let mut has_other_users = false;
        for manifest in manifests {
            let position = self.by_manifest.get(manifest);
            positions.extend(position.copied());
            has_other_users |=
                self.parents.contains(manifest) || position.is_none() && !self.passing.contains(manifest);
        }

        let unshared = if has_other_users || positions.len() > 1 { 0 } else { bytes };
        for position in &positions {
            self.list[*position].bytes += bytes;
            self.list[*position].unshared_bytes += unshared;
        }
        !positions.is_empty()
    }

    pub fn into_list(self) -> Vec<ChunkOwner> {
        self.list
    }
}

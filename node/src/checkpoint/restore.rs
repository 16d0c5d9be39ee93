//! Restores a checkpoint into a store without a control plane, on a stopped node.
//!
//! The chunks come first, then the database in one step, and the configuration last. The database has the table
//! `checkpoint_restored`, which names the store. A repeated run or another member finds it, and only writes its configuration.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_auth::Secret;
use kodiak_proxy::store::{Store, StoreError};
use kodiak_service::chunks::{Chunks, ListedChunk, find_space};
use kodiak_service::db::transfer::{Nul, Source, Target};
use kodiak_service::db::{Database, DatabaseSettings, execute, row, rows};
use kodiak_service::elsewhere::Elsewhere;
use kodiak_service::objects::Objects;
use kodiak_service::values;
use kodiak_storage_api::ListQuery;

use super::configure::{Origin, add_backend};
use super::index::Index;
use super::relocate::relocate;
use super::remote::{Head, Series, fingerprint};
use super::snapshot::{Scratch, Snapshot, at_once};
use crate::config::data;
use crate::config::data::OPENRC;
use crate::config::settings::Settings;
use crate::control_plane::{binding, control, identity, migration};
use crate::object_plane::open;
use crate::output::{complain, say};
use crate::progress::Progress;
use crate::text::printable;
use crate::{first_start, operator};

/// Exists while a restore is incomplete, and keeps the node from starting.
pub const MARKER: &str = "checkpoint.restoring";

pub fn check_complete(folder: &Path) -> Result<()> {
    let marker = folder.join(MARKER);
    ensure!(
        !marker.exists(),
        "`kodiak checkpoint restore` has not completed. Run it again, or delete {} to give up",
        marker.display()
    );
    Ok(())
}

/// The row of `checkpoint_restored`.
pub struct Restored {
    pub checkpoint: String,
    node: String,
}

/// Checks that a store and its future database are unused, unless this store has restored that database.
pub fn check_target(folder: &Path, url: Option<Secret>, origin: &Origin) -> Result<Option<Restored>> {
    let config = folder.join(data::CONFIG);
    let site = config.exists().then(|| Settings::load(&config)).transpose()?;
    let (mut file, mut store) = (folder.join(DatabaseSettings::default().file), String::new());
    match &site {
        None => first_start::check_unused(folder)?,
        Some(site) => {
            ensure!(
                !site.has_services() || folder.join(MARKER).exists(),
                "{} already has a control plane. Use a new directory, or a cluster that was created without --database",
                folder.display()
            );
            ensure!(
                site.cluster.folder.is_none() || url.is_some(),
                "a cluster needs PostgreSQL: pass --database"
            );
            ensure!(!site.roles.is_storage_only(), "a node with only the storage role needs no restore");
            (file, store) = (site.database.file.clone(), store_id(site)?);
            ensure!(
                store != origin.remote.store,
                "{} has the placement key of the kit's store. Use a new directory",
                folder.display()
            );
        }
    }
    if url.is_none() && !file.exists() {
        return Ok(None);
    }
    operator::runtime()?.block_on(async {
        let settings = DatabaseSettings { file, url, ..Default::default() };
        let database = Database::open_unmigrated(&settings).await.context("cannot open the database")?;
        let found = find_restore(&database, &store, origin).await;
        database.close().await;
        found
    })
}

fn store_id(settings: &Settings) -> Result<String> {
    Ok(fingerprint(&std::fs::read(&settings.cluster.placement_key)?))
}

async fn find_restore(database: &Database, store: &str, origin: &Origin) -> Result<Option<Restored>> {
    const IN_USE: &str = "the database already holds a cloud: use an empty one";
    if find_space(database).await?.is_none() || database.is_inactive_copy().await? {
        return Ok(None);
    }
    ensure!(database.has_table("checkpoint_restored").await?, IN_USE);
    let sql = "SELECT * FROM checkpoint_restored WHERE store = $1";
    let found = row(&mut *database.read().await?, sql, values![store]).await?.context(IN_USE)?;
    ensure!(
        found.get::<String>("identity_key")? == origin.remote.key,
        "the database was restored with the kit of another cloud"
    );
    Ok(Some(Restored { checkpoint: found.get("checkpoint")?, node: found.get("node")? }))
}

/// Refuses a store that has had a control plane, or whose users have buckets.
pub fn check_empty(folder: &Path) -> Result<()> {
    let site = Settings::load(&folder.join(data::CONFIG))?;
    let is_used = open::offline(&site, async |store| {
        let mut is_used = binding::is_recorded(store.clone()).await?;
        for user in &site.users {
            let query = ListQuery { limit: 1, ..ListQuery::default() };
            is_used |= match store.list_containers(&format!("AUTH_{}", user.account), query).await {
                Err(StoreError::NoAccount) => false,
                page => !page?.entries.is_empty(),
            };
        }
        Ok(is_used)
    });
    let is_used = is_used.context("cannot read the store. In a cluster, the other nodes must be running")?;
    ensure!(!is_used, "the store in {} is not empty. Use a new one", folder.display());
    Ok(())
}

/// A restore on one node, whose data folder the caller has locked.
pub struct Restore<'a> {
    pub origin: &'a Origin,
    pub folder: &'a Path,
    /// The future configuration, with relative paths.
    pub settings: Settings,
    pub accept_loss: bool,
}

impl Restore<'_> {
    fn resolved(&self) -> Result<Settings> {
        self.origin.write_files(self.folder, &self.settings)?;
        self.settings.clone().resolve(self.folder)
    }

    /// Fails if an external store cannot be read. With `accept_loss`, that store is left out of the configuration.
    pub fn check_external_stores(&mut self) -> Result<()> {
        for (name, store) in self.resolved()?.chunks.stores {
            let probe = async { Elsewhere::open(&store)?.list("control-plane", "", 1).await };
            match operator::runtime()?.block_on(probe) {
                Ok(_) => {}
                Err(_) if self.accept_loss => drop(self.settings.chunks.stores.remove(&name)),
                Err(error) => bail!(
                    "cannot read [chunks.store.{name}]: {}. Correct it with --settings, or add --accept-loss",
                    crate::output::with_causes(&error.into())
                ),
            }
        }
        Ok(())
    }

    /// Restores the chunks and the database.
    pub fn load(&self, series: &Series, head: &Head) -> Result<Restored> {
        let settings = self.resolved()?;
        let scratch = Scratch::new(settings.database.file.with_file_name("checkpoint.tmp"))?;
        let restored = Restored { checkpoint: head.run.to_string(), node: settings.cluster.node.clone() };
        open::offline(&settings, async |store| {
            for (kind, pieces) in [("database", head.database_pieces), ("index", head.index_pieces)] {
                let is_whole = series.get_file(head.run, kind, pieces, &scratch.0.join(kind)).await?;
                ensure!(
                    is_whole,
                    "the {kind} of checkpoint {} is damaged. Choose another with --checkpoint",
                    head.run
                );
            }
            let snapshot = Snapshot::open(&scratch.0.join("database")).await?;
            let index = Index::open(&scratch.0.join("index"), head.run).await?;
            self.check_services(&snapshot).await?;
            self.fill(&settings, &store, (&snapshot, &index), (series, head)).await?;
            self.adapt(&settings, &snapshot, head).await?;
            if let Some(openrc) = &head.openrc {
                data::write_secret(&self.folder.join(OPENRC), openrc.as_bytes())?;
            }
            install(&snapshot.0.close().await?, &settings.database).await
        })?;
        Ok(restored)
    }

    async fn check_services(&self, snapshot: &Snapshot) -> Result<()> {
        let sql = "SELECT 'image' AS name FROM images UNION SELECT 'volume' FROM volumes
                   UNION SELECT 'network' FROM networks UNION SELECT 'compute' FROM compute_servers";
        for row in snapshot.0.query(sql, values![]).await? {
            let name: String = row.get("name")?;
            if crate::control_plane::descriptor::enabled(&self.settings)
                .all(|(service, _)| service.name != name)
            {
                complain(format_args!(
                    "Warning: the kit has no [{name}]. Run `kodiak enable {name}` after the restore."
                ));
            }
        }
        Ok(())
    }

    async fn fill(
        &self,
        settings: &Settings,
        store: &Arc<Store>,
        (snapshot, index): (&Snapshot, &Index),
        (series, head): (&Series, &Head),
    ) -> Result<()> {
        let chunks = control::open_chunks(settings, store, snapshot.0.db.clone()).await?;
        // The old cloud's policies mean nothing in this store.
        chunks
            .redirect_policies(crate::control_plane::volume::backend_policies(settings)?.into_values().min())
            .await?;
        let (total, mut cursor, mut done) = (head.bytes >> 20, -1, 0);
        let progress = Progress::new("Restoring MiB", total);
        while let Some(page) = snapshot.page(&mut cursor).await? {
            let names = index.locate(&page).await?;
            let restore = async |chunk: &ListedChunk| {
                // A chunk without an object was already lost when the checkpoint was written.
                let Some(name) = names.get(&chunk.id()) else { return Ok(chunk.max_size()) };
                if chunks.export(chunk).await?.is_some() {
                    // An interrupted restore has stored it.
                    progress.restart_estimate();
                } else if !fetch(series, name, &chunks, chunk).await? {
                    ensure!(
                        self.accept_loss,
                        "{}{name} is missing or damaged. It is part of {}. \
                         Choose another --checkpoint, or add --accept-loss to restore the rest",
                        series.folder,
                        snapshot.users_of(chunk.id()).await?
                    );
                    snapshot.mark_missing(chunk.id()).await?;
                }
                Ok(chunk.max_size())
            };
            let mut sizes = stream::iter(&page).map(&restore).buffer_unordered(at_once(&page));
            while let Some(size) = sizes.try_next().await? {
                done += size;
                progress.set(done >> 20, total);
            }
        }
        progress.finish();
        // The old cloud may have deleted some of them since the checkpoint.
        let external = "SELECT id FROM manifests WHERE store <> '' AND store NOT LIKE 'policy:%'";
        for row in snapshot.0.query(external, values![]).await? {
            let id: String = row.get("id")?;
            match chunks.is_whole(&id).await {
                Ok(true) => {}
                Err(error) if !self.accept_loss => {
                    bail!("cannot check an external store: {error} See --settings and --accept-loss")
                }
                _ => drop(
                    snapshot
                        .0
                        .query("INSERT OR IGNORE INTO checkpoint_damaged VALUES ($1)", values![id])
                        .await?,
                ),
            }
        }
        snapshot.replay_journals(&chunks).await
    }

    async fn adapt(&self, settings: &Settings, snapshot: &Snapshot, head: &Head) -> Result<()> {
        let (node, mut db) = (&settings.cluster.node, snapshot.0.db.write().await?);
        let backend = settings.volume.iter().flat_map(|volume| volume.backends.keys()).next();
        let uncovered = relocate(&mut db, node, backend.map_or("store", String::as_str)).await?;
        for line in uncovered.named.iter().filter(|line| !head.uncovered.named.contains(line)) {
            say!("Also not restored: {}", printable(line));
        }
        execute(
            &mut db,
            "CREATE TABLE checkpoint_restored (store TEXT, identity_key TEXT, node TEXT, checkpoint TEXT)",
            values![],
        )
        .await?;
        let values = values![store_id(settings)?, self.origin.remote.key, node, head.run.to_string()];
        execute(&mut db, "INSERT INTO checkpoint_restored VALUES ($1, $2, $3, $4)", values).await?;
        db.commit().await?;
        // Tokens that were revoked after the checkpoint would be valid again.
        Ok(identity::open(settings, snapshot.0.db.clone()).await?.end_all_tokens().await?)
    }

    /// Makes the node use the restored database.
    pub fn finish(mut self, restored: &Restored) -> Result<()> {
        let resolved = self.resolved()?;
        operator::runtime()?.block_on(async {
            let database = Database::open_unmigrated(&resolved.database).await?;
            for pool in rows(
                &mut *database.read().await?,
                "SELECT DISTINCT host FROM volumes WHERE host IS NOT NULL",
                values![],
            )
            .await?
            {
                add_backend(
                    &mut self.settings,
                    pool.get::<String>("host")?.rsplit('#').next().unwrap_or_default().into(),
                );
            }
            let id = find_space(&database).await?.context("the restored database has no ID")?;
            database.close().await;
            binding::NodeRecord { id, adopt: false }.write(&resolved)
        })?;
        // Only one node can run the built-in OVN then.
        if restored.node != self.settings.cluster.node && !self.settings.cluster.ovn_failover {
            (self.settings.compute, self.settings.network, self.settings.host) =
                (None, None, Default::default());
        }
        let openrc = self.folder.join(OPENRC);
        if let Some(content) = self.origin.kit.files.get(Path::new(OPENRC)).filter(|_| !openrc.exists()) {
            data::write_secret(&openrc, content)?;
        }
        data::write_settings(self.folder, &self.settings)?;
        Ok(std::fs::remove_file(self.folder.join(MARKER))?)
    }
}

/// Returns false if the remote's object is missing or damaged.
async fn fetch(series: &Series, name: &str, chunks: &Chunks, chunk: &ListedChunk) -> Result<bool> {
    let Some(bytes) = series.get(name, chunk.max_size()).await? else { return Ok(false) };
    chunks.import(chunk, bytes).await.context("cannot store a chunk")
}

async fn install(file: &Path, database: &DatabaseSettings) -> Result<()> {
    let Some(url) = &database.url else {
        std::fs::File::open(file)?.sync_all()?;
        return migration::rename(file, &database.file);
    };
    let mut source = Source::open(file).await?;
    let loaded = Target::connect(url).await?.load(&mut source, Nul::Replace, &drop).await?;
    let is_active = loaded.verify_and_commit(&drop).await?.activate(&source).await?;
    ensure!(is_active, "the copy disappeared from the PostgreSQL database: run this command again");
    Ok(source.close().await?)
}

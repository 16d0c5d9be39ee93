//! When the database is copied: at each start, at an interval, and before chunks that the newest copy uses are deleted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use kodiak_proxy::store::Store;
use kodiak_service::Error;
use kodiak_service::chunks::{BackupRequest, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use tokio::fs::{File, read_to_string, remove_file};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::{Backups, beside, vault};
use crate::change_log::{ChangeLog, Position};
use crate::config::managed;
use crate::config::roles::Role;
use crate::config::settings::Settings;

/// The longest pause after chunks were deleted without a new copy.
const RETRY: Duration = Duration::from_secs(120);

/// Whether this node copies its database.
pub fn is_enabled(settings: &Settings) -> bool {
    let Settings { database, cluster, identity, roles, .. } = settings;
    database.copy_every > 0
        && (managed::is_used(settings) || database.url.is_none() && cluster.folder.is_none())
        && identity.is_some()
        && roles.has(Role::Api)
}

/// What is copied, and with what.
pub struct State {
    /// The cloud's own store.
    pub store: Arc<Store>,
    /// The state.
    pub database: Database,
    /// Its chunks, and the external stores.
    pub chunks: Chunks,
    /// Where the administrator's password is, in the data folder of `kodiak up`.
    pub openrc: Option<PathBuf>,
    /// The configuration.
    pub settings: Settings,
    /// Continues the copies in the cloud's own store.
    pub changes: Option<Arc<ChangeLog>>,
}

impl State {
    /// Makes copies until `stop` changes, the first ones at once. No store waits for another one.
    pub async fn keep_copies(
        self,
        mut requests: Option<mpsc::Receiver<BackupRequest>>,
        mut stop: watch::Receiver<bool>,
    ) {
        let settings = &self.settings;
        if managed::is_used(settings) && is_enabled(settings) {
            tokio::select! {
                _ = stop.changed() => {}
                () = self.keep_managed_backups(requests) => {}
            }
            return;
        }
        if settings.database.copy_every == 0 || settings.database.url.is_some() {
            return;
        }
        if settings.cluster.folder.is_some() {
            // It could not be read while this machine is down.
            tracing::warn!(
                "the identity database is local to this node and is not backed up: set database.url"
            );
            return;
        }
        let turn = Mutex::new(());
        let elsewhere = settings.chunks.stores.keys().map(|name| Some(name.as_str()));
        // The cloud's own store is first, and takes the requests.
        let stores = std::iter::once(None).chain(elsewhere);
        let work = join_all(stores.map(|name| self.keep_copies_in(name, &turn, requests.take())));
        tokio::select! {
            _ = stop.changed() => {}
            _ = work => {}
        }
    }

    async fn keep_copies_in(
        &self,
        name: Option<&str>,
        turn: &Mutex<()>,
        mut requests: Option<mpsc::Receiver<BackupRequest>>,
    ) {
        let mut turns = tokio::time::interval(Duration::from_secs(self.settings.database.copy_every));
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A requested copy lasts until the next copy, so that it does not shorten the history.
        let mut interim = None;
        loop {
            let request = tokio::select! {
                _ = turns.tick() => None,
                Some(request) = async { requests.as_mut()?.recv().await } => Some(request),
            };
            let mut position = None;
            let copied = self.copy_to(name, turn, interim.as_deref(), &mut position).await;
            match &copied {
                Ok(_) if request.is_none() => interim = None,
                Ok(time) => interim = time.clone().or(interim),
                Err(error) => tracing::warn!(
                    store = name,
                    error = format!("{error:#}"),
                    "failed to back up the control plane database"
                ),
            }
            let is_full =
                copied.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Error::Full(_))));
            if is_full && request.is_some() {
                turns.reset_after(RETRY.min(turns.period()));
            }
            if let Some(request) = request.filter(|_| copied.is_ok() || is_full) {
                let _ = request.send(copied.is_ok());
            }
            if let Some((changes, position)) = self.changes.as_ref().zip(position) {
                changes.prune(&position).await;
            }
        }
    }

    /// Makes a copy in a store elsewhere, or in the cloud's own. Returns its time, unless nothing has changed.
    /// Sets `stored` to the copy's position in the change log.
    async fn copy_to(
        &self,
        name: Option<&str>,
        turn: &Mutex<()>,
        replaces: Option<&str>,
        stored: &mut Option<Position>,
    ) -> Result<Option<String>> {
        let mut backups = self.backups_in(name)?;
        let openrc = match &self.openrc {
            Some(path) => read_to_string(path).await.ok(),
            None => None,
        };
        let changes = self.changes.as_ref().filter(|_| name.is_none());
        if let Some(changes) = changes {
            backups.position = changes.begin_backup(self.chunks.space(), vault(&self.settings)?).await?;
        }
        let file = self.now(turn).await?;
        // A copy of a replaced database must not pass for one of this database, and push the real ones out.
        self.chunks.check_database().await?;
        let keep = self.settings.database.copies.saturating_add(usize::from(replaces.is_some()));
        let time = backups.add(async { Ok(file) }, (self.chunks.space(), openrc), keep).await?;
        if let Some(changes) = changes {
            changes.end_backup().await;
            *stored = backups.position.take();
        }
        if let Some(replaced) = replaces.filter(|_| time.is_some()) {
            // The next copy deletes its pieces.
            backups.objects.delete(&backups.name(replaced)).await?;
        }
        let label = name.map(|name| ("store", name.to_owned()));
        metrics::gauge!("kodiak_state_copied_seconds", &Vec::from_iter(label))
            .set(Timestamp::now().0 as f64 / 1e6);
        Ok(time)
    }

    /// The copies in an external store, or in the cloud's own.
    pub(super) fn backups_in(&self, name: Option<&str>) -> Result<Backups> {
        let Some(name) = name else { return Backups::own(self.store.clone(), &self.settings) };
        // This handle refuses to write to an empty mount point.
        let objects = self.chunks.external_store(name)?;
        Ok(Backups { objects, ..Backups::elsewhere(name, &self.settings)? })
    }

    /// The database as it is now, in a file that is gone when it is closed. One after the other.
    async fn now(&self, turn: &Mutex<()>) -> Result<File> {
        let _turn = turn.lock().await;
        let path = beside(&self.settings.database.file, "copy");
        // One that was left by a process that died.
        if path.exists() {
            remove_file(&path).await?;
        }
        if let Err(error) = self.database.copy_to(&path).await {
            // Creating the file can already fail for lack of space.
            let kind =
                std::error::Error::source(&error).and_then(|it| it.downcast_ref()).map(std::io::Error::kind);
            let _ = remove_file(&path).await;
            return Err(kind.map_or_else(|| error.into(), |kind| Error::of_disk(kind.into())))
                .context("cannot copy the database");
        }
        let file = File::open(&path).await?;
        remove_file(&path).await?;
        Ok(file)
    }
}

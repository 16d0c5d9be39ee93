//! Backs up the managed database, as SQLite files that any later version can load.
//!
//! Every node with the api role runs this, so no failure stops it. A node makes a backup when the newest one is due, or
//! before it deletes chunks that the newest one uses.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use kodiak_service::Error;
use kodiak_service::chunks::BackupRequest;
use kodiak_service::clock::Timestamp;
use parking_lot::Mutex;
use tokio::fs::{File, read_to_string, remove_file};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{State, beside};
use crate::control_plane::descriptor::MIGRATIONS;
use crate::finding::{Code, Finding};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The stores whose backup is overdue and has failed twice in a row, each with the last error.
static FAILURES: Mutex<Vec<(Option<String>, String)>> = Mutex::new(Vec::new());

/// The findings of this process.
pub fn findings() -> Vec<Finding> {
    let finding = |(store, error): &(Option<String>, String)| {
        let store = store.as_ref().map_or("the object store".to_owned(), |name| format!("the store {name}"));
        Code::DATABASE_BACKUP_FAILING.finding(format!("it cannot back up the database to {store} ({error})"))
    };
    FAILURES.lock().iter().map(finding).collect()
}

impl State {
    pub(super) async fn keep_managed_backups(&self, mut requests: Option<mpsc::Receiver<BackupRequest>>) {
        let turn = tokio::sync::Mutex::new(());
        let external = self.settings.chunks.stores.keys().map(|name| Some(name.as_str()));
        // The cloud's own store is first, and takes the requests.
        let stores = std::iter::once(None).chain(external);
        join_all(stores.map(|name| self.keep_backups_in(name, &turn, requests.take()))).await;
    }

    async fn keep_backups_in(
        &self,
        store: Option<&str>,
        turn: &tokio::sync::Mutex<()>,
        mut requests: Option<mpsc::Receiver<BackupRequest>>,
    ) {
        let period = Duration::from_secs(self.settings.database.copy_every);
        let mut has_failed = false;
        loop {
            // At different times on each node, so that usually only one finds the backup due.
            let pause = CHECK_INTERVAL.min(period).mul_f64(rand::random_range(0.25..1.0));
            let request = tokio::select! {
                () = sleep(pause) => None,
                Some(request) = async { requests.as_mut()?.recv().await } => Some(request),
            };
            let max_age = if request.is_some() { None } else { Some(period) };
            let result = self.back_up(store, turn, max_age).await;

            let error = result.as_ref().err().map(|error| format!("{error:#}"));
            if let Some(error) = &error {
                tracing::warn!(store, error, "failed to back up the control plane database");
            }
            // One failure is expected during a failover.
            record(store, error.filter(|_| has_failed));
            has_failed = result.is_err();

            let is_full =
                result.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Error::Full(_))));
            if let Some(request) = request.filter(|_| result.is_ok() || is_full) {
                let _ = request.send(result.is_ok());
            }
        }
    }

    /// Does nothing if the store has a backup that is younger than `max_age`.
    async fn back_up(
        &self,
        store: Option<&str>,
        turn: &tokio::sync::Mutex<()>,
        max_age: Option<Duration>,
    ) -> Result<()> {
        let backups = self.backups_in(store)?;
        let newest = backups.list().await?.pop().and_then(|time| time.parse::<Timestamp>().ok());
        let now = Timestamp::now();
        let recent = newest.filter(|time| max_age.is_some_and(|age| *time <= now && now < time.after(age)));
        if recent.is_none() {
            let snapshot = async {
                let file = self.snapshot(turn).await?;
                // A copy of a replaced database must not push the real ones out.
                self.chunks.check_database().await?;
                Ok(file)
            };
            let openrc = match &self.openrc {
                Some(path) => read_to_string(path).await.ok(),
                None => None,
            };
            backups.add(snapshot, (self.chunks.space(), openrc), self.settings.database.copies).await?;
        }

        let label = Vec::from_iter(store.map(|name| ("store", name.to_owned())));
        metrics::gauge!("kodiak_state_copied_seconds", &label).set(recent.unwrap_or(now).0 as f64 / 1e6);
        Ok(())
    }

    /// The file is gone when it is closed.
    async fn snapshot(&self, turn: &tokio::sync::Mutex<()>) -> Result<File> {
        let _turn = turn.lock().await;
        let path = beside(&self.settings.database.file, "copy");
        // A process that died may have left them.
        for leftover in [path.clone(), super::with_end(&path, "-journal")] {
            let _ = remove_file(leftover).await;
        }
        let copied = self.database.snapshot_to(&path, &MIGRATIONS).await;
        let file = File::open(&path).await;
        let _ = remove_file(&path).await;
        copied.context("cannot copy the database")?;
        Ok(file?)
    }
}

fn record(store: Option<&str>, error: Option<String>) {
    let mut failures = FAILURES.lock();
    failures.retain(|(name, _)| name.as_deref() != store);
    failures.extend(error.map(|error| (store.map(str::to_owned), error)));
}

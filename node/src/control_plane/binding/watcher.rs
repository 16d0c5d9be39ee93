//! Suspends the control plane while its database is not the one that it started with, or is an older copy.
//!
//! The object store keeps serving, and the services resume by themselves when the database is back.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kodiak_service::chunks::find_space;
use kodiak_service::db::{Database, DatabaseSettings};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Binding;
use super::history::History;
use super::verdict::Verdict;
use crate::config::settings::Settings;

/// From one look at the database to the next.
const INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between attempts to read the object store, each of which may log a warning.
const MAX_RETRY: Duration = Duration::from_secs(30);

/// See the module.
pub struct Watcher {
    database: Database,
    probe: Probe,
    /// Set if the object store has not confirmed the database yet.
    unconfirmed: Option<Binding>,
    history: Arc<History>,
}

/// Looks at the database even while it is suspended.
struct Probe {
    settings: DatabaseSettings,
    id: String,
    /// The SQLite file at the start.
    file: Option<FileId>,
    /// A separate connection to PostgreSQL.
    connection: Option<Database>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl Watcher {
    pub(super) fn new(
        settings: &Settings,
        database: Database,
        id: String,
        unconfirmed: Option<Binding>,
        history: History,
    ) -> Watcher {
        let settings = DatabaseSettings { connections: 1, ..settings.database.clone() };
        let file = FileId::of(&settings.file).ok().flatten();
        let probe = Probe { settings, id, file, connection: None };
        Watcher { database, probe, unconfirmed, history: Arc::new(history) }
    }

    pub(crate) fn history(&self) -> Arc<History> {
        self.history.clone()
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        let Watcher { database, mut probe, unconfirmed, history } = self;
        let (refusal, refused) = watch::channel(false);
        let confirming = async {
            if let Some(binding) = unconfirmed {
                keep_confirming(&binding, &refusal).await;
            }
        };
        let probing = async {
            let mut is_replaced = false;
            let mut is_older = false;
            loop {
                // An unreachable database is no evidence either way.
                let now = probe.is_replaced().await.unwrap_or(is_replaced);
                match (is_replaced, now) {
                    (false, true) => tracing::error!(
                        expected_id = probe.id,
                        "the database was emptied, removed or replaced: the control plane is suspended until it \
                         is back. To start over instead, stop Kodiak and run `kodiak database adopt`"
                    ),
                    (true, false) => tracing::info!("the database is back: the control plane resumes"),
                    _ => {}
                }
                is_replaced = now;
                // The history keeps the result.
                match &probe.connection {
                    _ if is_replaced => {}
                    Some(connection) => drop(history.compare(connection).await),
                    None if probe.settings.url.is_none() => drop(history.compare_file(&database).await),
                    None => {}
                }
                match (is_older, history.is_older()) {
                    (false, true) => tracing::error!("the control plane is suspended: {}", history.refusal()),
                    (true, false) => tracing::info!("the database is current: the control plane resumes"),
                    _ => {}
                }
                is_older = history.is_older();
                let is_wrong = is_replaced || is_older || *refused.borrow();
                database.set_suspended(is_wrong);
                metrics::gauge!("kodiak_database_mismatch").set(u8::from(is_wrong));
                sleep(INTERVAL).await;
            }
        };
        tokio::join!(confirming, probing, history.follow(&database));
    }
}

/// Continues after a refusal, because another node may be about to record an adopted database.
async fn keep_confirming(binding: &Binding, refusal: &watch::Sender<bool>) {
    let mut pause = INTERVAL;
    loop {
        sleep(pause).await;
        pause = (pause * 2).min(MAX_RETRY);
        match binding.confirm(binding.record.read().await).await {
            Ok(Verdict::Accept) => {
                refusal.send_replace(false);
                return tracing::info!("the object store confirmed the database ID");
            }
            Ok(Verdict::Refuse(reason)) => {
                if !refusal.send_replace(true) {
                    tracing::error!("the control plane is suspended: {}", reason.explain(&binding.settings));
                }
            }
            Ok(Verdict::Record | Verdict::Provisional | Verdict::Wait) => {}
            Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to confirm the database ID"),
        }
    }
}

impl Probe {
    async fn is_replaced(&mut self) -> Result<bool> {
        // Open connections keep a deleted file alive, and would accept writes that the next start cannot find.
        if self.settings.url.is_none() {
            return Ok(FileId::of(&self.settings.file)? != self.file);
        }
        let connection = match &self.connection {
            Some(connection) => connection.clone(),
            None => self.connection.insert(Database::open_unmigrated(&self.settings).await?).clone(),
        };
        Ok(find_space(&connection).await?.as_ref() != Some(&self.id))
    }
}

impl FileId {
    /// Must not open the file: closing any descriptor of it would release SQLite's locks in this process.
    fn of(path: &Path) -> std::io::Result<Option<FileId>> {
        match std::fs::metadata(path) {
            Ok(metadata) => Ok(Some(FileId { device: metadata.dev(), inode: metadata.ino() })),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

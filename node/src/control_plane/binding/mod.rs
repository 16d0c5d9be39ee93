//! Binds a cloud to its control plane database, so that it never serves an empty one, an older copy or another cloud's.
//!
//! A database has a random ID. The object store records the ID of the cloud's database, and each node keeps a
//! copy of that record for the times when the store has no quorum. A start compares the three before it writes
//! anything ([`verdict`]), and a task repeats the comparison while the server runs ([`watcher`]).
//!
//! An older copy has the same ID. The database therefore also has a [`generation`], which is recorded in the same two
//! places ([`history`]).

mod contents;
pub(crate) mod generation;
pub(crate) mod history;
pub(crate) mod moved;
mod records;
mod refusal;
mod verdict;
mod watcher;

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use kodiak_proxy::store::Store;
use kodiak_service::Error;
use kodiak_service::chunks::ensure_space;
use kodiak_service::db::Database;

use self::contents::Contents;
use self::history::History;
pub use self::records::NodeRecord;
use self::records::{Recorded, StoreRecord};
use self::refusal::Refusal;
pub(crate) use self::refusal::{OlderCopy, WrongKey};
use self::verdict::{Facts, Verdict};
pub use self::watcher::Watcher;
use crate::config::settings::Settings;
use crate::control_plane::{identity, migration};

/// Opens the database if it is this cloud's, or if the cloud has never had one.
///
/// The error is [`Error::Unavailable`] if only the object store could tell, and it cannot be read.
pub async fn open(settings: &Settings, store: &Arc<Store>) -> Result<(Database, Watcher)> {
    migration::recover(settings).await?;
    let record = StoreRecord::new(store.clone());
    // Another node's first start assigns the ID and then records it. Reading in the opposite order, this node
    // cannot mistake that for a lost database.
    let recorded = record.read().await;
    let contents = Contents::read(settings).await?;
    let mut binding = Binding { settings: settings.clone(), record, contents };
    match binding.judge(&recorded).await? {
        Verdict::Refuse(refusal) => bail!(refusal.explain(settings)),
        Verdict::Wait => return Err(waiting(&recorded)),
        Verdict::Accept | Verdict::Record | Verdict::Provisional => {}
    }
    if let Some(identity) = settings.identity.as_ref().filter(|_| !binding.contents.matches_key) {
        bail!(WrongKey(identity.master_key.clone()));
    }
    let history_of = |id: &str| History::new(settings, id, StoreRecord::new(store.clone()));
    let history = binding.contents.id.as_deref().map(history_of);
    if let Some(history) = &history {
        refuse_older_copy(settings, history, &recorded).await?;
    }
    let database = identity::open_database(settings).await?;
    let id = match &binding.contents.id {
        Some(id) => id.clone(),
        None => ensure_space(&database).await.context("cannot assign the database ID")?,
    };
    let history = history.unwrap_or_else(|| history_of(&id));
    binding.contents.id = Some(id.clone());
    let unconfirmed = match binding.confirm(recorded).await? {
        Verdict::Refuse(refusal) => bail!(refusal.explain(settings)),
        Verdict::Accept => None,
        Verdict::Record | Verdict::Provisional | Verdict::Wait => Some(binding),
    };
    Ok((database.clone(), Watcher::new(settings, database, id, unconfirmed, history)))
}

/// Does not migrate the database, so a refused copy stays as it is.
async fn refuse_older_copy(settings: &Settings, history: &History, recorded: &Recorded) -> Result<()> {
    if !matches!(recorded, Recorded::Unreadable(_)) {
        // If this fails, the node's record decides until the watcher has read the store's.
        let _ = history.read_store().await;
    }
    let database = Database::open_unmigrated(&settings.database).await.context("cannot open the database")?;
    let compared = history.compare(&database).await;
    database.close().await;
    compared.map(drop)
}

/// Opens the database for a command that has no access to the object store. Only the node's record is compared.
pub async fn open_for_command(settings: &Settings) -> Result<Database> {
    ensure!(
        !migration::is_interrupted(settings),
        "a database migration is in progress or was interrupted: run `kodiak database migrate` again"
    );
    let found = Contents::read(settings).await?.id;
    match (found, NodeRecord::read(settings)?) {
        (None, Some(_)) => bail!(Refusal::Empty.explain(settings)),
        (Some(found), Some(record)) if found != record.id => {
            bail!(Refusal::Other { found, expected: record.id }.explain(settings))
        }
        _ => identity::open_database(settings).await,
    }
}

/// Makes the configured database this cloud's from the next start on, and returns its ID.
pub async fn adopt(settings: &Settings) -> Result<String> {
    migration::recover(settings).await?;
    if !Contents::read(settings).await?.matches_key {
        bail!(Refusal::Key.explain(settings));
    }
    let database = identity::open_database(settings).await?;
    let id = ensure_space(&database).await.context("cannot assign the database ID")?;
    generation::adopt(&database).await?;
    database.close().await;
    NodeRecord { id: id.clone(), adopt: true }.write(settings)?;
    Ok(id)
}

/// Whether the store has recorded a database.
pub async fn is_recorded(store: Arc<Store>) -> Result<bool> {
    match StoreRecord::new(store).read().await {
        Recorded::Id(_) => Ok(true),
        Recorded::Nothing { .. } => Ok(false),
        Recorded::Unreadable(cause) => bail!(cause),
    }
}

fn waiting(recorded: &Recorded) -> anyhow::Error {
    let cause = match recorded {
        Recorded::Unreadable(cause) => cause,
        Recorded::Id(_) | Recorded::Nothing { .. } => "The object store is unavailable.",
    };
    anyhow::Error::new(Error::Unavailable(cause.to_owned()))
        .context("cannot check that the database belongs to this cloud until the object store has a quorum")
}

/// A database and the records to compare it with.
struct Binding {
    settings: Settings,
    record: StoreRecord,
    contents: Contents,
}

impl Binding {
    async fn judge(&self, recorded: &Recorded) -> Result<Verdict> {
        let node = NodeRecord::read(&self.settings)?;
        let lacks_chunks = match (&self.contents.id, recorded, &node) {
            (Some(id), Recorded::Nothing { was_used: true }, None) if self.contents.has_chunks => {
                self.record.has_only_chunks_of_others(id).await?
            }
            _ => false,
        };
        let is_member = self.settings.cluster.folder.is_some();
        Ok(verdict::judge(&Facts {
            found: self.contents.id.as_deref(),
            store: recorded,
            node: node.as_ref(),
            has_local_traces: records::has_local_traces(&self.settings),
            matches_key: self.contents.matches_key,
            lacks_chunks,
            is_member,
            is_sqlite: self.settings.database.url.is_none(),
        }))
    }

    /// Brings both records up to date if the database is accepted. [`Verdict::Accept`] means that nothing is left to do.
    async fn confirm(&self, recorded: Recorded) -> Result<Verdict> {
        let verdict = self.judge(&recorded).await?;
        let (Some(id), Verdict::Accept | Verdict::Record) = (&self.contents.id, &verdict) else {
            return Ok(verdict);
        };
        if verdict == Verdict::Record {
            let replace = NodeRecord::read(&self.settings)?.is_some_and(|node| node.adopt && node.id == *id);
            match self.record.write(id, replace).await {
                Ok(()) => {}
                // Another node was first, usually with the same ID.
                Err(Error::Conflict(_)) => {
                    return self.judge(&self.record.read().await).await.map(still_open);
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot record the database ID in the object store yet");
                    return Ok(Verdict::Provisional);
                }
            }
        }
        let wanted = NodeRecord { id: id.clone(), adopt: false };
        if NodeRecord::read(&self.settings)?.as_ref() != Some(&wanted)
            && let Err(error) = wanted.write(&self.settings)
        {
            // The folder may be read-only or full. The store's record is enough while the store has a quorum.
            tracing::warn!(error = format!("{error:#}"), "failed to record the database ID on this node");
        }
        Ok(Verdict::Accept)
    }
}

/// Leaves it to the next attempt to write the node's record.
fn still_open(verdict: Verdict) -> Verdict {
    if verdict == Verdict::Accept { Verdict::Provisional } else { verdict }
}

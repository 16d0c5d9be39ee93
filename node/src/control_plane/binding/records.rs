//! The two records of the database ID: an object in the store, and a file on each node.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use kodiak_adapters::objects::Inside;
use kodiak_proxy::store::{Precondition, Store};
use kodiak_service::objects::Objects;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::config::data;
use crate::config::data::OPENRC;
use crate::config::settings::Settings;
use crate::control_plane::{backup, control, migration};

const CONTAINER: &str = "database";
/// Its content is the ID.
const OBJECT: &str = "id";
const MAX_OBJECT_BYTES: u64 = 256;
/// Beside the SQLite file, or where that would be.
const FILE: &str = "database.id";
/// The longest that an unresponsive store delays a start, for each request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What the object store says about the cloud's database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Recorded {
    Id(String),
    Nothing {
        /// Whether a control plane has used the store. Earlier releases did so without recording an ID.
        was_used: bool,
    },
    /// With the cause.
    Unreadable(String),
}

/// The record that all nodes share.
pub(super) struct StoreRecord {
    objects: Inside,
    chunks: Inside,
    backups: Inside,
}

impl StoreRecord {
    pub fn new(store: Arc<Store>) -> StoreRecord {
        let container = |name| Inside::new(store.clone(), name);
        let (chunks, backups) = (container(control::CHUNKS), container(backup::PLACE));
        StoreRecord { objects: container(CONTAINER), chunks, backups }
    }

    /// Creates nothing.
    pub async fn read(&self) -> Recorded {
        let read = async {
            if self.objects.exists().await? {
                match self.objects.get(OBJECT, 0..MAX_OBJECT_BYTES).await {
                    Err(Error::NotFound { .. }) => {}
                    id => return Ok(Recorded::Id(String::from_utf8_lossy(&id?).into_owned())),
                }
            }
            Ok(Recorded::Nothing { was_used: self.chunks.exists().await? || self.backups.exists().await? })
        };
        in_time(read).await.unwrap_or_else(|error| match error {
            Error::Internal(cause) => Recorded::Unreadable(cause.to_string()),
            error => Recorded::Unreadable(error.to_string()),
        })
    }

    /// Without `replace`, fails with [`Error::Conflict`] if there is a record.
    pub async fn write(&self, id: &str, replace: bool) -> Result<()> {
        let condition = if replace { Precondition::None } else { Precondition::Absent };
        in_time(self.objects.put_if(OBJECT, id.to_owned().into(), condition)).await
    }

    /// The recorded generation of the database `id`, or zero. Creates nothing.
    pub async fn read_generation(&self, id: &str) -> Result<i64> {
        in_time(async {
            if !self.objects.exists().await? {
                return Ok(0);
            }
            match self.objects.get(&generation_object(id), 0..MAX_OBJECT_BYTES).await {
                Err(Error::NotFound { .. }) => Ok(0),
                // The next write replaces it.
                Err(error) if error.is_corrupt() => Ok(0),
                text => String::from_utf8_lossy(&text?).parse().map_err(Error::internal),
            }
        })
        .await
    }

    pub async fn write_generation(&self, id: &str, number: i64) -> Result<()> {
        in_time(self.objects.put(&generation_object(id), number.to_string().into())).await
    }

    /// Whether the store has chunks, but none of the database `id`.
    pub async fn has_only_chunks_of_others(&self, id: &str) -> Result<bool> {
        let own = format!("{id}/");
        in_time(async {
            Ok(self.chunks.exists().await?
                && self.chunks.list(&own, "", 1).await?.is_empty()
                && !self.chunks.list("", "", 1).await?.is_empty())
        })
        .await
    }
}

/// Each database has its own, since a cloud can start over and go back.
fn generation_object(id: &str) -> String {
    format!("generation-{id}")
}

async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| Error::Unavailable("The object store did not respond in time.".into());
    tokio::time::timeout(TIMEOUT, request).await.map_err(timed_out)?
}

/// The database that this node last used, or that the operator chose for it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The database ID.
    pub id: String,
    /// Whether the next start with this database replaces the record in the object store.
    #[serde(default)]
    pub adopt: bool,
}

impl NodeRecord {
    /// The record, if the node has one.
    pub fn read(settings: &Settings) -> anyhow::Result<Option<NodeRecord>> {
        let path = path(settings);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let damaged =
            || format!("{} is damaged: delete it, and the next start writes it again", path.display());
        toml::from_str(&text).map(Some).with_context(damaged)
    }

    /// Replaces the record atomically.
    pub fn write(&self, settings: &Settings) -> anyhow::Result<()> {
        let text = format!(
            "# The control plane database of this cloud. Written by Kodiak.\n{}",
            toml::to_string(self)?
        );
        data::write_secret(&path(settings), text.as_bytes())
    }
}

fn path(settings: &Settings) -> PathBuf {
    settings.database.file.with_file_name(FILE)
}

/// Whether files on this node show that it has had a database other than the configured one.
pub(super) fn has_local_traces(settings: &Settings) -> bool {
    let database = &settings.database;
    settings.cluster.placement_key.with_file_name(OPENRC).exists()
        || migration::retired_file(settings).exists()
        || (database.url.is_some() && database.file.exists())
}

//! The folder `database` in a node's data directory.
//!
//! | Path | Content |
//! | --- | --- |
//! | `postgres/`, `etcd/` | The data of those daemons, on a member |
//! | `postgres.old/` | An outdated copy, until its replacement follows the primary |
//! | `founding` | Exists while this node is to begin a new etcd cluster |
//! | `recovering`, `restoring` | Exists until that command has finished |
//! | `members.json` | The last known members |
//! | `url` | The URL of those members, for `kodiak-sql` |
//! | `synchronized` | Its time says when this node last had every commit |
//! | `node`, `patroni.yml`, `tls/` | Generated settings |
//! | `pids/`, `log/` | For the operator |

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::Result;
use crate::error::Context;
use crate::roster::Membership;

pub(crate) const POSTGRES: &str = "postgres";
pub(crate) const OLD_POSTGRES: &str = "postgres.old";
/// A database that is not complete yet.
pub(crate) const NEW_POSTGRES: &str = "postgres.new";
pub(crate) const ETCD: &str = "etcd";
pub(crate) const FOUNDING: &str = "founding";
pub(crate) const PATRONI_CONFIG: &str = "patroni.yml";
const MEMBERS: &str = "members.json";
const SYNCHRONIZED: &str = "synchronized";

/// Where a node keeps its part of the database.
#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

/// What identifies the data of a PostgreSQL server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Data {
    /// The same in all copies of one database. `None` if the control file cannot be read.
    pub system_id: Option<u64>,
    pub version: Option<u32>,
}

/// A command whose later steps must not be left out after an interruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Procedure {
    /// From this node's copy.
    Recovery,
    /// From a backup.
    Restore,
}

impl Procedure {
    fn marker(self) -> &'static str {
        match self {
            Procedure::Recovery => "recovering",
            Procedure::Restore => "restoring",
        }
    }

    pub(crate) fn command(self) -> &'static str {
        match self {
            Procedure::Recovery => "kodiak database recover --force",
            Procedure::Restore => "kodiak database restore",
        }
    }
}

impl Folder {
    /// The folder need not exist.
    pub fn new(path: &Path) -> Folder {
        // Daemons are found by the paths in their arguments, so every process must spell those the same way.
        let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
        Folder(
            parent.zip(path.file_name()).map_or_else(|| path.to_owned(), |(parent, name)| parent.join(name)),
        )
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Whether it has a copy of the database.
    pub fn has_data(&self) -> bool {
        self.data().is_some()
    }

    /// Whether the database has been created or recovered, and has not started since.
    pub fn is_founding(&self) -> bool {
        self.has(FOUNDING)
    }

    /// The procedure that has begun and not finished.
    pub fn procedure(&self) -> Option<Procedure> {
        [Procedure::Restore, Procedure::Recovery].into_iter().find(|procedure| self.has(procedure.marker()))
    }

    /// Durable when it returns.
    pub async fn begin(&self, procedure: Procedure) -> Result<()> {
        let _lock = self.lock().await?;
        self.write(procedure.marker(), "")
    }

    /// Also ends a procedure that this one has made unnecessary.
    pub fn finish_procedure(&self) -> Result<()> {
        self.remove(Procedure::Recovery.marker())?;
        self.remove(Procedure::Restore.marker())
    }

    /// When this node was last known to have every commit.
    pub fn last_synchronized(&self) -> Option<SystemTime> {
        self.join(SYNCHRONIZED).metadata().and_then(|it| it.modified()).ok()
    }

    /// The names of the last known members.
    pub fn member_names(&self) -> Vec<String> {
        self.membership().members.into_iter().map(|member| member.name).collect()
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(crate) fn text_path(&self, name: &str) -> String {
        self.join(name).display().to_string()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.join(name).exists()
    }

    /// Keeps the node and commands from changing the daemons at the same time.
    pub(crate) async fn lock(&self) -> Result<File> {
        for name in ["", "tls", "log", "pids"] {
            match DirBuilder::new().mode(0o700).create(self.join(name)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created.context(format_args!("create {}", self.text_path(name)))?,
            }
        }

        let action = format!("lock {}", self.0.display());
        let file = File::open(&self.0).context(&action)?;
        loop {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(50)).await,
                locked => return locked.map(|()| file).context(&action),
            }
        }
    }

    pub(crate) fn holds(&self, name: &str, content: &str) -> bool {
        fs::read(self.join(name)).is_ok_and(|found| found == content.as_bytes())
    }

    /// Durable when it returns. It writes nothing if the file is current.
    pub(crate) fn write(&self, name: &str, content: &str) -> Result<()> {
        if self.holds(name, content) {
            return Ok(());
        }
        kodiak_fs::replace(&self.join(name), content.as_bytes(), kodiak_fs::PRIVATE)
            .context(format_args!("write {}", self.text_path(name)))
    }

    /// Removes a file or a folder, if it exists. Durable when it returns.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        let path = self.join(name);
        if !path.exists() {
            return Ok(());
        }
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.and_then(|()| self.sync()).context(format_args!("remove {}", path.display()))
    }

    /// Durable when it returns.
    pub(crate) fn rename(&self, from: &str, to: &str) -> Result<()> {
        let renamed = fs::rename(self.join(from), self.join(to)).and_then(|()| self.sync());
        renamed.context(format_args!("rename {}", self.text_path(from)))
    }

    fn sync(&self) -> std::io::Result<()> {
        File::open(&self.0)?.sync_all()
    }

    /// Empty if the file is missing or damaged.
    pub(crate) fn membership(&self) -> Membership {
        let bytes = fs::read(self.join(MEMBERS)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub(crate) fn save_membership(&self, membership: &Membership) -> Result<()> {
        self.write(MEMBERS, &serde_json::to_string(membership).context("encode the members")?)
    }

    /// It is not synced: after a crash, an earlier time is still true.
    pub(crate) fn mark_synchronized(&self) {
        let file = File::options().create(true).append(true).open(self.join(SYNCHRONIZED));
        let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
    }

    pub(crate) fn data(&self) -> Option<Data> {
        let postgres = self.join(POSTGRES);
        fs::read_dir(&postgres).ok()?.next()?.ok()?;

        // The system identifier is the first field of the control file.
        let mut id = [0; 8];
        let read = File::open(postgres.join("global/pg_control")).and_then(|mut it| it.read_exact(&mut id));
        let version = fs::read_to_string(postgres.join("PG_VERSION")).unwrap_or_default();
        Some(Data {
            system_id: read.ok().map(|()| u64::from_ne_bytes(id)),
            version: version.trim().parse().ok(),
        })
    }

    pub(crate) fn has_etcd_state(&self) -> bool {
        fs::read_dir(self.join(ETCD).join("member/wal")).is_ok_and(|mut files| files.next().is_some())
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.0).map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize))
    }
}

//! Logs that editors have left behind, for whoever opens the same thing next.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kodiak_sql::brake::{Brake, Check};
use kodiak_sql::clock::Timestamp;
use kodiak_sql::error::{Error, Result};

use super::log::{Changes, ENDING, remove, work};
use super::{Chunks, store};

/// How old a log of something that is gone has to be: whoever has restored the wrong copy of the database may still find out.
const OLD: Duration = Duration::from_secs(7 * 24 * 3600);
/// A crash can leave the logs of all volumes of a small cloud.
const PLAUSIBLE_LOGS: u64 = 2;

/// A file of such a log.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Left {
    manifest: String,
    editor: String,
    /// How many changes were noted before those in it.
    pub number: u64,
    path: PathBuf,
}

impl Left {
    fn new(path: PathBuf) -> Option<Left> {
        let name = path.file_name()?.to_str()?.strip_suffix(ENDING)?;
        let mut words = name.split('.').map(ToOwned::to_owned);
        let (manifest, editor) = (words.next()?, words.next()?);
        let number = u64::from_str_radix(&words.next()?, 16).ok()?;
        Some(Left { manifest, editor, number, path })
    }

    async fn all(folder: &Path) -> Result<Vec<Left>> {
        let folder = folder.to_owned();
        work(move || {
            let paths: Vec<PathBuf> =
                fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
            Ok(paths.into_iter().filter_map(Left::new).collect())
        })
        .await
    }

    /// What the editors of a manifest have left, in its order.
    pub async fn find(folder: &Path, manifest: &str) -> Result<Vec<Left>> {
        let mut left = Left::all(folder).await?;
        left.retain(|one| one.manifest == manifest);
        left.sort();
        Ok(left)
    }

    /// Whether it may have something that the store has not, if that has so many changes of this editor.
    pub fn is_of(&self, (editor, stored): (&str, u64)) -> bool {
        self.editor == editor && self.number >= stored
    }

    /// The changes in it, if they go on where the store ends; and whether they will still do so when the machine has started again.
    pub async fn read(&self, (editor, stored): (&str, u64)) -> Result<Option<(Changes, bool)>> {
        let path = self.path.clone();
        let mut bytes = Bytes::from(work(move || read(&path)).await?);
        let first = bytes.iter().position(|byte| *byte == b'\n').unwrap_or_default();
        let stays =
            match std::str::from_utf8(&bytes[..first]).unwrap_or_default().split(' ').collect::<Vec<_>>()[..]
            {
                ["kodiak", "log", "2", of, had] if of == editor => {
                    u64::from_str_radix(had, 16).is_ok_and(|had| had <= stored).then_some(true)
                }
                // The version before did not say what the store has: after a loss of power files may be there again that it had deleted.
                ["kodiak", "log", "1", boot, of] if of == editor => {
                    let this =
                        fs::read_to_string("/proc/sys/kernel/random/boot_id").map_err(Error::internal)?;
                    (boot == this.trim()).then_some(false)
                }
                _ => None,
            };
        if stays.is_none() {
            tracing::warn!(path = ?self.path, "ignoring a write log that does not match the volume's stored state");
        }
        Ok(stays.map(|stays| (Changes(bytes.split_off(first + 1)), stays)))
    }

    /// Has some outlive a loss of power.
    pub async fn sync(left: Vec<Left>) -> Result<()> {
        work(move || {
            for one in &left {
                File::open(&one.path)?.sync_all()?;
            }
            match left.first().and_then(|one| one.path.parent()) {
                Some(folder) => File::open(folder)?.sync_all(),
                None => Ok(()),
            }
        })
        .await
    }

    /// Deletes some.
    pub async fn delete(left: Vec<Left>) -> Result<()> {
        work(move || left.iter().try_for_each(|one| remove(&one.path))).await
    }
}

/// A file that is gone had nothing that the store lacks: whoever had it open before has just flushed it, and who reads it finds
/// out by what the database says.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

impl Chunks {
    /// Deletes the log of something that goes as well. Nobody has it open.
    pub async fn discard_log(&self, id: &str, folder: &Path) -> Result<()> {
        Left::delete(Left::find(folder, id).await?).await
    }

    /// Deletes old logs of what is not there any more, once the [brake](kodiak_sql::brake) lets them go. Call it periodically.
    pub async fn discard_logs_of_the_gone(&self, folder: &Path, now: Timestamp) -> Result<()> {
        let mut left = Left::all(folder).await?;
        let manifests: BTreeSet<String> = left.iter().map(|one| one.manifest.clone()).collect();
        for id in manifests {
            match store::manifest(&mut *self.0.db.read().await?, &id).await {
                Err(Error::NotFound { .. }) => {}
                there => {
                    there?;
                    left.retain(|one| one.manifest != id);
                }
            }
        }
        let before = now.before(OLD);
        let mut old = work(move || {
            let mut old = Vec::new();
            for one in left {
                if changed(&one.path)? < before {
                    old.push(one);
                }
            }
            Ok(old)
        })
        .await?;

        let orphans: BTreeMap<String, u64> = old.iter().map(|one| (one.manifest.clone(), 1)).collect();
        let check = async {
            if let Some(doubt) = self.compare_with_stores(BTreeSet::new()).await? {
                return Ok(Check::Doubt(doubt));
            }
            let kept = self.count("SELECT COUNT(*) AS number FROM manifests WHERE until IS NULL").await?;
            Ok(Check::Passed(kept + orphans.len() as u64))
        };
        let node = self.0.witness.node().map(|node| format!(" on node {node}")).unwrap_or_default();
        let job = format!("the write logs of unknown volumes in {}{node}", folder.display());
        let due = Brake::new(&self.0.db, job, PLAUSIBLE_LOGS).review(&orphans, now, check).await?;
        old.retain(|one| due.contains(&one.manifest));
        Left::delete(old).await
    }
}

fn changed(path: &Path) -> io::Result<Timestamp> {
    let since = fs::metadata(path)?.modified()?.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Ok(Timestamp::default().after(since))
}

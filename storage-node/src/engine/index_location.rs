//! Keeps a device's index in its own folder or on another path, such as an SSD.
//!
//! An external index can be lost, or restored, apart from its log. Every checkpoint therefore writes a new random token
//! to both, and an index is used only if it has the device's token. Otherwise it is rebuilt.
//!
//! Every checkpoint also records the index's sequence number, wherever the index is. RocksDB takes a damaged length in
//! its manifest for a torn write, and then opens an earlier state without an error.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kodiak_storage_api::checked_json;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::engine::disk::{Disk, SystemDisk};
use crate::engine::fault::{self, Fault, StateFile};
use crate::engine::folder::{Folder, INDEX};
use crate::engine::private;
use crate::engine::recover::Checkpoint;

/// A [`Link`], in the device's folder.
const LINK: &str = "index-link.json";
/// The tokens that an external index accepts. There are two while the device's token changes.
const TOKENS: &str = "tokens.json";
/// The token of a device whose index is not external.
const NO_TOKEN: u64 = 0;
/// RocksDB's file that makes a folder a database.
const CURRENT: &str = "CURRENT";

/// Where the indexes are kept. By default each is on its device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct IndexSettings {
    /// An existing folder, in which each device gets a subfolder.
    pub path: Option<PathBuf>,
    /// Overrides `path`, by device name.
    pub devices: BTreeMap<String, PathBuf>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Link {
    /// Part of the external folder's name, so that disks with the same device name never share one.
    id: u32,
    token: u64,
    /// RocksDB's sequence number at the last flush. It exposes a database that is older than its tokens.
    sequence: u64,
}

/// Where a device's index is now.
#[derive(Default)]
pub struct IndexLocation {
    external: Mutex<Option<(PathBuf, Link)>>,
    /// The link of an index that is on the device.
    local: Mutex<Option<Link>>,
    /// Why it is not on the configured path.
    pub problem: Mutex<Option<String>>,
}

impl Folder {
    /// The folder of the RocksDB database.
    pub fn index_path(&self) -> PathBuf {
        self.index.external.lock().as_ref().map_or(&self.path, |(home, _)| home).join(INDEX)
    }

    /// Chooses [`Folder::index_path`] while the index is closed. Falls back to the device if the path is unusable.
    pub fn locate_index(&self, settings: &IndexSettings) -> io::Result<()> {
        (*self.index.external.lock(), *self.index.problem.lock()) = (None, None);

        let is_local = self.path.join(INDEX).join(CURRENT).try_exists()?;
        if let Some(root) = settings.devices.get(&self.name).or(settings.path.as_ref()) {
            match self.use_external(root, is_local) {
                Err(error) if Fault::of(&error) != Fault::Transient => {
                    let problem = format!("the index path {} is unusable ({error})", root.display());
                    tracing::error!(device = self.name, "{problem}: keeping the index on the device");
                    *self.index.problem.lock() = Some(problem);
                }
                result => return result.and_then(|()| self.remove_local_index()),
            }
        }
        self.use_local(is_local)
    }

    fn use_local(&self, exists: bool) -> io::Result<()> {
        let mut link =
            self.load_link()?.unwrap_or_else(|| Link { id: rand::random(), token: NO_TOKEN, sequence: 0 });
        if link.token != NO_TOKEN {
            // The external index falls behind from now on.
            link = Link { token: NO_TOKEN, sequence: 0, ..link };
            self.save_link(link)?;
        }
        // An index that is being rebuilt counts from zero again.
        if !exists || Checkpoint::load(self.disk.as_ref(), &self.path)? == Checkpoint::START {
            link.sequence = 0;
        }
        *self.index.local.lock() = Some(link);
        Ok(())
    }

    fn use_external(&self, root: &Path, is_local: bool) -> io::Result<()> {
        fs::metadata(root)?;
        let mut link = self.load_link()?.unwrap_or_else(|| Link {
            id: rand::random(),
            token: rand::random(),
            sequence: 0,
        });
        let home = root.join(format!("{}-{:08x}", self.name, link.id));
        match fault::read_state::<Vec<u64>>(&SystemDisk, &home.join(TOKENS))? {
            // The write also shows that the path is still writable.
            StateFile::Intact(tokens) if !is_local && tokens.contains(&link.token) => {
                save_tokens(&home, &[link.token])?
            }
            _ => {
                (link.token, link.sequence) = (rand::random(), 0);
                self.save_link(link)?;
                remove_folder(&home)?;
                private::create_folder(&home.join(INDEX))?;
                if is_local {
                    copy_files(&self.path.join(INDEX), &home.join(INDEX))
                        .inspect_err(|_| drop(remove_folder(&home)))?;
                }
                save_tokens(&home, &[link.token])?;
                SystemDisk.sync_folder(root)?;
            }
        }
        *self.index.external.lock() = Some((home, link));
        Ok(())
    }

    fn remove_local_index(&self) -> io::Result<()> {
        let local = self.path.join(INDEX);
        if local.join(CURRENT).try_exists()? {
            fs::remove_file(local.join(CURRENT))?;
            SystemDisk.sync_folder(&local)?;
        }
        remove_folder(&local)
    }

    /// Call it after a flush of the index, before the device records what has been flushed.
    pub fn renew_index_token(&self, sequence: u64) -> io::Result<()> {
        let mut external = self.index.external.lock();
        let Some((home, link)) = external.as_mut() else {
            drop(external);
            return self.save_local_sequence(sequence);
        };
        let (_operation, next) =
            (self.health.deadline.operations.begin(), Link { token: rand::random(), sequence, ..*link });
        save_tokens(home, &[link.token, next.token])?;
        self.save_link(next)?;
        *link = next;
        save_tokens(home, &[next.token])
    }

    fn save_local_sequence(&self, sequence: u64) -> io::Result<()> {
        let mut local = self.index.local.lock();
        if let Some(link) = local.as_mut().filter(|link| link.sequence != sequence) {
            self.save_link(Link { sequence, ..*link })?;
            link.sequence = sequence;
        }
        Ok(())
    }

    /// Whether an external index was deleted or unmounted while it is open.
    pub fn index_has_vanished(&self) -> bool {
        let home = self.index.external.lock().as_ref().map(|(home, _)| home.clone());
        home.is_some_and(|home| matches!(home.join(INDEX).join(CURRENT).try_exists(), Ok(false)))
    }

    /// The sequence number that the index must have reached.
    pub fn flushed_sequence(&self) -> u64 {
        let external = self.index.external.lock().as_ref().map(|(_, link)| *link);
        external.or(*self.index.local.lock()).map_or(0, |link| link.sequence)
    }

    fn load_link(&self) -> io::Result<Option<Link>> {
        Ok(match fault::read_state(self.disk.as_ref(), &self.path.join(LINK))? {
            StateFile::Intact(link) => Some(link),
            StateFile::Missing | StateFile::Damaged(_) => None,
        })
    }

    fn save_link(&self, link: Link) -> io::Result<()> {
        self.disk.replace(&self.path.join(LINK), &checked_json::to_vec(&link)?)
    }
}

fn save_tokens(home: &Path, tokens: &[u64]) -> io::Result<()> {
    SystemDisk.replace(&home.join(TOKENS), &checked_json::to_vec(tokens)?)
}

fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in SystemDisk.list(from)? {
        fs::copy(from.join(&name), to.join(&name))?;
        File::open(to.join(&name))?.sync_all()?;
    }
    SystemDisk.sync_folder(to)
}

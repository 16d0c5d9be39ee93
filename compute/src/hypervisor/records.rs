//! What the host must remember about each guest and libvirt does not: one `record.json` in the guest's folder.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::{from_io, remove};
use super::migration::Transit;
use super::quiesce::Freeze;
use super::{Hypervisor, blocking};
use crate::model::guest::{Nic, ServerId};

const FILE: &str = "record.json";
/// Holds the name under which the guests in the folder were placed.
const NAME_FILE: &str = "host-name";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub power: LastPower,
    /// A NIC is recorded before its tap is created. A tap that no record has is removed.
    pub nics: Vec<Nic>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transit: Option<Transit>,
    /// The last live migration that failed or was aborted here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_migration: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freeze: Option<Freeze>,
}

/// The last known power state. libvirt forgets why a domain is off when it restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastPower {
    /// No domain has been defined.
    #[default]
    Undefined,
    Off,
    /// On, in this instance of the host.
    Running(String),
    /// Paused by a command, in this instance of the host.
    Paused(String),
    Suspended,
    Crashed,
    /// Stopped because the host was about to stop.
    Interrupted,
}

pub type GuestLock = Arc<tokio::sync::Mutex<()>>;

/// The records of all guests, cached in memory. Change a record only while holding its guest's lock.
pub struct Records {
    root: PathBuf,
    /// Whether a new record's folder is synced to disk.
    durable: bool,
    cache: Mutex<BTreeMap<ServerId, Record>>,
    locks: Mutex<BTreeMap<ServerId, Weak<tokio::sync::Mutex<()>>>>,
}

impl Records {
    pub fn load(root: &Path, durable: bool) -> Result<Records> {
        let root = std::path::absolute(root).map_err(from_io("resolve", root))?;
        create_folder(&root).map_err(from_io("create", &root))?;
        let mut cache = BTreeMap::new();
        for entry in fs::read_dir(&root).map_err(from_io("list", &root))? {
            let name = entry.map_err(from_io("list", &root))?.file_name();
            let Some(id) = name.to_str().filter(|name| is_server_id(name)) else { continue };
            let path = root.join(id).join(FILE);
            let record = match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
                content => content.and_then(|json| Ok(serde_json::from_slice(&json)?)),
            };
            cache.insert(id.into(), record.map_err(from_io("read", &path))?);
        }
        Ok(Records { root, durable, cache: Mutex::new(cache), locks: Mutex::default() })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn folder(&self, id: &ServerId) -> PathBuf {
        self.root.join(&**id)
    }

    /// The lock that serialises a guest's commands. It also checks that the id is safe as a file name.
    pub fn lock(&self, id: &ServerId) -> Result<GuestLock> {
        check_id(id)?;
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(id.clone(), Arc::downgrade(&lock));
        Ok(lock)
    }

    pub fn get(&self, id: &ServerId) -> Record {
        self.cache.lock().get(id).cloned().unwrap_or_default()
    }

    pub fn all(&self) -> BTreeMap<ServerId, Record> {
        self.cache.lock().clone()
    }

    pub fn has_domain(&self, id: &ServerId) -> bool {
        self.get(id).power != LastPower::Undefined
    }

    pub async fn set_power(&self, id: &ServerId, power: LastPower) -> Result<()> {
        self.save(id, Record { power, ..self.get(id) }).await
    }

    pub async fn set_nics(&self, id: &ServerId, nics: Vec<Nic>) -> Result<()> {
        self.save(id, Record { nics, ..self.get(id) }).await
    }

    /// For a guest that is being removed. It writes nothing, because the disk may be full.
    pub fn forget_nics(&self, id: &ServerId) {
        if let Some(record) = self.cache.lock().get_mut(id) {
            record.nics.clear();
        }
    }

    pub async fn set_transit(&self, id: &ServerId, transit: Option<Transit>) -> Result<()> {
        self.save(id, Record { transit, ..self.get(id) }).await
    }

    /// Creates the guest's folder if necessary.
    pub async fn save(&self, id: &ServerId, record: Record) -> Result<()> {
        if self.cache.lock().get(id) == Some(&record) {
            return Ok(());
        }
        let json = serde_json::to_vec(&record).map_err(Error::internal)?;
        let (folder, durable) = (self.folder(id), self.durable);
        blocking(move || {
            write(&folder, FILE, &json, durable).map_err(from_io("write the record in", &folder))
        })
        .await?;
        self.cache.lock().insert(id.clone(), record);
        Ok(())
    }

    /// Removes the guest's folder with everything in it.
    pub async fn remove(&self, id: &ServerId) -> Result<()> {
        let folder = self.folder(id);
        blocking(move || remove(&folder)).await?;
        self.cache.lock().remove(id);
        Ok(())
    }
}

impl Hypervisor {
    /// Records the host's name, and refuses a new one while there are guests.
    ///
    /// Under another name each guest would look like the leftover of a server that has moved, and be destroyed.
    pub fn claim_name(&self, name: &str) -> Result<()> {
        let Records { root, durable, cache, .. } = &self.0.records;
        let (path, guests) = (root.join(NAME_FILE), cache.lock().len());
        match fs::read_to_string(&path) {
            Ok(known) if known == name => return Ok(()),
            Ok(known) if guests > 0 => {
                return Err(Error::Invalid(format!(
                    "This host is now named {name:?}, but {} holds {guests} servers of the host {known:?}. Use the \
                     name {known:?} again, and move or delete its servers before you rename it.",
                    root.display()
                )));
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(from_io("read", &path)(error)),
            _ => {}
        }
        write(root, NAME_FILE, name.as_bytes(), *durable).map_err(from_io("write", &path))
    }
}

pub fn is_server_id(name: &str) -> bool {
    uuid::Uuid::try_parse(name).is_ok_and(|id| id.to_string() == name)
}

pub fn check_id(id: &ServerId) -> Result<()> {
    if is_server_id(id) {
        Ok(())
    } else {
        Err(Error::invalid(format!("Server id {:?} is not a UUID.", &**id)))
    }
}

pub fn create_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Replaces a file atomically, and creates its folder if necessary.
pub fn write(folder: &Path, name: &str, json: &[u8], durable: bool) -> io::Result<()> {
    create_folder(folder)?;
    kodiak_fs::replace(&folder.join(name), json, kodiak_fs::SHARED)?;
    if let Some(parent) = folder.parent().filter(|_| durable) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

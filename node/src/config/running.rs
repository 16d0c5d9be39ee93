//! How commands find the server of a data folder, whether `kodiak up` or `kodiak run` started it.
//!
//! The server holds the folder's [lock](data::lock) and writes `endpoints.json` and `process.json`. If the folder is
//! read-only, it writes only `process.json`, which holds no secrets, to its cluster folder or to a device.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::data;
use crate::config::endpoints::{self, Endpoints};
use crate::config::layers::salvage;
use crate::config::settings::Settings;
use crate::output::complain;

const FILE: &str = "process.json";
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The content of `process.json`.
#[derive(Serialize, Deserialize)]
struct Process {
    endpoints: Endpoints,
    /// The digest of the ring files at start-up.
    rings: String,
}

/// This process as the server of a data folder. Dropping it removes the files and then releases the lock.
pub struct Registration {
    folder: PathBuf,
    /// Where `process.json` may go, in order of preference.
    files: Vec<PathBuf>,
    rings: String,
    _lock: data::Lock,
}

impl Registration {
    /// Clears what a killed server has left. Call it before the rings are loaded.
    pub fn new(folder: &Path, lock: data::Lock, settings: &Settings) -> Registration {
        data::take_guest_shutdown_request(folder);
        data::take_guest_shutdown_request(&settings.host.folder);
        let (files, rings) = (files(folder, settings), ring_digest(settings));
        let registration = Registration { folder: folder.to_owned(), files, rings, _lock: lock };
        registration.clear();
        registration
    }

    /// Makes the server visible to commands.
    ///
    /// # Errors
    /// If `endpoints.json` cannot be written. Commands still find the server through `process.json`.
    pub fn publish(&self, endpoints: &Endpoints) -> Result<()> {
        let mut public = Endpoints { swift: None, identity: None, ..endpoints.clone() };
        public.s3.iter_mut().for_each(|s3| s3.secret_key.clear());
        let text = serde_json::to_vec_pretty(&Process { endpoints: public, rings: self.rings.clone() })?;
        if !self.files.iter().any(|file| data::write_secret(file, &text).is_ok()) {
            tracing::warn!("cannot write {FILE}: `kodiak cluster status` may not find this process");
        }
        endpoints.save(&self.folder)
    }

    fn clear(&self) {
        // A file that stays is harmless, because readers check that its process is alive.
        let _ = endpoints::remove(&self.folder);
        self.files.iter().for_each(|file| _ = std::fs::remove_file(file));
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.clear();
    }
}

fn files(folder: &Path, settings: &Settings) -> Vec<PathBuf> {
    // A file in an empty mount point would look like a disk's contents.
    let mounted = data::slots(settings).into_iter().filter(|slot| slot.has_data()).map(|slot| slot.path);
    let folders = [folder.to_owned()].into_iter().chain(settings.cluster.folder.clone()).chain(mounted);
    folders.map(|folder| folder.join(FILE)).collect()
}

/// Identifies the contents of a standalone node's ring files.
pub fn ring_digest(settings: &Settings) -> String {
    let cluster = &settings.cluster;
    let rings = cluster.account_ring.iter().chain(&cluster.container_ring).chain(&cluster.object_rings);
    let contents = rings.map(|ring| std::fs::read(ring).unwrap_or_default());
    hex::encode(contents.fold(Sha256::new(), Sha256::chain_update).finalize())
}

fn process(folder: &Path, settings: &Settings) -> Option<Process> {
    let read = |file: PathBuf| serde_json::from_slice::<Process>(&std::fs::read(file).ok()?).ok();
    files(folder, settings).into_iter().filter_map(read).find(|process| process.endpoints.alive())
}

/// The endpoints of the folder's server, if it is serving.
pub fn endpoints(folder: &Path) -> Option<Endpoints> {
    Endpoints::load(folder).filter(Endpoints::alive).or_else(|| endpoints_of_read_only(folder))
}

fn endpoints_of_read_only(folder: &Path) -> Option<Endpoints> {
    let settings = salvage::settings(folder)?;
    let mut endpoints = process(folder, &settings)?.endpoints;
    if let Some((s3, user)) = endpoints.s3.as_mut().zip(settings.users.first()) {
        // The node may publish a newer root access key, whose secret is not in this configuration.
        s3.access_key = user.access_key.clone().unwrap_or_else(|| format!("{}:{}", user.account, user.name));
        user.key.expose().clone_into(&mut s3.secret_key);
    }
    Some(Endpoints { data: Some(folder.to_owned()), ..endpoints })
}

/// Whether the ring files have changed since the server loaded them. `None` if the server does not say.
pub fn rings_have_changed(folder: &Path, settings: &Settings) -> Option<bool> {
    Some(process(folder, settings)?.rings != ring_digest(settings))
}

/// Takes the folder's lock. Waits while its holder is not serving, because it is starting, stopping or was killed.
pub fn lock_unless_serving(folder: &Path) -> Result<Option<data::Lock>> {
    let (begun, mut announced) = (Instant::now(), false);
    loop {
        let lock = data::lock(folder)?;
        if lock.is_some() || endpoints(folder).is_some() || begun.elapsed() > LOCK_TIMEOUT {
            return Ok(lock);
        }
        if !std::mem::replace(&mut announced, true) {
            complain(format_args!("Waiting for another process that is using {}.", folder.display()));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

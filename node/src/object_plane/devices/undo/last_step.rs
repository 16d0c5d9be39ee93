//! The file `last-step.json`, beside the ring files. It exists while a step is being backfilled.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context, Result};
use kodiak_ring::RingBuilder;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::data;
use crate::config::settings::Settings;
use crate::object_plane::ring_files::{self, RingFile};

/// The rings that the last step has changed.
#[derive(Serialize, Deserialize)]
pub struct LastStep {
    rings: Vec<ChangedRing>,
}

#[derive(Serialize, Deserialize)]
struct ChangedRing {
    /// In the order of [`ring_files::load`].
    position: usize,
    /// The ring file in hex, with its checksum.
    before: String,
    /// The digest of the ring that the step led to. Any other ring is not taken back.
    after: String,
}

fn digest(ring: &RingBuilder) -> String {
    hex::encode(Sha256::digest(ring.to_bytes()))
}

/// `None` on a cluster member.
fn path(settings: &Settings) -> Option<PathBuf> {
    let ring = settings.cluster.account_ring.as_ref().filter(|_| settings.cluster.folder.is_none())?;
    Some(ring.with_file_name("last-step.json"))
}

impl LastStep {
    /// To be called before the `changed` rings are saved.
    pub fn record(settings: &Settings, changed: &[RingFile]) -> Result<()> {
        let mut rings = Vec::new();
        for (position, old) in ring_files::load(settings)?.into_iter().enumerate() {
            if let Some(new) = changed.iter().find(|new| new.path == old.path) {
                let before = hex::encode(old.ring.to_bytes());
                rings.push(ChangedRing { position, before, after: digest(&new.ring) });
            }
        }
        let path = path(settings).context("this node has no ring files")?;
        data::write_secret(&path, &serde_json::to_vec(&LastStep { rings })?)
    }

    /// The rings from before the step by position, except those that have changed again.
    pub fn previous_rings(settings: &Settings) -> Result<BTreeMap<usize, RingFile>> {
        let Some(path) = path(settings).filter(|path| path.exists()) else { return Ok(BTreeMap::new()) };
        let damaged = || format!("cannot use {}, so the step cannot be taken back", path.display());
        let content = std::fs::read(&path).with_context(damaged)?;
        let step: LastStep = serde_json::from_slice(&content).with_context(damaged)?;

        let files = ring_files::load(settings)?;
        let mut previous = BTreeMap::new();
        for ChangedRing { position, before, after } in step.rings {
            if let Some(file) = files.get(position).filter(|file| digest(&file.ring) == after) {
                let bytes = hex::decode(before).with_context(damaged)?;
                let ring = RingBuilder::from_bytes(&bytes).with_context(damaged)?;
                previous.insert(position, RingFile { path: file.path.clone(), ring });
            }
        }
        Ok(previous)
    }

    pub fn can_be_undone(settings: &Settings) -> bool {
        LastStep::previous_rings(settings).is_ok_and(|rings| !rings.is_empty())
    }

    pub fn forget(settings: &Settings) -> Result<()> {
        let Some(path) = path(settings) else { return Ok(()) };
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot delete {}", path.display())),
        }
    }
}

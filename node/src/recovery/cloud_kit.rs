//! Makes one member's recovery kit enough for every member of a cloud that `kodiak setup` has created.
//!
//! A member has a key and a configuration of its own, which another member's kit lacks. So each member keeps its own
//! kit on its devices. It is encrypted with a key derived from the cluster's `ca.key`, which is in every kit and in
//! every data directory. The copy therefore reveals nothing to a thief who does not have the data directory anyway.
//!
//! | bytes | content |
//! | --- | --- |
//! | 18 | `kodiak node kit 1` and a newline |
//! | 24 | nonce |
//! | the rest | JSON, encrypted with XChaCha20-Poly1305 |

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead, KeyInit};

use super::kit::{self, HOME, Kit};
use crate::config::data;
use crate::config::settings::Settings;
use crate::mirror::{KIT, Mirror};

/// The presence of this file in the cluster's folder turns the copies on.
pub(super) const MARKER: &str = "cloud-kit";
/// In place of a fingerprint in the receipt: another member has written the kit.
pub(super) const ELSEWHERE: &str = "another member";
const MAGIC: &[u8] = b"kodiak node kit 1\n";

/// From its next start, the member keeps its kit on its devices.
pub fn enable(settings: &Settings) -> Result<()> {
    data::write_secret(&settings.state_file(MARKER), b"This member keeps an encrypted kit on its devices.\n")
}

fn is_enabled(settings: &Settings) -> bool {
    settings.cluster.folder.is_some() && settings.state_file(MARKER).exists()
}

fn cipher(kit: &Kit) -> Option<XChaCha20Poly1305> {
    let authority = kit.files.get(&Path::new(HOME).join("ca.key"))?;
    Some(XChaCha20Poly1305::new(&blake3::derive_key("kodiak node kit", authority.trim_ascii()).into()))
}

/// Writes the node's present kit to its devices. It blocks, and logs a failure.
pub(crate) fn keep_on_devices(settings: &Settings, mirror: &Mirror) {
    if !is_enabled(settings) {
        return;
    }
    match copy(settings) {
        // An empty file replaces an outdated copy, which a restore would prefer to the node's own kit.
        Ok(copy) => mirror.keep_kit(copy.unwrap_or_default()),
        Err(error) => tracing::warn!("failed to copy the node's kit to its devices: {error:#}"),
    }
}

/// The content of [`KIT`], or `None` if this node needs a kit of its own.
fn copy(settings: &Settings) -> Result<Option<Vec<u8>>> {
    if !is_enabled(settings) {
        return Ok(None);
    }
    let kit = Kit::collect(settings.layers.file().parent().unwrap_or(Path::new(".")), settings)?;
    // An operator who keeps a secret outside the data directory does not want it beside the data.
    if kit.has_outside_files() {
        return Ok(None);
    }

    let nonce: [u8; 24] = rand::random();
    let cipher = cipher(&kit).context("the kit has no ca.key")?;
    let text = cipher.encrypt(&nonce.into(), serde_json::to_vec(&kit)?.as_slice());
    Ok(Some([MAGIC, &nonce, &text.ok().context("cannot encrypt the kit")?].concat()))
}

/// The newest kit on these disks that the cloud's kit can decrypt.
pub(super) fn find(cloud: &Kit, disks: &[PathBuf]) -> Option<Kit> {
    let cipher = cipher(cloud)?;
    let read = |disk: &PathBuf| {
        let path = disk.join(KIT);
        let content = std::fs::read(&path).ok()?;
        let (nonce, text) = content.strip_prefix(MAGIC)?.split_first_chunk::<24>()?;
        let kit = Kit::parse(&cipher.decrypt(&(*nonce).into(), text).ok()?).ok()?;
        Some((path.metadata().ok()?.modified().ok()?, kit))
    };
    disks.iter().filter_map(read).max_by_key(|(written, _)| *written).map(|(_, kit)| kit)
}

/// Whether this member knows of a kit that serves the whole cloud.
pub(crate) fn is_written(settings: &Settings) -> bool {
    is_enabled(settings) && settings.state_file(kit::RECEIPT).exists()
}

/// Records that another member knows of a kit, so that this one still does when that member is lost.
pub(crate) fn note_written(settings: &Settings) {
    if is_enabled(settings) && !is_written(settings) {
        // Without the record, the reminder only stays.
        let _ = kit::record(settings, ELSEWHERE);
    }
}

/// Whether another member's kit can rebuild this node.
pub(super) fn covers(settings: &Settings) -> bool {
    copy(settings).is_ok_and(|copy| copy.is_some())
}

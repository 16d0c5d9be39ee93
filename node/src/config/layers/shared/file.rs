//! The file `shared-settings`, which holds a node's copy of the [`History`].
//!
//! | bytes | content |
//! | --- | --- |
//! | 25 | `kodiak shared settings 1` and a newline |
//! | 24 | nonce |
//! | the rest | JSON, encrypted with XChaCha20-Poly1305 under a key that is derived from the placement key |

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead, KeyInit};

use super::history::History;
use super::keys;
use crate::config::data;
use crate::config::settings::Settings;

pub const FILE: &str = "shared-settings";
/// The directory beside [`FILE`] for the CA files and key sets among the settings.
const NAMED_FILES: &str = "shared-files";
const MAGIC: &[u8] = b"kodiak shared settings 1\n";
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// `placement_key` is the content of that file.
fn cipher(placement_key: &[u8]) -> XChaCha20Poly1305 {
    let digits = placement_key.trim_ascii().to_ascii_lowercase();
    XChaCha20Poly1305::new(&blake3::derive_key("kodiak shared settings", &digits).into())
}

pub fn decrypt(placement_key: &[u8], content: &[u8]) -> Option<History> {
    let (nonce, text) = content.strip_prefix(MAGIC)?.split_first_chunk::<24>()?;
    serde_json::from_slice(&cipher(placement_key).decrypt(&(*nonce).into(), text).ok()?).ok()
}

/// Where a node keeps a file with this content, relative to [`FILE`].
pub fn path_of(content: &str) -> PathBuf {
    Path::new(NAMED_FILES).join(&blake3::hash(content.as_bytes()).to_hex()[..16])
}

/// The contents of the files among the present values.
pub fn named_files(history: &History) -> Vec<String> {
    let files = history
        .values()
        .into_iter()
        .filter(|(key, _)| keys::parse(key).is_ok_and(|it| keys::holds_file(&it)));
    files.filter_map(|(_, (text, _))| Some(text.parse::<toml::Value>().ok()?.as_str()?.to_owned())).collect()
}

/// The copy of one node. All its methods block.
#[derive(Clone)]
pub struct SharedFile {
    pub path: PathBuf,
    placement_key: PathBuf,
}

impl SharedFile {
    pub fn of(settings: &Settings) -> SharedFile {
        SharedFile { path: settings.state_file(FILE), placement_key: settings.cluster.placement_key.clone() }
    }

    pub fn folder(&self) -> Result<PathBuf> {
        Ok(std::path::absolute(self.path.with_file_name("."))?)
    }

    fn key(&self) -> Result<Vec<u8>> {
        std::fs::read(&self.placement_key)
            .with_context(|| format!("cannot read {}", self.placement_key.display()))
    }

    /// It is empty if there is no file. A node that was converted to a member still has it in the old place.
    pub fn read(&self) -> Result<History> {
        match self.read_copy(&self.path)? {
            Some(history) => Ok(history),
            None => Ok(self.read_copy(&self.placement_key.with_file_name(FILE))?.unwrap_or_default()),
        }
    }

    /// The merged copies on the node's devices. A disk that hangs is left out.
    pub fn read_devices(&self, settings: &Settings) -> History {
        let (sender, copies) = channel();
        for device in &settings.storage.devices {
            let (sender, file, path) = (sender.clone(), self.clone(), device.path.join(FILE));
            std::thread::spawn(move || {
                file.read_copy(&path).ok().flatten().map(|copy| sender.send(copy).is_ok())
            });
        }
        drop(sender);

        let (mut history, begun) = (History::default(), Instant::now());
        while let Ok(copy) = copies.recv_timeout(DISK_TIMEOUT.saturating_sub(begun.elapsed())) {
            history.merge(copy);
        }
        history
    }

    /// The file, with what the devices add to it. A damaged file is an error only if no device has a copy.
    pub fn read_newest(settings: &Settings) -> Result<History> {
        let file = SharedFile::of(settings);
        let (read, mut history) = (file.read(), file.read_devices(settings));
        if history.is_empty() {
            return read;
        }
        history.merge(read.unwrap_or_default());
        Ok(history)
    }

    pub fn read_copy(&self, file: &Path) -> Result<Option<History>> {
        let content = match std::fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            content => content.with_context(|| format!("cannot read {}", file.display()))?,
        };
        decrypt(&self.key()?, &content).map(Some).with_context(|| {
            format!(
                "cannot decrypt {} with {}: one of them is damaged, or belongs to another cloud",
                file.display(),
                self.placement_key.display()
            )
        })
    }

    pub fn encrypt(&self, history: &History) -> Result<Vec<u8>> {
        let nonce: [u8; 24] = rand::random();
        let text = cipher(&self.key()?).encrypt(&nonce.into(), serde_json::to_vec(history)?.as_slice());
        Ok([MAGIC, &nonce, &text.ok().context("cannot encrypt the shared settings")?].concat())
    }

    /// Writes what is missing or differs.
    pub fn write(&self, history: &History) -> Result<()> {
        if history.is_empty() {
            return Ok(());
        }
        self.write_named_files(history)?;
        if self.read_copy(&self.path).ok().flatten().as_ref() != Some(history) {
            data::write_secret(&self.path, &self.encrypt(history)?)?;
            self.give_to_node(&self.path)?;
        }
        Ok(())
    }

    pub fn write_named_files(&self, history: &History) -> Result<()> {
        let folder = self.path.with_file_name(NAMED_FILES);
        for content in named_files(history) {
            let file = self.path.with_file_name(path_of(&content));
            if std::fs::read(&file).ok().as_deref() != Some(content.as_bytes()) {
                data::make_folder(&folder)?;
                data::write_secret(&file, content.as_bytes())?;
                self.give_to_node(&folder).and(self.give_to_node(&file))?;
            }
        }
        Ok(())
    }

    /// Call it only at a start, because a running node may still use older settings.
    pub fn remove_unused_files(&self, history: &History) {
        let used =
            Vec::from_iter(named_files(history).iter().map(|it| self.path.with_file_name(path_of(it))));
        let entries =
            std::fs::read_dir(self.path.with_file_name(NAMED_FILES)).into_iter().flatten().flatten();
        for file in entries.map(|entry| entry.path()).filter(|file| !used.contains(file)) {
            // A file that stays is harmless.
            let _ = std::fs::remove_file(file);
        }
    }

    /// The node must be able to read what root has written.
    fn give_to_node(&self, file: &Path) -> Result<()> {
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::lchown(file, Some(self.folder()?.metadata()?.uid()), None)?;
        }
        Ok(())
    }
}

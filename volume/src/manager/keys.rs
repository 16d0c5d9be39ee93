//! Keys of encrypted volumes. Each has its own, which is in the database only sealed; snapshots, copies and backups have the
//! key of what they were made of, since their bytes are its bytes.

use kodiak_service::db::{Connection, Select};
use kodiak_service::{Error, Result, values};
use rand::Rng;

use super::Volumes;
use super::volumes::Source;
use crate::model::{Backup, VolumeType};
use crate::tasks::{KEY, SEAL};

impl Volumes {
    /// Whether there can be encrypted volumes.
    pub fn may_encrypt(&self) -> Result<()> {
        let text = "Encrypting volumes and backups requires [identity] to run in the same process.";
        self.vault.as_ref().map(drop).ok_or_else(|| Error::NotImplemented(text.into()))
    }

    /// The key of a volume that is to be made, sealed; none if its type wants none.
    pub(super) fn key_for(&self, kind: &VolumeType, source: &Source) -> Result<Option<String>> {
        let of_source = match source {
            Source::Image(image) if image.key.is_some() => {
                self.check_key(image.key.as_deref().unwrap_or_default())?;
                &image.key
            }
            Source::Nothing | Source::Image(_) if kind.encryption.is_empty() => return Ok(None),
            Source::Nothing | Source::Image(_) => return self.new_key(KEY).map(Some),
            Source::Volume(volume) => &volume.sealed_key,
            Source::Snapshot(snapshot) => &snapshot.sealed_key,
            Source::Backup(backup) => &backup.sealed_key,
        };
        same(of_source.is_some(), !kind.encryption.is_empty())?;
        Ok(of_source.clone())
    }

    /// Refuses a key that was not sealed here: anybody can write one to an image.
    fn check_key(&self, sealed: &str) -> Result<()> {
        self.may_encrypt()?;
        let opened = self.vault.as_ref().and_then(|vault| vault.unseal(KEY, sealed).ok());
        let foreign =
            || Error::invalid("Invalid image: Its encryption key does not belong to this deployment.");
        opened.map(drop).ok_or_else(foreign)
    }

    /// What a project's backups are sealed with, sealed itself. It has one for as long as it has such a backup, so that what
    /// several have in common is stored once.
    pub(super) async fn seal_of(&self, db: &mut Connection, project: &str) -> Result<String> {
        let sealed = Select::<Backup>::new().equal("project_id", project).and("seal IS NOT NULL", values![]);
        match sealed.first(db).await?.and_then(|backup| backup.seal) {
            Some(seal) => Ok(seal),
            None => self.new_key(SEAL),
        }
    }

    fn new_key(&self, purpose: &str) -> Result<String> {
        self.may_encrypt()?;
        let mut key = [0; 32];
        rand::rng().fill_bytes(&mut key);
        let vault = self.vault.as_ref().ok_or_else(|| Error::internal("encryption requires [identity]"))?;
        vault.seal(purpose, hex::encode(key).as_bytes())
    }
}

/// Refuses bytes that are encrypted where such are not wanted, or the other way round.
pub(super) fn same(has: bool, wanted: bool) -> Result<()> {
    let are = |encrypted| if encrypted { "encrypted" } else { "not encrypted" };
    if has == wanted {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Invalid volume type: The source data is {}, but volumes of this type are {}.",
        are(has),
        are(wanted)
    )))
}

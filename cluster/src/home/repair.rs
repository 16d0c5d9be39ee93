//! Replaces damaged files of a member's folder, from their copies on its disks or from its other files.

use std::io::ErrorKind;
use std::path::PathBuf;

use time::OffsetDateTime;

use super::{Home, HomeError};
use crate::disk::{DiskError, Slot};
use crate::{Authority, ClusterId, Credentials, NodeCertificate, NodeKey, StoreError, file, store};

/// A key that the node cannot replace by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The cluster's CA cannot sign.
    #[error(
        "ca.pem or ca.key in {folder} is missing, damaged or another cluster's ({problem}). Copy both files from \
         another node of the cluster, or take them from the recovery kit with `kodiak recovery extract`"
    )]
    Authority {
        /// The member's folder.
        folder: PathBuf,
        /// What failed.
        problem: String,
    },
    /// The node's private key is not the one in the cluster map.
    #[error(
        "{0} is missing, damaged or another node's. Put this node's file back, or take it from its recovery kit \
         with `kodiak recovery extract`"
    )]
    NodeKey(PathBuf),
    /// A file cannot be written.
    #[error(transparent)]
    Home(#[from] HomeError),
}

impl Home {
    /// Replaces the register with `copy` if it is missing, damaged or another cluster's. Returns whether it was.
    ///
    /// # Errors
    /// When the copy is damaged too, or the file cannot be written.
    pub fn restore_register(&self, copy: &[u8]) -> Result<bool, HomeError> {
        let path = self.register();
        let cluster = store::read(copy, &path)?.map().cluster;

        match crate::Stored::open(&path, cluster) {
            Err(StoreError::Damaged(_) | StoreError::OtherCluster { .. }) => {}
            Err(StoreError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
            // A newer format or a lack of permissions is no damage. Opening the folder reports it.
            _ => return Ok(false),
        }
        file::replace(&path, copy).map_err(|source| HomeError::Io { path, source })?;
        Ok(true)
    }

    /// Replaces the list of disks with `copy` if it is missing or damaged. Returns whether it was.
    ///
    /// # Errors
    /// When the copy is damaged too, or the file cannot be written.
    pub fn restore_disks(
        &self,
        copy: &[u8],
        cluster: ClusterId,
        node: &str,
        slots: &[Slot],
    ) -> Result<bool, DiskError> {
        let path = self.disk_list();
        match self.disks(cluster, node) {
            Ok(_) if !path.exists() => {}
            Err(DiskError::Io { source, .. }) if source.kind() == ErrorKind::InvalidData => {}
            _ => return Ok(false),
        }
        file::replace(&path, copy).map_err(|source| DiskError::Io { path, source })?;

        // The copy lacks the last starts if they ended early. A disk that is still wrong is reported when it is opened.
        let mut disks = self.disks(cluster, node)?;
        for slot in slots {
            if disks.devices().any(|name| name == slot.device) {
                let _ = disks.catch_up(slot);
            }
        }
        Ok(true)
    }

    /// Issues the node's certificate again if it does not certify the node's key. Returns whether it did.
    ///
    /// # Errors
    /// When the CA or the node's key is wrong too.
    pub fn restore_certificate(&self, node: &str) -> Result<bool, RepairError> {
        let path = self.register();
        // Opening the folder reports a register that cannot be read.
        let Some(register) = std::fs::read(&path).ok().and_then(|bytes| store::read(&bytes, &path).ok())
        else {
            return Ok(false);
        };
        let map = register.map();

        let wrong_key = || RepairError::NodeKey(self.path.join("node.key"));
        let key =
            self.read("node.key").ok().and_then(|pem| NodeKey::load(&pem).ok()).ok_or_else(wrong_key)?;
        let (authority, issued) = self.issue(map.cluster, node, &key).map_err(|error| {
            RepairError::Authority { folder: self.path.clone(), problem: error.to_string() }
        })?;
        if self.read("node.pem").is_ok_and(|pem| verify(&authority, &pem, &key).is_ok()) {
            return Ok(false);
        }

        if map.member(node).is_none_or(|member| member.key != key.digest()) {
            return Err(wrong_key());
        }
        self.save_certificate(&issued)?;
        Ok(true)
    }

    /// A new certificate. It verifies only if the CA's two files belong together.
    fn issue(&self, cluster: ClusterId, node: &str, key: &NodeKey) -> Result<(Authority, String), Problem> {
        let authority = Authority::load(&self.read("ca.pem")?, &self.read("ca.key")?)?;
        let issued = authority.sign(cluster, node, key, OffsetDateTime::now_utc())?;
        verify(&authority, &issued, key)?;
        Ok((authority, issued))
    }
}

type Problem = Box<dyn std::error::Error>;

/// Checks that the CA has signed a certificate for `key`. It may have expired, since a start renews it.
fn verify(authority: &Authority, pem: &str, key: &NodeKey) -> Result<(), Problem> {
    let certificate = NodeCertificate::read_pem(pem)?;
    Ok(Credentials::new(authority.pem(), pem, &key.pem())?.verify_own(&certificate)?)
}

//! Encrypts an upload before its bytes enter a block, so that scratch blocks are encrypted too.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{Directory, Extent, ObjectPath};

use super::Upload;
use crate::store::encryption::chunks::{self, Cipher, Encryptor};
use crate::store::encryption::{DataKey, Scheme};
use crate::store::{Store, StoreError};

/// The state of an encrypted upload.
pub(super) struct Encrypting {
    key: Source,
    /// Set once the upload has outgrown its record.
    cipher: Option<Arc<Cipher>>,
    /// Taken during a write. A write that fails or is cancelled loses it, which ends the upload.
    encryptor: Option<Encryptor>,
}

enum Source {
    Pending(Scheme),
    Ready(DataKey),
}

impl Encrypting {
    fn new(key: Source) -> Box<Encrypting> {
        Box::new(Encrypting { key, cipher: None, encryptor: None })
    }

    /// Applies `proxy.encryption.always`. Kodiak's own accounts are exempt: a part follows its multipart upload.
    pub(super) fn by_default(store: &Store, path: &ObjectPath) -> Option<Box<Encrypting>> {
        let applies = store.always_encrypts() && !path.account().starts_with('\0');
        applies.then(|| Encrypting::new(Source::Pending(Scheme::Managed)))
    }

    async fn key(&mut self, store: &Store) -> Result<DataKey, StoreError> {
        let key = match &self.key {
            Source::Ready(key) => return Ok(key.clone()),
            Source::Pending(scheme) => store.new_data_key(scheme.clone(), None).await?,
        };
        self.key = Source::Ready(key.clone());
        Ok(key)
    }
}

impl Upload {
    /// Applies the container's default encryption. Call this before the first write.
    pub fn in_container(self, container: &Directory) -> Result<Upload, StoreError> {
        let scheme = self.blocks.store.default_scheme(container)?;
        Ok(self.with_scheme(scheme))
    }

    /// Encrypts with a new data key, if there is a scheme. Call this before the first write.
    pub(in crate::store) fn with_scheme(self, scheme: Option<Scheme>) -> Upload {
        self.encrypting_with(scheme.map(Source::Pending))
    }

    /// Encrypts with this key, if there is one. Call this before the first write.
    #[doc(hidden)]
    pub fn with_key(self, key: Option<DataKey>) -> Upload {
        self.encrypting_with(key.map(Source::Ready))
    }

    fn encrypting_with(mut self, key: Option<Source>) -> Upload {
        debug_assert_eq!(self.written, 0, "the encryption is chosen before the first write");
        self.encrypting = key.map(Encrypting::new).or(self.encrypting);
        self
    }

    pub(super) fn cipher(&self) -> Option<&Arc<Cipher>> {
        self.encrypting.as_ref()?.cipher.as_ref()
    }

    /// Passes content on to the blocks, chunk by chunk. With `last`, the incomplete chunk follows.
    pub(super) async fn encrypt(&mut self, mut content: &[u8], last: bool) -> Result<(), StoreError> {
        let Some(state) = &mut self.encrypting else { return self.fill(content).await };
        if state.cipher.is_none() {
            let cipher = Arc::new(state.key(&self.blocks.store).await?.cipher(self.blocks.data));
            state.encryptor = Some(Encryptor::new(cipher.clone()));
            state.cipher = Some(cipher);
        }
        let failed = || StoreError::Unavailable("the upload already failed".into());
        let mut encryptor = state.encryptor.take().ok_or_else(failed)?;
        while !content.is_empty() {
            if let Some(chunk) = encryptor.push(&mut content) {
                self.fill(chunk).await?;
            }
        }
        if last {
            self.fill(encryptor.finish()).await?;
        } else if let Some(state) = &mut self.encrypting {
            state.encryptor = Some(encryptor);
        }
        Ok(())
    }

    /// The one extent of this upload, or none if it is empty.
    pub(super) fn extents(&self) -> Vec<Extent> {
        let len = if self.encrypting.is_some() { chunks::stored_len(self.written) } else { self.written };
        if len == 0 { Vec::new() } else { vec![Extent { data: self.blocks.data, len }] }
    }

    /// Replaces inline content by the extent's ID and its chunks. Returns the headers for the record.
    pub(super) async fn seal(
        &mut self,
        inline: &mut Vec<Bytes>,
    ) -> Result<Vec<(String, String)>, StoreError> {
        let extents = self.extents();
        let Some(state) = &mut self.encrypting else { return Ok(Vec::new()) };
        let key = state.key(&self.blocks.store).await?;
        if let (None, [extent]) = (&state.cipher, &extents[..]) {
            let mut stored = Vec::with_capacity(extent.data.0.len() + extent.len as usize);
            stored.extend_from_slice(&extent.data.0);
            let mut encryptor = Encryptor::new(Arc::new(key.cipher(extent.data)));
            for piece in inline.drain(..) {
                let mut content = &piece[..];
                while !content.is_empty() {
                    stored.extend_from_slice(encryptor.push(&mut content).unwrap_or_default());
                }
            }
            stored.extend_from_slice(encryptor.finish());
            inline.push(stored.into());
        }
        Ok(key.headers(&extents))
    }
}

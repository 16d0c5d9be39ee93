//! Buckets that the operator asks for at start-up.

use std::sync::Arc;

use crate::access::BUCKET_CREATOR;
use crate::store::{BucketNames, Store, StoreError, valid_bucket_name};

impl Store {
    /// Whether S3 allows a new bucket of this name.
    pub fn is_valid_bucket_name(name: &str) -> bool {
        valid_bucket_name(name)
    }

    /// Creates a private bucket for `user` in the default storage policy. An existing bucket stays as it is.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if bucket names are global and another account has this one.
    pub async fn ensure_bucket(
        self: &Arc<Self>,
        account: &str,
        user: &str,
        name: &str,
    ) -> Result<(), StoreError> {
        match self.container(account, name).await {
            Err(StoreError::NoContainer) => {}
            Err(error) => return Err(error),
            Ok(_) => return self.ensure_listed(account, name).await,
        }
        if self.bucket_names() == BucketNames::Global && !self.claim_bucket_name(account, name).await? {
            return Err(StoreError::Refused("another account has a bucket of this name".into()));
        }
        let headers = vec![(BUCKET_CREATOR.to_owned(), user.to_owned())];
        self.create_bucket(account, name, self.policies().default_index(), headers).await.map(drop)
    }
}

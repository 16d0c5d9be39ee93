//! Creates, lists and revokes the limited keys of the caller's account.

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_auth::Principal;
use kodiak_aws::S3Error;
use kodiak_storage_api::ListQuery;
use kodiak_store::request::iso_millis;
use kodiak_store::store::{BucketSetting, Store, StoreError};
use serde::Serialize;
use time::UtcOffset;
use time::format_description::well_known::Rfc3339;

use super::{
    ACCOUNT, KeyRecord, LimitedKey, RANDOM_BYTES, StoredKey, Terms, has_passed, id_prefix, is_limited,
    stored_key,
};
use crate::Iam;

/// The most keys of one account.
const MAX_KEYS: usize = 1_000;
/// That of the longest object key.
const MAX_PREFIX_BYTES: usize = 1024;
const MAX_DESCRIPTION_BYTES: usize = 256;
/// The number of records that a listing reads at once.
const CONCURRENT_READS: usize = 16;

/// A key in a response.
#[derive(Serialize)]
pub struct KeyView {
    #[serde(flatten)]
    key: LimitedKey,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// The access key that created it no longer works.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ended: bool,
}

pub fn invalid(why: String) -> S3Error {
    S3Error::invalid_argument(format!("Invalid key request: {why}."))
}

impl Terms {
    pub fn parse(text: &str) -> Result<Terms, S3Error> {
        let Terms { limits, expires } =
            serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        if limits.bucket.is_empty() || limits.bucket.contains(['/', '\0']) {
            return Err(S3Error::invalid_bucket_name().with("BucketName", limits.bucket));
        }
        for (name, value, max) in [
            ("prefix", &limits.prefix, MAX_PREFIX_BYTES),
            ("description", &limits.description, MAX_DESCRIPTION_BYTES),
        ] {
            if value.len() > max || value.contains(char::is_control) {
                return Err(invalid(format!(
                    "the {name} must have at most {max} bytes and no control characters"
                )));
            }
        }
        if limits.prefix.ends_with('*') {
            return Err(invalid("the prefix is not a pattern, so omit the final *".into()));
        }
        Ok(Terms { limits, expires })
    }
}

impl KeyRecord {
    fn describe(&self, access_key: String) -> KeyView {
        let (limits, user, created) = (self.terms.limits.clone(), self.user.clone(), self.created.clone());
        let key = LimitedKey { access_key, secret_key: None, limits, user, created };
        KeyView { key, expires: self.terms.expires.clone(), ended: false }
    }
}

impl Iam {
    /// `parent` is the access key with which `owner` has signed the request.
    pub async fn create_key(
        &self,
        owner: &Principal,
        parent: String,
        mut terms: Terms,
    ) -> Result<KeyView, S3Error> {
        let account = &owner.account;
        self.store.require_upgraded("limited keys").await?;
        terms.expires = self.checked_expiry(&terms).await?;
        self.store.container_record(account, &terms.limits.bucket).await?;
        if key_names(&self.store, account).await?.len() >= MAX_KEYS {
            return Err(S3Error::invalid_request(format!(
                "The account has {MAX_KEYS} keys. Revoke one first."
            )));
        }
        let keys = self.current_keys().await?;
        let access_key = id_prefix(account) + &hex::encode_upper(rand::random::<[u8; RANDOM_BYTES]>());
        crate::audit_resource(&access_key);
        kodiak_listener::audit::detail("bucket", &terms.limits.bucket);
        let created = iso_millis(self.store.clock().now());
        let record = KeyRecord {
            account: account.clone(),
            user: owner.user.clone(),
            parent,
            terms,
            created,
            key_version: keys.version.clone(),
        };
        let stored = serde_json::to_string(&record).map_err(|_| S3Error::internal())?;
        let policy = self.store.policies().default_index();
        self.store
            .create_container(ACCOUNT, &access_key, policy, vec![(StoredKey::HEADER.into(), stored)])
            .await?;
        tracing::info!(
            access_key,
            user = record.user,
            bucket = record.terms.limits.bucket,
            expires = record.terms.expires,
            "created a limited key"
        );
        let mut view = record.describe(access_key);
        view.key.secret_key = Some(keys.limited.secret_of(&view.key.access_key));
        Ok(view)
    }

    /// The expiry of a new key, in UTC.
    async fn checked_expiry(&self, terms: &Terms) -> Result<Option<String>, S3Error> {
        let Some(expiry) = terms.expiry().map_err(invalid)? else { return Ok(None) };
        let text = expiry.checked_to_offset(UtcOffset::UTC).and_then(|utc| utc.format(&Rfc3339).ok());
        let text = text.ok_or_else(|| invalid("the expiry is out of range".into()))?;
        if has_passed(&self.store, expiry) {
            return Err(invalid(format!("the expiry {text} is in the past")));
        }
        if !self.store.members_are_upgraded().await {
            return Err(S3Error::invalid_request(
                "Not every node is known to support keys that expire. Upgrade and start all nodes, or omit the expiry.",
            ));
        }
        Ok(Some(text))
    }

    pub async fn list_keys(&self, account: &str) -> Result<Vec<KeyView>, S3Error> {
        let reads =
            stream::iter(key_names(&self.store, account).await?).map(|name| self.describe_key(account, name));
        let keys: Vec<Option<KeyView>> = reads.buffered(CONCURRENT_READS).try_collect().await?;
        let mut keys: Vec<KeyView> = keys.into_iter().flatten().collect();
        keys.sort_by(|a, b| a.key.created.cmp(&b.key.created));
        Ok(keys)
    }

    /// `None` unless the key exists and belongs to `account`.
    async fn describe_key(&self, account: &str, access_key: String) -> Result<Option<KeyView>, StoreError> {
        let key = stored_key(&self.store, &access_key).await?.filter(|key| key.record.account == account);
        let Some(key) = key else { return Ok(None) };
        // The list must still work while identity is down.
        let ended = matches!(self.creator_of(&key.record).await, Ok(None));
        Ok(Some(KeyView { ended, ..key.record.describe(access_key) }))
    }
}

pub(crate) async fn key_names(store: &Store, account: &str) -> Result<Vec<String>, StoreError> {
    // Concurrent creations can exceed the limit slightly.
    let query = ListQuery { prefix: id_prefix(account), limit: 2 * MAX_KEYS, ..ListQuery::default() };
    let page = store.list_containers(ACCOUNT, query).await?;
    Ok(page.entries.iter().map(|entry| entry.name().to_owned()).collect())
}

/// Also repeats a revocation that appears to be done, because a failed one may have reached only one replica.
pub async fn revoke(store: &Store, account: &str, access_key: &str) -> Result<(), StoreError> {
    if !is_limited(access_key) || !access_key.starts_with(&id_prefix(account)) {
        return Err(StoreError::NoContainer);
    }
    let key = store.setting::<StoredKey>(&*store.container_record(ACCOUNT, access_key).await?)?;
    if key.is_some_and(|key| key.record.account != account) {
        return Err(StoreError::NoContainer);
    }
    crate::audit_resource(access_key);
    // This needs only a quorum. Deleting the container can need every replica.
    store.update_container(ACCOUNT, access_key, vec![(StoredKey::HEADER.into(), String::new())]).await?;
    tracing::info!(access_key, "revoked a limited key");
    if let Err(error) = store.delete_container(ACCOUNT, access_key).await {
        tracing::warn!(access_key, %error, "failed to delete the empty record of a revoked key");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kodiak_store::store::fixture::{Fixture, POLICY};

    #[test]
    fn earlier_releases_read_only_the_keys_that_never_expire() {
        let is_read = |request: &str| {
            let stored = serde_json::to_string(&Terms::parse(request).unwrap()).unwrap();
            serde_json::from_str::<super::super::KeyLimits>(&stored).is_ok()
        };
        assert!(is_read(r#"{"bucket": "b"}"#));
        assert!(!is_read(r#"{"bucket": "b", "expires": "2030-01-31T00:00:00Z"}"#));
    }

    #[tokio::test]
    async fn a_revocation_that_failed_halfway_is_repeated() {
        let store = Fixture::with(|_| {}).await.store;
        let access_key = id_prefix("a") + &"0".repeat(2 * RANDOM_BYTES);
        let removed = vec![(StoredKey::HEADER.into(), String::new())];
        store.create_container(ACCOUNT, &access_key, POLICY, removed).await.unwrap();
        assert_eq!(revoke(&store, "b", &access_key).await, Err(StoreError::NoContainer));
        assert_eq!(revoke(&store, "a", &access_key).await, Ok(()));
        assert_eq!(revoke(&store, "a", &access_key).await, Err(StoreError::NoContainer));
    }
}

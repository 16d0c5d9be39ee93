//! The master keys, stored as headers of a container that no client can name.
//!
//! Each key version is one header with a random name, and none is ever removed. Replicas merge headers by name, so
//! concurrent changes on several nodes cannot lose a key, whatever the consistency mode of the storage policies.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_storage_api::HeaderValue;
use rand::Rng;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::KeyError;
use super::key::Key;
use crate::boxed;
use crate::store::{Store, StoreError};

const ACCOUNT: &str = "\0keyring";
const CONTAINER: &str = "keys";
const HEADER_PREFIX: &str = "x-container-sysmeta-key-";
/// The key of SSE-S3, and of SSE-KMS requests that name none. Its first use creates it.
pub(super) const DEFAULT_KEY: &str = "default";
const MAX_NAME: usize = 64;
/// Versions of all keys together. A node that encrypts reads them all once a lease.
const MAX_VERSIONS: usize = 2000;
/// How long a node encrypts with the versions it knows before it reads the keyring again.
const LEASE: Duration = Duration::from_millis(500);
/// How long a rotation waits for leases to end. Clocks may run at rates that differ by half.
const OUTLAST: Duration = Duration::from_millis(750);

/// Times a rewrap starts again because another node has changed the keyring meanwhile.
const REWRAP_ATTEMPTS: usize = 8;

/// Identifies one version of a master key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionId(pub(super) [u8; 8]);

impl VersionId {
    fn parse(text: &str) -> Option<VersionId> {
        let mut id = VersionId::default();
        hex::decode_to_slice(text, &mut id.0).ok().map(|()| id)
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

/// One version of a master key, as it is stored and exported. It is useless without the root key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct KeyVersion {
    /// The name of the key.
    pub name: String,
    /// 16 hex digits.
    pub id: String,
    /// Microseconds since 1970. The latest active version of a name encrypts new objects.
    pub created: u64,
    /// Set once a majority of the replicas has the key. A version whose creation failed stays inactive.
    pub active: bool,
    wrapped: String,
}

impl KeyVersion {
    fn associated(&self) -> Vec<u8> {
        format!("{} {} {}", self.id, self.created, self.name).into_bytes()
    }

    fn wrapping(mut self, key: &Key, root: &Key) -> KeyVersion {
        self.wrapped = STANDARD.encode(root.wrap(key, &self.associated()));
        self
    }

    fn open(&self, roots: &[Key]) -> Option<Opened> {
        let (wrapped, associated) = (STANDARD.decode(&self.wrapped).ok()?, self.associated());
        let open =
            |root: &Key| Some(Opened { key: root.unwrap_key(&wrapped, &associated)?, root: root.clone() });
        roots.iter().find_map(open)
    }

    fn wrong_root(&self) -> KeyError {
        KeyError::Unavailable(format!(
            "no root key of this node opens version {} of the key '{}'. Restore the file that \
             proxy.encryption.root_key named when the keyring was last wrapped",
            self.id, self.name
        ))
    }
}

/// A master key and the root key that wraps it.
#[derive(Clone)]
struct Opened {
    key: Key,
    root: Key,
}

struct Snapshot {
    /// Ordered by age.
    versions: Vec<(VersionId, KeyVersion)>,
    /// When the read began.
    read_at: Instant,
}

impl Snapshot {
    fn latest(&self, name: &str) -> Option<&(VersionId, KeyVersion)> {
        self.versions.iter().rfind(|(_, version)| version.active && version.name == name)
    }

    fn get(&self, id: VersionId) -> Option<&KeyVersion> {
        self.versions.iter().find(|(stored, _)| *stored == id).map(|(_, version)| version)
    }
}

/// What this node knows of the keyring.
#[derive(Default)]
pub(super) struct KeyringCache {
    snapshot: ArcSwapOption<Snapshot>,
    /// A version's key never changes, so entries stay valid.
    keys: parking_lot::RwLock<BTreeMap<VersionId, Key>>,
    reading: Mutex<()>,
    changing: Mutex<()>,
}

impl Store {
    /// Lists all versions of all master keys, oldest first. Fails if this node cannot unwrap one of them.
    pub async fn list_keys(&self) -> Result<Vec<KeyVersion>, KeyError> {
        let keyring = self.keyring(Duration::ZERO).await?;
        self.open_all(&keyring)?;
        Ok(keyring.versions.iter().map(|(_, version)| version.clone()).collect())
    }

    /// Creates a master key. Every node can use it once this returns.
    pub async fn create_key(&self, name: &str) -> Result<KeyVersion, KeyError> {
        check_name(name)?;
        let _changing = self.encryption.keyring.changing.lock().await;
        let keyring = self.keyring(Duration::ZERO).await?;
        if keyring.latest(name).is_some() {
            return Err(KeyError::Invalid(format!("the key '{name}' already exists")));
        }
        self.add_version(&keyring, name).await
    }

    /// Adds a version to a master key. Every node encrypts with it once this returns. Older versions still decrypt.
    pub async fn rotate_key(&self, name: &str) -> Result<KeyVersion, KeyError> {
        let changing = self.encryption.keyring.changing.lock().await;
        let keyring = self.keyring(Duration::ZERO).await?;
        if name != DEFAULT_KEY && keyring.latest(name).is_none() {
            return Err(KeyError::NoSuchKey(name.to_owned()));
        }
        let version = self.add_version(&keyring, name).await?;
        drop(changing);
        sleep(OUTLAST).await;
        Ok(version)
    }

    /// Wraps all master keys with this node's preferred root key, and returns them.
    pub async fn rewrap_keys(&self) -> Result<Vec<KeyVersion>, KeyError> {
        let _changing = self.encryption.keyring.changing.lock().await;
        let root = self.preferred_root()?;
        for attempt in 0..REWRAP_ATTEMPTS {
            let keyring = self.keyring(Duration::ZERO).await?;
            let is_done = self.open_all(&keyring)?.iter().all(|opened| opened.root.expose() == root.expose());
            // The first read may show an earlier rewrap that reached only one replica.
            if is_done && (attempt > 0 || keyring.versions.is_empty()) {
                return Ok(keyring.versions.iter().map(|(_, version)| version.clone()).collect());
            }
            // The fence keeps this write from deactivating a version that another node activates meanwhile.
            let fence = self.fence(&format!("{ACCOUNT}/{CONTAINER}")).await?;
            let versions = parse_versions(&fence.record.headers)?;
            let versions = self.rewrapped(versions.iter().map(|(_, version)| version), &root)?;
            self.write_at(&fence, headers_of(&versions)?).await?;
        }
        Err(StoreError::lost_race().into())
    }

    fn rewrapped<'v>(
        &self,
        versions: impl Iterator<Item = &'v KeyVersion>,
        root: &Key,
    ) -> Result<Vec<KeyVersion>, KeyError> {
        let roots = self.encryption.root_keys()?;
        let rewrap = |version: &KeyVersion| {
            let opened = version.open(&roots).ok_or_else(|| version.wrong_root())?;
            Ok(version.clone().wrapping(&opened.key, root))
        };
        versions.map(rewrap).collect()
    }

    /// Adds the versions of a backup that the keyring lacks, and returns them. No stored version changes.
    pub async fn import_keys(&self, backup: Vec<KeyVersion>) -> Result<Vec<KeyVersion>, KeyError> {
        let _changing = self.encryption.keyring.changing.lock().await;
        let keyring = self.keyring(Duration::ZERO).await?;
        let (roots, root) = (self.encryption.root_keys()?, self.root_in_use(&keyring)?);
        let mut missing = BTreeMap::new();
        for version in backup {
            let invalid = || KeyError::Invalid("a key version in the backup has an invalid ID".into());
            let id = VersionId::parse(&version.id).ok_or_else(invalid)?;
            if keyring.get(id).is_none() {
                let opened = version.open(&roots).ok_or_else(|| version.wrong_root())?;
                missing.insert(id, version.wrapping(&opened.key, &root));
            }
        }
        check_count(keyring.versions.len() + missing.len())?;
        let missing: Vec<KeyVersion> = missing.into_values().collect();
        self.store_new_versions(&missing).await?;
        Ok(missing)
    }

    /// The version that encrypts new objects.
    #[boxed]
    pub(super) async fn current_key(&self, name: &str) -> Result<(VersionId, Key), KeyError> {
        let mut keyring = self.keyring(LEASE).await?;
        if keyring.latest(name).is_none() {
            keyring = self.keyring(Duration::ZERO).await?;
        }
        if name == DEFAULT_KEY && keyring.latest(name).is_none() {
            let _changing = self.encryption.keyring.changing.lock().await;
            keyring = self.keyring(Duration::ZERO).await?;
            if keyring.latest(name).is_none() {
                self.add_version(&keyring, name).await?;
                keyring = self.keyring(Duration::ZERO).await?;
            }
        }
        let (id, version) = keyring.latest(name).ok_or_else(|| KeyError::NoSuchKey(name.to_owned()))?;
        Ok((*id, self.unwrapped(*id, version)?))
    }

    /// A key for another purpose than the encryption of objects, derived from the version `id` of a master key.
    #[doc(hidden)]
    pub async fn derived_key(
        &self,
        id: &str,
        purpose: &str,
    ) -> Result<zeroize::Zeroizing<[u8; 32]>, KeyError> {
        let invalid = || KeyError::Unavailable(format!("{id:?} is not a key version"));
        let master = self.master_key(VersionId::parse(id).ok_or_else(invalid)?).await?;
        Ok(zeroize::Zeroizing::new(*master.derive(purpose, &[]).expose()))
    }

    /// The version that an object was encrypted with.
    pub(super) async fn master_key(&self, id: VersionId) -> Result<Key, KeyError> {
        let cached = self.encryption.keyring.keys.read().get(&id).cloned();
        if let Some(key) = cached {
            return Ok(key);
        }
        let keyring = self.keyring(Duration::ZERO).await?;
        let advice = "Restore it with `kodiak keyring import`";
        let missing = || KeyError::Unavailable(format!("the keyring has no key version {id}. {advice}"));
        self.unwrapped(id, keyring.get(id).ok_or_else(missing)?)
    }

    fn unwrapped(&self, id: VersionId, version: &KeyVersion) -> Result<Key, KeyError> {
        let keys = &self.encryption.keyring.keys;
        let cached = keys.read().get(&id).cloned();
        if let Some(key) = cached {
            return Ok(key);
        }
        let key = version.open(&self.encryption.root_keys()?).ok_or_else(|| version.wrong_root())?.key;
        keys.write().insert(id, key.clone());
        Ok(key)
    }

    fn open_all(&self, keyring: &Snapshot) -> Result<Vec<Opened>, KeyError> {
        let roots = self.encryption.root_keys()?;
        let versions = keyring.versions.iter();
        versions.map(|(_, version)| version.open(&roots).ok_or_else(|| version.wrong_root())).collect()
    }

    fn preferred_root(&self) -> Result<Key, KeyError> {
        let none = || KeyError::Unavailable("the store has no root key".into());
        self.encryption.root_keys()?.into_iter().next().ok_or_else(none)
    }

    /// New versions keep to the root key in use, because other nodes may not have a newer one yet. A node with the
    /// wrong root key therefore adds nothing.
    fn root_in_use(&self, keyring: &Snapshot) -> Result<Key, KeyError> {
        self.open_all(keyring)?.pop().map_or_else(|| self.preferred_root(), |opened| Ok(opened.root))
    }

    async fn add_version(&self, keyring: &Snapshot, name: &str) -> Result<KeyVersion, KeyError> {
        check_count(keyring.versions.len() + 1)?;
        let root = self.root_in_use(keyring)?;
        let mut id = VersionId::default();
        rand::rng().fill_bytes(&mut id.0);
        // The new version must be the latest even if another node's clock is ahead.
        let earliest = keyring.latest(name).map_or(0, |(_, version)| version.created + 1);
        let created = self.clock.wall_micros().max(earliest);
        let version = KeyVersion {
            name: name.to_owned(),
            id: id.to_string(),
            created,
            active: true,
            wrapped: String::new(),
        };
        let version = version.wrapping(&Key::random(), &root);
        self.store_new_versions(std::slice::from_ref(&version)).await?;
        tracing::info!(name, version = %id, "created a master key version");
        Ok(version)
    }

    /// A read can see a write that reached only one replica. Two steps keep such a version from encrypting anything.
    async fn store_new_versions(&self, versions: &[KeyVersion]) -> Result<(), KeyError> {
        let inactive = |version: &KeyVersion| KeyVersion { active: false, ..version.clone() };
        self.store_versions(&versions.iter().map(inactive).collect::<Vec<_>>()).await?;
        self.store_versions(versions).await?;
        // A rewrap on another node may have missed them, and its old root key is about to be removed.
        let keyring = self.keyring(Duration::ZERO).await?;
        let mut stored = keyring.versions.iter().map(|(_, version)| version);
        let Some(oldest) = stored.find(|old| versions.iter().all(|new| new.id != old.id)) else {
            return Ok(());
        };
        let root = oldest.open(&self.encryption.root_keys()?).ok_or_else(|| oldest.wrong_root())?.root;
        if versions.iter().all(|version| version.open(std::slice::from_ref(&root)).is_some()) {
            return Ok(());
        }
        self.store_versions(&self.rewrapped(versions.iter(), &root)?).await
    }

    async fn store_versions(&self, versions: &[KeyVersion]) -> Result<(), KeyError> {
        let headers = headers_of(versions)?;
        self.create_container(ACCOUNT, CONTAINER, kodiak_storage_api::PolicyIndex(0), headers).await?;
        Ok(())
    }

    /// The keyring as it was at most `age` before the call.
    #[boxed]
    async fn keyring(&self, age: Duration) -> Result<Arc<Snapshot>, KeyError> {
        let (cache, asked) = (&self.encryption.keyring, Instant::now());
        let fresh = || cache.snapshot.load_full().filter(|snapshot| snapshot.read_at + age > asked);
        if let Some(snapshot) = fresh() {
            return Ok(snapshot);
        }
        let _reading = cache.reading.lock().await;
        if let Some(snapshot) = fresh() {
            return Ok(snapshot);
        }
        let read_at = Instant::now();
        let headers = match self.own_directory(ACCOUNT, CONTAINER).await {
            Ok(info) => info.directory.headers,
            Err(StoreError::NoContainer) => Default::default(),
            Err(error) => return Err(error.into()),
        };
        let snapshot = Arc::new(Snapshot { versions: parse_versions(&headers)?, read_at });
        cache.snapshot.store(Some(snapshot.clone()));
        Ok(snapshot)
    }
}

fn headers_of(versions: &[KeyVersion]) -> Result<Vec<(String, String)>, KeyError> {
    let header = |version: &KeyVersion| {
        let text = serde_json::to_string(version).map_err(|error| KeyError::Invalid(error.to_string()))?;
        Ok((format!("{HEADER_PREFIX}{}", version.id), text))
    };
    versions.iter().map(header).collect()
}

/// The versions in the keyring's headers, oldest first.
fn parse_versions(headers: &BTreeMap<String, HeaderValue>) -> Result<Vec<(VersionId, KeyVersion)>, KeyError> {
    let mut versions = Vec::new();
    for (name, stored) in headers {
        let Some(id) = name.strip_prefix(HEADER_PREFIX) else { continue };
        let parsed = VersionId::parse(id).zip(serde_json::from_str::<KeyVersion>(&stored.value).ok());
        versions.push(parsed.ok_or_else(|| KeyError::Unavailable(format!("key version {id} is damaged")))?);
    }
    versions.sort_by_key(|(id, version)| (version.created, *id));
    Ok(versions)
}

/// The name of the key that a client's key ID refers to: `NAME`, `alias/NAME`, or the ARN of a key or an alias.
pub(super) fn name_of(key_id: &str) -> &str {
    let resource =
        key_id.strip_prefix("arn:").and_then(|arn| match arn.splitn(5, ':').collect::<Vec<_>>()[..] {
            [_partition, "kms", _region, _account, resource] => {
                resource.strip_prefix("key/").or(Some(resource))
            }
            _ => None,
        });
    let resource = resource.unwrap_or(key_id);
    match resource.strip_prefix("alias/").unwrap_or(resource) {
        "" | "aws/s3" => DEFAULT_KEY,
        name => name,
    }
}

fn check_name(name: &str) -> Result<(), KeyError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    Err(KeyError::Invalid(format!("a key name must be 1 to {MAX_NAME} letters, digits, '-', '_' or '.'")))
}

fn check_count(versions: usize) -> Result<(), KeyError> {
    match versions > MAX_VERSIONS {
        true => Err(KeyError::Invalid(format!("the keyring is limited to {MAX_VERSIONS} key versions"))),
        false => Ok(()),
    }
}

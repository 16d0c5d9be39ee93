//! Clients of the plane, and what they saw.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_proxy::store::{Mode, NewObject, PARTS, Precondition, SharedStore, Staged, StoreError};
use kodiak_storage_api::{Extent, Layout, ObjectPath, ObjectRecord, Timestamp};
use kodiak_tests::{Event, Operation, Value, linearizable};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::{MAX_UPLOAD, POLICY};
use crate::history::show;
use crate::world::World;

const KEYS: usize = 4;
const CONTAINERS: usize = 2;
/// A client that has waited so long goes on without an answer.
const PATIENCE: Duration = Duration::from_secs(6);
const META: &str = "x-object-meta-m";

/// What clients have seen.
pub struct Clients {
    world: Arc<World>,
    instant: AtomicU64,
    events: Mutex<BTreeMap<usize, Vec<Event>>>,
    /// Uploads in parts, by their value, until they are known to have ended.
    uploads: Mutex<BTreeMap<u64, Parts>>,
    expiring: AtomicU64,
}

/// An upload in parts.
#[derive(Clone)]
struct Parts {
    object: ObjectPath,
    parts: Vec<ObjectPath>,
    /// It is being completed: at this time, of these bytes. Then it can only be completed.
    completing: Option<(Timestamp, Vec<Extent>)>,
}

fn path(key: usize) -> ObjectPath {
    ObjectPath::new("a", &format!("c{}", key % CONTAINERS), &key.to_string())
}

fn parts_account() -> String {
    format!("{PARTS}a")
}

/// The bytes of a value; long enough to be cut in two.
fn content(value: u64) -> Bytes {
    format!("<{value}>").repeat(1 + value as usize % 9).into()
}

fn object(value: u64) -> NewObject {
    NewObject { etag: Some(format!("{value:032x}")), ..NewObject::default() }
}

fn value(record: &ObjectRecord) -> u64 {
    u64::from_str_radix(&record.etag, 16).expect("our ETag")
}

fn meta(record: &ObjectRecord) -> u64 {
    record.header(META).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Bytes on stable storage; in blocks, if they are to be, or in the record.
async fn stage(
    store: &SharedStore,
    path: &ObjectPath,
    heir: Option<&ObjectPath>,
    bytes: Bytes,
    blocks: bool,
) -> Result<Staged, StoreError> {
    let mut upload = store.upload(path.clone(), POLICY, blocks);
    if let Some(heir) = heir {
        upload = upload.part_of(heir);
    }
    upload.write(bytes).await?;
    upload.finish().await
}

/// What is there, with its bytes.
async fn get(store: &SharedStore, key: usize) -> Result<Option<Value>, StoreError> {
    let object = match store.open(&path(key), POLICY).await {
        Ok(object) => object,
        Err(StoreError::NoObject) => return Ok(None),
        Err(error) => return Err(error),
    };
    let record = object.record().clone();
    let bytes = object.read(0..record.size).try_collect::<Vec<Bytes>>().await?.concat();
    assert_eq!(bytes, content(value(&record)), "bytes of another version");
    Ok(Some((value(&record), meta(&record))))
}

impl Clients {
    pub fn new(world: Arc<World>) -> Arc<Clients> {
        let number = || AtomicU64::new(1);
        let (instant, expiring) = (number(), number());
        Arc::new(Clients { world, instant, events: Mutex::default(), uploads: Mutex::default(), expiring })
    }

    /// Makes the containers.
    pub async fn prepare(&self) -> Result<(), String> {
        let containers = (0..CONTAINERS).map(|number| ("a".to_owned(), format!("c{number}")));
        for (account, container) in containers.chain([(parts_account(), "p".to_owned())]) {
            let made = self.world.proxy().create_container(&account, &container, POLICY, Vec::new()).await;
            made.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// One client: so many operations, one after the other.
    pub async fn client(self: Arc<Self>, operations: usize) {
        for _ in 0..operations {
            self.pause(Duration::from_millis(500)).await;
            let key = self.random(KEYS);
            self.one(key).await;
        }
    }

    fn random(&self, of: usize) -> usize {
        self.world.random(|random| random.random_range(0..of))
    }

    async fn pause(&self, longest: Duration) {
        let pause = self.world.random(|random| random.random_range(0..longest.as_micros() as u64));
        sleep(Duration::from_micros(pause)).await;
    }

    fn note(&self, key: usize, operation: Operation, begun: u64, ended: bool) {
        let ended = ended.then(|| self.instant.fetch_add(1, Relaxed));
        self.events.lock().entry(key).or_default().push(Event { operation, begun, ended });
    }

    async fn one(self: &Arc<Self>, key: usize) {
        let (store, begun) = (self.world.proxy(), self.instant.fetch_add(1, Relaxed));
        let name = path(key);
        match self.random(16) {
            kind @ 0..8 => {
                // Some are small; some are slow.
                let put = self.put(&store, key, begun, kind > 1, kind > 5);
                let done = timeout(2 * PATIENCE, put).await.unwrap_or(Ok(false));
                if let Ok(answered) = done {
                    self.note(key, Operation::Put(begun), begun, answered);
                }
            }
            8 => {
                // A client that goes away before its upload is complete.
                let staged = stage(&store, &name, None, content(begun), true);
                drop(timeout(Duration::from_millis(20), staged).await);
            }
            9 | 10 => {
                let done = timeout(PATIENCE, self.clone().multipart(&store, key, begun)).await;
                if let Some(answered) = done.unwrap_or(Some(false)) {
                    self.note(key, Operation::Put(begun), begun, answered);
                }
            }
            11 => {
                let edit = move |record: &mut ObjectRecord| {
                    record.headers = vec![(META.into(), begun.to_string())];
                    Ok(())
                };
                match timeout(PATIENCE, store.update_object(&name, POLICY, edit)).await {
                    Ok(Ok(_)) => self.note(key, Operation::Update(begun, true), begun, true),
                    Ok(Err(StoreError::NoObject)) => {
                        self.note(key, Operation::Update(begun, false), begun, true);
                    }
                    _ => self.note(key, Operation::Update(begun, true), begun, false),
                }
            }
            12 => {
                let deleted = store.delete_object(&name, POLICY, Precondition::None);
                match timeout(PATIENCE, deleted).await {
                    Ok(Ok(_)) => self.note(key, Operation::Delete(true), begun, true),
                    Ok(Err(StoreError::NoObject)) => self.note(key, Operation::Delete(false), begun, true),
                    _ => self.note(key, Operation::Delete(true), begun, false),
                }
            }
            13 => drop(timeout(PATIENCE, self.put_expiring(&store, key)).await),
            // Blocks that are replaced meanwhile may be gone: another attempt finds others.
            _ => {
                if let Ok(Ok(value)) = timeout(PATIENCE, get(&store, key)).await {
                    self.note(key, Operation::Get(value), begun, true);
                }
            }
        }
    }

    /// Whether it was done; an error if it was not and will not be.
    async fn put(
        &self,
        store: &SharedStore,
        key: usize,
        value: u64,
        blocks: bool,
        slow: bool,
    ) -> Result<bool, StoreError> {
        let staged = stage(store, &path(key), None, content(value), blocks).await?;
        if slow {
            self.pause(MAX_UPLOAD * 5 / 4).await;
        }
        match store.commit(staged, object(value), Precondition::None).await {
            Ok(_) => Ok(true),
            Err(error @ StoreError::Refused(_)) => Err(error),
            Err(StoreError::NoContainer) => panic!("the container is gone"),
            Err(_) => Ok(false),
        }
    }

    async fn put_expiring(&self, store: &SharedStore, key: usize) -> Result<(), StoreError> {
        let number = self.expiring.fetch_add(1, Relaxed);
        let path = ObjectPath::new("a", &format!("c{}", key % CONTAINERS), &format!("e{number}"));
        let ends = store.now() + 1 + self.random(4) as u64;
        let staged = stage(store, &path, None, content(number), key > 0).await?;
        let object = NewObject { expires_at: Some(ends), ..NewObject::default() };
        store.commit(staged, object, Precondition::None).await.map(drop)
    }

    /// Two parts that become an object. None if nothing has come of it, and whether it is known.
    async fn multipart(self: Arc<Self>, store: &SharedStore, key: usize, value: u64) -> Option<bool> {
        let bytes = content(value);
        let (first, second) = (bytes.slice(..bytes.len() / 2), bytes.slice(bytes.len() / 2..));
        let mut upload = Parts { object: path(key), parts: Vec::new(), completing: None };
        let mut extents = Vec::new();
        for (number, bytes) in [first, second].into_iter().enumerate() {
            let part = ObjectPath::new(&parts_account(), "p", &format!("{value}.{number}"));
            upload.parts.push(part.clone());
            self.uploads.lock().insert(value, upload.clone());
            let staged = stage(store, &part, Some(&path(key)), bytes, true).await.ok()?;
            let stored = store.commit(staged, NewObject::default(), Precondition::None).await.ok()?;
            extents.extend(extents_of(&stored).to_vec());
        }
        // The parts may be older than an upload may take: they are records now.
        if self.random(2) == 0 {
            self.pause(PATIENCE / 4).await;
        }
        if let Some(last) = store.last_write(&upload.object, POLICY).await.ok()? {
            store.clock().observe(last);
        }
        upload.completing = Some((store.clock().now(), extents));
        self.uploads.lock().insert(value, upload.clone());
        Some(self.complete(store, value, &upload).await.is_ok())
    }

    /// Assembles an object and removes its parts, from where the attempt before was left.
    async fn complete(&self, store: &SharedStore, value: u64, upload: &Parts) -> Result<(), StoreError> {
        let Parts { object: path, parts, .. } = upload;
        let (mut upload, mut taken) = (upload.clone(), Vec::new());
        while let Some((at, extents)) = &mut upload.completing
            && store.last_content(path, POLICY).await?.is_none_or(|last| last < *at)
        {
            let (place, made) = ((path.clone(), POLICY), (object(value), *at));
            let assembled =
                store.assemble_as(Mode::Replace, place, extents.clone(), made, Precondition::None).await;
            match assembled {
                Ok(written) => {
                    taken = extents_of(&written.record).to_vec();
                    break;
                }
                // If it was there, it has been replaced; or only metadata has changed since, and it gets a later time.
                Err(StoreError::Conflict(newer)) => {
                    if store.last_content(path, POLICY).await? >= Some(*at) {
                        break;
                    }
                    store.clock().observe(newer);
                    *at = store.clock().now();
                    self.uploads.lock().insert(value, upload.clone());
                }
                Err(error) => return Err(error),
            }
        }
        if taken.is_empty() {
            taken = match store.head(path, POLICY).await {
                Ok(record) => extents_of(&record).to_vec(),
                Err(StoreError::NoObject) => Vec::new(),
                Err(error) => return Err(error),
            };
        }
        for part in parts {
            let removed = match store.head(part, POLICY).await {
                Ok(record) if extents_of(&record).iter().any(|extent| taken.contains(extent)) => {
                    store.forget(part, POLICY).await
                }
                Ok(_) => store.delete_object(part, POLICY, Precondition::None).await.map(drop),
                Err(StoreError::NoObject) => {
                    store.delete_object(part, POLICY, Precondition::None).await.map(drop)
                }
                Err(error) => Err(error),
            };
            match removed {
                Ok(()) | Err(StoreError::NoObject) => {}
                Err(error) => return Err(error),
            }
        }
        self.uploads.lock().remove(&value);
        Ok(())
    }

    /// Ends the uploads that were left half done, as their clients' next attempts would.
    pub async fn clean_up(&self) -> Result<(), String> {
        let uploads = self.uploads.lock().clone();
        for (value, upload) in uploads {
            let ended = insist(async || self.complete(&self.world.proxy(), value, &upload).await).await;
            ended.map_err(|error| format!("the upload of {value} cannot be ended: {error}"))?;
        }
        Ok(())
    }

    /// Reads every key once more.
    pub async fn read_all(&self) -> Result<(), String> {
        for key in 0..KEYS {
            let begun = self.instant.fetch_add(1, Relaxed);
            let read = get(&self.world.proxy(), key).await;
            let value = read.map_err(|error| format!("key {key} cannot be read: {error}"))?;
            self.note(key, Operation::Get(value), begun, true);
        }
        Ok(())
    }

    /// Whether what was seen can have been, and a number that stands for it.
    pub fn check(&self) -> (u64, Result<(), String>) {
        let events = self.events.lock();
        let mut hash = DefaultHasher::new();
        format!("{events:?}").hash(&mut hash);
        let wrong = events.iter().find(|(_, events)| !linearizable(events));
        let wrong = wrong.map(|(key, events)| format!("key {key} is not linearizable: {}", show(events)));
        (hash.finish(), wrong.map_or(Ok(()), Err))
    }
}

/// Tries a few times: who has lost its disk or is new has forgotten what it promised, and then nobody can say what has
/// become of a write.
async fn insist(attempt: impl AsyncFn() -> Result<(), StoreError>) -> Result<(), StoreError> {
    for _ in 0..200 {
        if attempt().await.is_ok() {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    attempt().await
}

fn extents_of(record: &ObjectRecord) -> &[Extent] {
    match &record.layout {
        Layout::Extents(extents) => extents,
        Layout::Inline | Layout::Version(_) => &[],
    }
}

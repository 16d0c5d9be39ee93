//! Listings that are split while everybody writes, deletes and lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use kodiak_proxy::store::{NewObject, Precondition, SharedStore, StoreError, Whose};
use kodiak_storage_api::{DirectoryChange, DirectoryWrite, Entry, ListQuery, ObjectPath, PolicyIndex};
use kodiak_tests::{Event, Operation, linearizable};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use crate::history::{misses, show};
use crate::world::World;

const POLICY: PolicyIndex = PolicyIndex(0);
const PATH: &str = "a/c";
/// Names of the container.
const NAMES: usize = 12;
/// A client that has waited so long goes on without an answer.
const PATIENCE: Duration = Duration::from_secs(4);
/// Rows with which a part of a listing is split.
const ROWS: u64 = 2;
/// So many that all parts are small.
const MANY: u64 = 100;

type Events = BTreeMap<String, Vec<Event>>;

/// What the clients of one container have seen.
struct Seen {
    world: Arc<World>,
    /// How often two parts became one.
    merges: AtomicUsize,
    instant: AtomicU64,
    events: Mutex<Events>,
}

async fn put(store: &SharedStore, container: &str, name: &str, value: u64) -> Result<(), StoreError> {
    let mut upload = store.upload(ObjectPath::new("a", container, name), POLICY, false);
    upload.write(Bytes::from(value.to_string())).await?;
    let object = NewObject { etag: Some(format!("{value:x}")), ..NewObject::default() };
    store.commit(upload.finish().await?, object, Precondition::None).await.map(drop)
}

async fn delete(store: &SharedStore, container: &str, name: &str) -> Result<(), StoreError> {
    let path = ObjectPath::new("a", container, name);
    store.delete_object(&path, POLICY, Precondition::None).await.map(drop)
}

/// All names, some at a time.
async fn listed(store: &SharedStore, limit: usize) -> Result<Vec<String>, StoreError> {
    let mut query = ListQuery { limit, ..ListQuery::default() };
    let mut names: Vec<String> = Vec::new();
    loop {
        let page = store.list_objects("a", "c", query.clone()).await?;
        names.extend(page.entries.iter().map(|entry| entry.name().to_owned()));
        query.marker = names.last().cloned();
        if !page.truncated {
            assert!(names.is_sorted_by(|a, b| a < b), "out of order: {names:?}");
            return Ok(names);
        }
    }
}

fn name(number: usize) -> String {
    format!("{:02}", number % NAMES)
}

impl Seen {
    fn note(&self, name: &str, operation: Operation, begun: u64, answered: bool) {
        let ended = answered.then(|| self.instant.fetch_add(1, Relaxed));
        let event = Event { operation, begun, ended };
        self.events.lock().entry(name.to_owned()).or_default().push(event);
    }

    async fn client(self: Arc<Self>, operations: usize) {
        for _ in 0..operations {
            let pause = self.world.random(|random| random.random_range(0..40_000));
            sleep(Duration::from_micros(pause)).await;
            let (store, name) =
                (self.world.proxy(), name(self.world.random(|random| random.random_range(0..NAMES))));
            let begun = self.instant.fetch_add(1, Relaxed);
            match self.world.random(|random| random.random_range(0..10)) {
                0..6 => {
                    let done = timeout(PATIENCE, put(&store, "c", &name, begun)).await;
                    self.note(&name, Operation::Put(begun), begun, matches!(done, Ok(Ok(()))));
                }
                6 | 7 => {
                    let (answer, known) = match timeout(PATIENCE, delete(&store, "c", &name)).await {
                        Ok(Ok(())) => (true, true),
                        Ok(Err(StoreError::NoObject)) => (false, true),
                        _ => (true, false),
                    };
                    self.note(&name, Operation::Delete(answer), begun, known);
                }
                _ => self.list(&store, begun).await,
            }
        }
    }

    async fn list(&self, store: &SharedStore, begun: u64) {
        let limit = self.world.random(|random| random.random_range(1..20));
        if let Ok(Ok(names)) = timeout(PATIENCE, listed(store, limit)).await {
            let ended = Some(self.instant.fetch_add(1, Relaxed));
            let mut events = self.events.lock();
            for name in (0..NAMES).map(name) {
                let operation = Operation::Listed(names.contains(&name));
                events.entry(name).or_default().push(Event { operation, begun, ended });
            }
        }
    }

    /// Splits, and goes on with what others have begun.
    async fn splitter(self: Arc<Self>, rounds: usize) {
        for _ in 0..rounds {
            let pause = self.world.random(|random| random.random_range(0..150_000));
            sleep(Duration::from_micros(pause)).await;
            let store = self.world.proxy();
            let step = self.world.random(|random| random.random_range(0..8));
            let work = async {
                match step {
                    0..3 => store.split_parts(PATH, ROWS).await,
                    6..8 => {
                        store.finish_moves(PATH).await?;
                        let merged = store.merge_parts(PATH, MANY).await?;
                        self.merges.fetch_add(usize::from(merged), Relaxed);
                        Ok(())
                    }
                    3 => store.finish_moves(PATH).await.map(drop),
                    4 => {
                        self.world.repair().await;
                        Ok(())
                    }
                    _ => store.keep_listing(PATH, Whose::All).await,
                }
            };
            // What fails or takes too long is left as it is.
            let _ = timeout(PATIENCE, work).await;
        }
    }

    /// Puts names, and splits what they are in as far as it goes.
    async fn prepare(&self) -> Result<(), String> {
        let wrong = |error: StoreError| format!("before the storm: {error}");
        let store = self.world.proxy();
        for name in (0..NAMES).map(name) {
            let begun = self.instant.fetch_add(1, Relaxed);
            put(&store, "c", &name, begun).await.map_err(wrong)?;
            self.note(&name, Operation::Put(begun), begun, true);
        }
        sleep(Duration::from_secs(2)).await;
        for _ in 0..3 {
            store.split_parts(PATH, ROWS).await.map_err(wrong)?;
            store.finish_moves(PATH).await.map_err(wrong)?;
        }
        Ok(())
    }

    /// Lets replicas of the container move.
    async fn mover(self: Arc<Self>, rounds: usize) {
        for _ in 0..rounds {
            let pause = self.world.random(|random| random.random_range(0..500));
            sleep(Duration::from_millis(pause)).await;
            let node = self.world.random(|random| random.random_range(0..self.world.nodes.len()));
            self.world.refill(node).await;
        }
    }

    /// After everything works again.
    async fn settle(&self) -> Result<(), String> {
        let fail = |what: &str, error: StoreError| format!("{what}: {error}");
        // One pass brings records, and what they allow another.
        for _ in 0..2 {
            self.world.repair().await;
        }
        for _ in 0..20 {
            let store = self.world.proxy();
            store.keep_listing(PATH, Whose::All).await.map_err(|error| fail("keep", error))?;
            if store.finish_moves(PATH).await.map_err(|error| fail("move", error))? {
                break;
            }
        }
        for away in 0..self.world.nodes.len() {
            self.world.isolate(Some(away));
            for name in (0..NAMES).map(name) {
                let begun = self.instant.fetch_add(1, Relaxed);
                let path = ObjectPath::new("a", "c", &name);
                let read = match self.world.proxy().head(&path, POLICY).await {
                    Ok(record) => Some((u64::from_str_radix(&record.etag, 16).expect("our ETag"), 0)),
                    Err(StoreError::NoObject) => None,
                    Err(error) => return Err(fail(&name, error)),
                };
                self.note(&name, Operation::Get(read), begun, true);
            }
            let begun = self.instant.fetch_add(1, Relaxed);
            self.list(&self.world.proxy(), begun).await;
        }
        self.world.isolate(None);
        self.world.repair().await;
        let store = self.world.proxy();
        store.keep_listing(PATH, Whose::All).await.map_err(|error| fail("keep", error))?;
        store.tell_totals(PATH).await.map_err(|error| fail("totals", error))?;
        // The last replica is told in the background.
        sleep(Duration::from_secs(2)).await;
        let names = listed(&store, 100).await.map_err(|error| fail("listing", error))?;
        let counted = store.container("a", "c").await.map_err(|error| fail("totals", error))?.stats;
        if counted.rows != names.len() as u64 {
            return Err(format!("{} rows are counted of {names:?}", counted.rows));
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        self.events.lock().iter().try_for_each(|(name, events)| {
            let is_listing = |event: &&Event| matches!(event.operation, Operation::Listed(_));
            let object: Vec<Event> = events.iter().filter(|event| !is_listing(event)).copied().collect();
            if !linearizable(&object) {
                return Err(format!("{name} is not linearizable: {}", show(&object)));
            }
            let missed = events.iter().filter(is_listing).find(|listing| misses(events, listing));
            missed.map_or(Ok(()), |listing| Err(format!("{listing:?} of {name}: {}", show(&object))))
        })
    }
}

/// Clients and splitters in a storm; and then what was acknowledged must be there. In how many directories the listing is
/// at the end, and how often parts were merged.
pub async fn run(world: Arc<World>) -> Result<(usize, usize), String> {
    let made = world.proxy().create_container("a", "c", POLICY, Vec::new()).await;
    made.map_err(|error| error.to_string())?;
    sleep(Duration::from_secs(2)).await;
    let (instant, merges) = (AtomicU64::new(1), AtomicUsize::new(0));
    let seen = Arc::new(Seen { world: world.clone(), merges, instant, events: Mutex::default() });
    // Half of the time there is something to merge.
    if world.random(|random| random.random_range(0..2) == 0) {
        seen.prepare().await?;
    }
    let storm = tokio::spawn(world.clone().storm());
    let mut tasks: Vec<_> = (0..4).map(|_| tokio::spawn(seen.clone().client(25))).collect();
    tasks.extend((0..2).map(|_| tokio::spawn(seen.clone().splitter(8))));
    tasks.push(tokio::spawn(seen.clone().mover(3)));
    for task in tasks {
        task.await.map_err(|broken| broken.to_string())?;
    }
    world.heal().await;
    storm.await.map_err(|broken| broken.to_string())?;
    seen.settle().await?;
    seen.check()?;
    let parts = world.proxy().listing_parts(PATH).await.map_err(|error| error.to_string())?;
    Ok((parts, seen.merges.load(Relaxed)))
}

/// A replica moves that was needed for the majority of the bounds, and another one was away when they were given: together
/// they must not take a row for a proxy that has not heard of the split.
pub async fn stale(world: Arc<World>) -> Result<(), String> {
    let wrong = |what: &'static str| move |error: StoreError| format!("{what}: {error}");
    let (old, new) = (world.proxy_at(0), world.proxy_at(1));
    new.create_container("a", "c", POLICY, Vec::new()).await.map_err(wrong("create"))?;
    for number in 0..6 {
        put(&new, "c", &name(number), 1).await.map_err(wrong("put"))?;
    }
    sleep(Duration::from_secs(2)).await;
    world.isolate(Some(2));
    new.split_parts(PATH, 4).await.map_err(wrong("split"))?;
    if !new.finish_moves(PATH).await.map_err(wrong("move"))? {
        return Err("rows are left".into());
    }
    world.isolate(None);
    world.nodes[1].lose_directories().await;
    world.copy(std::iter::once(2), 1).await.map_err(|error| error.to_string())?;
    world.cut(0, 0);
    let taken = put(&old, "c", "05x", 1).await;
    world.isolate(None);
    world.fill(1).await.map_err(|error| error.to_string())?;
    world.repair().await;
    let names = listed(&new, 100).await.map_err(wrong("list"))?;
    if taken.is_ok() && !names.contains(&"05x".to_owned()) {
        return Err(format!("what was acknowledged is not among {names:?}"));
    }
    // With the others there, writes go on while a replica is filled, whoever knows of the split.
    world.nodes[2].lose_directories().await;
    for (store, name) in [(&old, "05y"), (&new, "05z"), (&old, "00y"), (&new, "00z")] {
        put(store, "c", name, 1).await.map_err(wrong("put while a replica is filled"))?;
        let names = listed(&new, 100).await.map_err(wrong("list while a replica is filled"))?;
        if !names.contains(&name.to_owned()) {
            return Err(format!("{name} is not among {names:?}"));
        }
    }
    Ok(())
}

/// Parts become one again while one replica after the other is away, and nothing of them is left.
pub async fn shrink(world: Arc<World>) -> Result<(), String> {
    let wrong = |what: &'static str| move |error: StoreError| format!("{what}: {error}");
    let store = world.proxy_at(0);
    store.create_container("a", "c", POLICY, Vec::new()).await.map_err(wrong("create"))?;
    let names: Vec<String> = (0..NAMES).map(name).collect();
    for name in &names {
        put(&store, "c", name, 1).await.map_err(wrong("put"))?;
    }
    sleep(Duration::from_secs(2)).await;
    for _ in 0..3 {
        store.split_parts(PATH, ROWS).await.map_err(wrong("split"))?;
        store.finish_moves(PATH).await.map_err(wrong("move"))?;
    }
    let parts = store.listing_parts(PATH).await.map_err(wrong("parts"))?;
    if parts < 5 {
        return Err(format!("it is in {parts} parts"));
    }
    for round in 0..parts - 2 {
        let away = (round < world.nodes.len()).then_some(round);
        world.isolate(away);
        let store = world.proxy();
        if !store.merge_parts(PATH, MANY).await.map_err(wrong("merge"))? {
            return Err(format!("no two of {} parts are merged", parts - round));
        }
        for store in [world.proxy_at(0), world.proxy_at(1)] {
            let shown = listed(&store, 5).await.map_err(wrong("list"))?;
            if shown != names {
                return Err(format!("{shown:?} after {} merges", round + 1));
            }
        }
        store.finish_moves(PATH).await.map_err(wrong("move"))?;
    }
    world.isolate(None);
    world.repair().await;
    for _ in 0..2 {
        store.keep_listing(PATH, Whose::All).await.map_err(wrong("keep"))?;
    }
    let query = ListQuery { limit: 100, ..ListQuery::default() };
    let shards = format!("\0shards\0{}\0ac", 1);
    let left = store.list_all_containers(&shards, query).await.map_err(wrong("shards"))?;
    if left.entries.len() != 1 {
        return Err(format!("shards are left: {left:?}"));
    }
    let shown = listed(&store, 5).await.map_err(wrong("list"))?;
    if shown == names { Ok(()) } else { Err(format!("{shown:?} at the end")) }
}

fn random_query(world: &World) -> ListQuery {
    world.random(|random| {
        let mut text = |of: u32| {
            let letters = ["a", "b", "/", "c/"];
            let text: String = (0..of).map(|_| letters[random.random_range(0..letters.len())]).collect();
            (random.random_range(0..3) == 0).then_some(text)
        };
        let (prefix, marker, end_marker) = (text(2).unwrap_or_default(), text(3), text(3));
        let delimiter = (random.random_range(0..2) == 0).then(|| "/".to_owned());
        ListQuery {
            prefix,
            marker,
            end_marker,
            limit: random.random_range(1..12),
            reverse: random.random(),
            delimiter,
            ..ListQuery::default()
        }
    })
}

/// What a page shows of names, in order, and whether more follow.
fn model(names: &BTreeSet<String>, query: &ListQuery) -> (Vec<String>, bool) {
    let mut shown: Vec<String> = Vec::new();
    let mut names: Vec<&String> = names.iter().filter(|name| name.starts_with(&query.prefix)).collect();
    if query.reverse {
        names.reverse();
    }
    let later = |a: &str, b: &str| if query.reverse { a < b } else { a > b };
    for name in names {
        let (marker, end) = (query.marker.as_deref(), query.end_marker.as_deref());
        if marker.is_some_and(|marker| !later(name, marker)) || end.is_some_and(|end| !later(end, name)) {
            continue;
        }
        let delimiter =
            query.delimiter.as_deref().and_then(|d| Some((name[query.prefix.len()..].find(d)?, d)));
        let entry = match delimiter {
            Some((at, delimiter)) => &name[..query.prefix.len() + at + delimiter.len()],
            None => name,
        };
        let hidden = delimiter.is_some() && marker.is_some_and(|marker| !later(entry, marker));
        if !hidden && shown.last().map(String::as_str) != Some(entry) {
            shown.push(entry.to_owned());
        }
    }
    let more = shown.len() > query.limit;
    shown.truncate(query.limit);
    (shown, more)
}

/// A listing shows what there is, at any stage of being split.
pub async fn compare(world: Arc<World>) -> Result<usize, String> {
    let wrong = |error: StoreError| error.to_string();
    world.proxy().create_container("a", "c", POLICY, Vec::new()).await.map_err(wrong)?;
    sleep(Duration::from_secs(2)).await;
    let mut names = BTreeSet::new();
    for round in 0..6 {
        for value in 0..14 {
            let name: String = world.random(|random| {
                let letters = ["a", "b", "/", "c/"];
                let len = random.random_range(1..5);
                (0..len).map(|_| letters[random.random_range(0..letters.len())]).collect()
            });
            let store = world.proxy();
            if world.random(|random| random.random_range(0..3) == 0) {
                let done = delete(&store, "c", &name).await;
                match (names.remove(&name), done) {
                    (true, Ok(())) | (false, Err(StoreError::NoObject)) => {}
                    (was, done) => return Err(format!("{name}: {was}, {done:?}")),
                }
            } else {
                put(&store, "c", &name, value).await.map_err(wrong)?;
                names.insert(name);
            }
        }
        world.proxy().split_parts(PATH, 4).await.map_err(wrong)?;
        if round % 2 == 1 && world.proxy().finish_moves(PATH).await.map_err(wrong)? {
            world.proxy().merge_parts(PATH, MANY).await.map_err(wrong)?;
        }
        if world.random(|random| random.random_range(0..2) == 0) {
            world.proxy().finish_moves(PATH).await.map_err(wrong)?;
        }
        // The last replica gets rows in the background.
        sleep(Duration::from_secs(1)).await;
        for _ in 0..60 {
            let query = random_query(&world);
            let page = world.proxy().list_objects("a", "c", query.clone()).await.map_err(wrong)?;
            let shown: Vec<&str> = page.entries.iter().map(Entry::name).collect();
            let (expected, more) = model(&names, &query);
            // That a page says there is more, where there is nothing but tombstones, is not wrong.
            if shown != expected || more && !page.truncated {
                return Err(format!(
                    "round {round}, {query:?}:\n{shown:?}, {}\nbut it is\n{expected:?}, {more}",
                    page.truncated
                ));
            }
        }
    }
    world.proxy().listing_parts(PATH).await.map_err(wrong)
}

/// Compares pages with the model while each replica has missed different writes and deletions.
pub async fn compare_stale(world: Arc<World>) -> Result<(), StoreError> {
    let store = world.proxy();
    store.create_container("a", "c", POLICY, Vec::new()).await?;
    let all = ["a/a", "a/b", "a/c/a", "ab", "b/a", "b/b/a", "b/b/b", "c/a", "c/b", "c/c/"];
    let mut names = BTreeSet::from(all.map(str::to_owned));
    for name in all {
        put(&store, "c", name, 1).await?;
    }
    for step in 0..14 {
        // Long enough for background writes to end.
        sleep(Duration::from_secs(60)).await;
        world.isolate(Some(step % 3));
        let name = all[world.random(|random| random.random_range(0..all.len()))];
        if names.remove(name) {
            delete(&store, "c", name).await?;
        } else if step % 4 == 0 {
            put(&store, "c", name, 2).await?;
            names.insert(name.to_owned());
        }
        for _ in 0..10 {
            let query = ListQuery { delimiter: Some("/".into()), ..random_query(&world) };
            let page = store.list_objects("a", "c", query.clone()).await?;
            let shown: Vec<&str> = page.entries.iter().map(Entry::name).collect();
            let (expected, more) = model(&names, &query);
            assert_eq!(shown, expected, "seed {}, step {step}, {query:?}", world.seed);
            assert!(page.truncated || !more, "seed {}, step {step}, {query:?}", world.seed);
        }
    }
    Ok(())
}

/// An interrupted first split has left the container of the shard maps on one replica.
pub async fn half_created(world: Arc<World>, replica: usize) -> Result<Vec<String>, StoreError> {
    let store = world.proxy();
    let timestamp = store.create_container("a", "c", POLICY, Vec::new()).await?.0.directory.created;
    for number in 0..6 {
        put(&store, "c", &name(number), 1).await?;
    }
    store.create_account("\0shards", Vec::new()).await?;
    sleep(Duration::from_secs(2)).await;
    let (map, name) = (store.current_map(), "\0shards/maps".to_owned());
    let (key, change) =
        (map.container(&name), DirectoryChange::Create { policy: POLICY, headers: Vec::new() });
    let only = &map.container_replicas(key)[replica];
    only.node.write_directory(only.device, DirectoryWrite { key, name, timestamp, change }).await?;
    store.split_parts(PATH, 4).await?;
    assert_eq!(world.proxy().listing_parts(PATH).await, Ok(2));
    listed(&world.proxy(), 100).await
}

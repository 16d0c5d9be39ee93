//! After any failure, a disk holds a prefix of its writes that includes every flushed one.

use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Database, execute};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::testing::on_each_database;
use kodiak_sql::values;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::{TempDir, tempdir};

use super::faulty::Faulty;
use super::ring::{Ring, SLOTS};
use crate::chunks::changes::Change;
use crate::chunks::editor_tests::{SIZE, all, edit, keep, make};
use crate::chunks::tests::{CHUNK, content};
use crate::chunks::{ChunkSettings, Chunks, Editor, LEASE, release, store};
use crate::nbd::Device;

struct World {
    db: Database,
    chunks: Chunks,
    objects: Arc<Faulty>,
    id: String,
    /// The log folders of the nodes.
    nodes: [TempDir; 2],
}

/// The states since the last flush, oldest first.
struct Model {
    states: Vec<Vec<u8>>,
    random: StdRng,
}

impl Model {
    fn now(&self) -> &Vec<u8> {
        self.states.last().unwrap()
    }

    /// Writes and flushes until a request fails.
    async fn work(&mut self, editor: &Editor) -> Result<()> {
        for _ in 0..self.random.random_range(0..10) {
            let (mut state, start) = (self.now().clone(), self.random.random_range(0..SIZE));
            let range = start..SIZE.min(start + self.random.random_range(1..2 * CHUNK));
            let byte = if self.random.random_bool(0.2) { 0 } else { self.random.random() };
            state[range.clone()].fill(byte);
            match byte {
                0 => editor.zero(start as u64..range.end as u64).await?,
                _ => editor.write(start as u64, vec![byte; range.len()].into()).await?,
            }
            self.states.push(state);
            if self.random.random_bool(0.6) {
                editor.flush().await?;
                self.states.drain(..self.states.len() - 1);
            }
        }
        Ok(())
    }
}

impl World {
    /// With an odd seed, the disk has a released parent with larger chunks. Also returns the disk's bytes.
    async fn new(db: &Database, seed: u64) -> (World, Vec<u8>) {
        let objects = Arc::new(Faulty::new(seed));
        let settings = ChunkSettings { size: CHUNK * 3 / 2, memory: 1, ..Default::default() };
        let chunks = Chunks::open(settings, db.clone(), objects.clone()).await.unwrap();
        let mut bytes = Vec::new();
        let id = if seed.is_multiple_of(2) {
            make(db, &chunks).await
        } else {
            bytes = content("a00bc")[100..].to_vec();
            let mut writer = chunks.write().await.unwrap();
            writer.push(bytes.clone().into()).await.unwrap();
            let (image, mut db) = (writer.finish().await.unwrap(), db.write().await.unwrap());
            image.keep(&mut db).await.unwrap();
            let disk =
                Chunks::derive(&mut db, &image.id, (SIZE as u64, CHUNK as u64)).await.unwrap().unwrap();
            disk.keep(&mut db).await.unwrap();
            release(&mut db, &image.id).await.unwrap();
            db.commit().await.unwrap();
            disk.id
        };
        bytes.resize(SIZE, 0);
        (World { db: db.clone(), chunks, objects, id, nodes: [(); 2].map(|()| tempdir().unwrap()) }, bytes)
    }

    async fn open(&self, node: usize) -> Editor {
        loop {
            match edit(&self.chunks, &self.id, Some(self.nodes[node].path())).await {
                Err(Error::Conflict(_) | Error::Unavailable(_)) => {}
                opened => return opened.unwrap(),
            }
        }
    }

    async fn with_journal(db: &Database) -> (World, Editor) {
        let (world, _) = World::new(db, 0).await;
        let editor = world.open(0).await;
        editor.flush().await.unwrap();
        // Waits for the background fold that opening starts, which would otherwise take the test's first write.
        editor.snapshot().await.unwrap();
        (world, editor)
    }

    fn fail(&self, rate: f64) {
        *self.objects.rate.lock() = rate;
    }

    /// Reads the disk through an editor that neither has a log nor folds.
    async fn stored(&self) -> Vec<u8> {
        all(&self.chunks.edit(&self.id).await.unwrap()).await
    }

    async fn clean(&self, now: Timestamp) {
        self.objects.deliver_late_writes();
        self.chunks.sweep(now).await.unwrap();
        self.chunks.audit().await.unwrap();
    }

    async fn release(&self, id: &str) {
        let mut db = self.db.write().await.unwrap();
        release(&mut db, id).await.unwrap();
        db.commit().await.unwrap();
    }

    async fn set_editors(&self, editors: Option<String>) {
        let mut db = self.db.write().await.unwrap();
        execute(&mut db, "UPDATE manifests SET editor = $1 WHERE id = $2", values![editors, self.id])
            .await
            .unwrap();
        db.commit().await.unwrap();
    }

    async fn check_copies(&self, editor: &Editor, expected: &[u8]) {
        let (snapshot, backup) = (editor.snapshot().await.unwrap(), editor.copy().await.unwrap());
        keep(&self.db, &snapshot).await;
        keep(&self.db, &backup).await;
        assert!(all(&self.chunks.edit(&snapshot.id).await.unwrap()).await == expected);
        let pieces = self.chunks.read(&backup.id).await.unwrap().read(0..backup.size);
        assert!(pieces.try_collect::<Vec<_>>().await.unwrap().concat() == expected);
        self.release(&snapshot.id).await;
        self.release(&backup.id).await;
    }
}

async fn simulate(db: &Database, seed: u64) {
    let (world, first) = World::new(db, seed).await;
    let mut model = Model { states: vec![first], random: StdRng::seed_from_u64(seed) };
    let (mut node, mut editor) = (0, world.open(0).await);
    for step in 0..40 {
        world.fail([0.0, 0.03][model.random.random_range(0..2)]);
        let action = model.random.random_range(0..9);
        let context = format!("seed {seed}, step {step}, action {action}");
        match action {
            0 | 1 => drop(model.work(&editor).await),
            2 => drop(tokio::join!(model.work(&editor), editor.snapshot())),
            3 => {
                editor.disk().plan_merges().await.unwrap();
                drop(tokio::join!(model.work(&editor), editor.settle()));
            }
            // The process crashes, perhaps in a fold, and finds its log.
            4 => {
                tokio::select! {
                    biased;
                    _ = model.work(&editor) => {}
                    _ = futures_util::future::join(editor.settle(), std::future::pending::<()>()) => {}
                }
                drop(editor);
                editor = world.open(node).await;
            }
            // Another node takes over from one that keeps writing and folding.
            5 | 6 => {
                node = 1 - node;
                let fold = async { action == 6 && editor.settle().await.is_ok() };
                let (_, _, next) = tokio::join!(model.work(&editor), fold, world.open(node));
                world.fail(0.0);
                world.clean(Timestamp::now()).await;
                assert!(flushed(&editor, 0, "stale").await.is_err() && editor.is_fenced().await, "{context}");
                editor = next;
                let found = all(&editor).await;
                assert!(model.states.contains(&found), "{context}");
                model.states = vec![found];
            }
            7 => {
                world.fail(0.0);
                world.check_copies(&editor, model.now()).await;
            }
            _ => {
                world.fail(0.0);
                world.clean(Timestamp::now()).await;
            }
        }
        world.fail(0.0);
        assert!(all(&editor).await == *model.now(), "{context}");
        let data = model.now().iter().position(|byte| *byte != 0).unwrap_or(SIZE);
        assert!(editor.next_data(0).await.unwrap() <= data as u64, "{context}");
    }
    editor.settle().await.unwrap();
    drop(editor);
    let later = Timestamp::now().after(2 * LEASE);
    world.clean(later.after(2 * LEASE)).await;
    assert!(world.stored().await == *model.now(), "seed {seed}");
    world.release(&world.id).await;
    world.clean(later).await;
    world.clean(later.after(4 * LEASE)).await;
    let left = world.objects.inner.names();
    assert!(left.iter().all(|name| name.ends_with("/lease")), "seed {seed}: {left:?}");
}

async fn flushed(editor: &Editor, at: u64, text: &'static str) -> Result<()> {
    editor.write(at, Bytes::from(text)).await?;
    editor.flush().await
}

#[tokio::test]
async fn flushed_writes_survive_crashes_faults_and_competing_writers() {
    let seeds = if std::env::var_os("KODIAK_LONG_TESTS").is_some() { 60 } else { 4 };
    on_each_database(async |db| {
        for seed in 0..seeds {
            simulate(&db, seed).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_flush_needs_no_database_until_the_ring_is_full() {
    on_each_database(async |db| {
        let (world, editor) = World::with_journal(&db).await;
        db.set_suspended(true);
        for at in 0..SLOTS {
            flushed(&editor, at, "x").await.unwrap();
        }
        assert!(flushed(&editor, SLOTS, "x").await.unwrap_err().is_database_unavailable());
        drop(editor);
        db.set_suspended(false);
        assert!(world.stored().await.starts_with(&[b'x'; SLOTS as usize]));
    })
    .await;
}

#[tokio::test]
async fn a_log_that_lost_its_end_does_not_undo_the_journal() {
    on_each_database(async |db| {
        let (world, editor) = World::with_journal(&db).await;
        flushed(&editor, 0, "old").await.unwrap();
        let log = fs::read_dir(&world.nodes[0]).unwrap().next().unwrap().unwrap().path();
        let survived = fs::read(&log).unwrap();
        flushed(&editor, 0, "new").await.unwrap();
        drop(editor);
        fs::write(log, survived).unwrap();
        assert!(all(&world.open(0).await).await.starts_with(b"new"));
    })
    .await;
}

#[tokio::test]
async fn an_entry_that_arrives_after_a_takeover_stays_hidden() {
    on_each_database(async |db| {
        let (world, editor) = World::with_journal(&db).await;
        flushed(&editor, 0, "kept").await.unwrap();
        assert!(world.stored().await.starts_with(b"kept"));
        assert!(flushed(&editor, 0, "late").await.is_err() && editor.read(0..4).await.is_err());
        assert!(world.stored().await.starts_with(b"kept"));
    })
    .await;
}

#[tokio::test]
async fn an_old_database_or_release_gets_no_later_entries() {
    on_each_database(async |db| {
        for is_downgrade in [false, true] {
            let (world, editor) = World::with_journal(&db).await;
            let copy = store::editor(&mut db.read().await.unwrap(), &world.id).await.unwrap();
            for _ in 0..SLOTS {
                flushed(&editor, 0, "folded").await.unwrap();
            }
            editor.snapshot().await.unwrap();
            flushed(&editor, 0, "later").await.unwrap();
            drop(editor);
            world.set_editors(if is_downgrade { Some(store::stored_of("old", 0)) } else { copy }).await;
            assert!(world.stored().await.starts_with(b"folded"));
        }
    })
    .await;
}

#[tokio::test]
async fn a_damaged_entry_is_not_taken_for_the_end() {
    on_each_database(async |db| {
        let (world, editor) = World::with_journal(&db).await;
        flushed(&editor, 0, "data").await.unwrap();
        let entry = world.objects.inner.names().into_iter().find(|name| name.ends_with("/0000")).unwrap();
        world.objects.inner.damage(&entry, Bytes::from("kodiakj1"));
        assert!(matches!(world.chunks.edit(&world.id).await, Err(Error::Internal(_))));
    })
    .await;
}

#[tokio::test]
async fn scattered_writes_are_stored_as_deltas_until_the_disk_is_quiet() {
    on_each_database(async |db| {
        for seed in [0, 1] {
            let (world, mut expected) = World::new(&db, seed).await;
            let (editor, before) = (world.open(0).await, world.chunks.stored().await.unwrap());
            // The second fold waits for the one that opening starts.
            editor.flush().await.unwrap();
            editor.snapshot().await.unwrap();
            for (offset, text) in [(7, "first"), (9, "\0second")] {
                for at in (offset..SIZE).step_by(CHUNK) {
                    expected[at..at + text.len()].copy_from_slice(text.as_bytes());
                    editor.write(at as u64, text.into()).await.unwrap();
                }
                editor.settle().await.unwrap();
            }
            assert!(world.chunks.stored().await.unwrap() < before + 200);
            assert_eq!(editor.next_data(5 * CHUNK as u64).await.unwrap(), 5 * CHUNK as u64);
            editor.zero(0..CHUNK as u64).await.unwrap();
            expected[..CHUNK].fill(0);
            for left in (0..=5).rev() {
                world.check_copies(&editor, &expected).await;
                assert_eq!(editor.disk().with_deltas(&world.id, 0, 9).await.unwrap().len(), left);
                editor.disk().plan_merges().await.unwrap();
            }
            assert!(world.stored().await == expected);
        }
    })
    .await;
}

#[tokio::test]
async fn a_fold_gives_damaged_data_no_new_digest() {
    on_each_database(async |db| {
        let (chunks, objects) = crate::chunks::tests::open(&db).await;
        let editor = chunks.edit(&make(&db, &chunks).await).await.unwrap();
        editor.write(0, content("a")).await.unwrap();
        editor.flush().await.unwrap();
        objects.damage(&objects.names()[0], content("b"));
        let _now_cached = editor.read(0..1).await;
        assert!(matches!(flushed(&editor, 0, "x").await, Err(Error::Internal(_))));
    })
    .await;
}

#[tokio::test]
async fn older_releases_refuse_the_database_from_the_first_journal_or_parent_on() {
    for has_parent in [false, true] {
        on_each_database(async |db| {
            let is_refused = async || {
                let sql =
                    "SELECT version FROM additive_migrations WHERE service = 'service' AND version = 14";
                kodiak_sql::db::row(&mut db.read().await.unwrap(), sql, values![]).await.unwrap().is_none()
            };
            let (world, _) = World::new(&db, has_parent.into()).await;
            world.chunks.set_older_release(true);
            let editor = world.open(0).await;
            for at in (0..SIZE as u64).step_by(CHUNK) {
                editor.write(at, "x".into()).await.unwrap();
            }
            editor.flush().await.unwrap();
            assert!(editor.disk().with_deltas(&world.id, 0, 1).await.unwrap().is_empty());
            assert_eq!(is_refused().await, has_parent);
            world.chunks.set_older_release(false);
            editor.flush().await.unwrap();
            assert!(is_refused().await);
        })
        .await;
    }
}

#[test]
fn an_entry_is_repeated_unchanged_and_its_slot_is_never_reused() {
    let (mut ring, pending) = (Ring::new("ring".into()), [Change::Zero(4096..8192)].into());
    let first = ring.batch(5, &pending).unwrap().entries;
    let header = "6b6f6469616b6a31000000000000000000000000000000050000000000000001";
    assert_eq!(hex::encode(&first[0].1), format!("{header}a48362040000000000000010000000000000001000"));
    assert_eq!(ring.batch(6, &pending).unwrap().entries, first);
    for number in 1..=SLOTS {
        ring.sent();
        ring.folded = number;
        assert_eq!(ring.batch(5 + number, &pending).is_some(), number < SLOTS);
    }
    assert!(ring.is_spent());
}

#[tokio::test]
async fn an_export_fails_once_the_ring_has_wrapped() {
    on_each_database(async |db| {
        let (world, editor) = World::with_journal(&db).await;
        flushed(&editor, 0, "data").await.unwrap();
        let copied = store::editor(&mut db.read().await.unwrap(), &world.id).await.unwrap().unwrap();
        assert_eq!(world.chunks.export_journal(&copied).await.unwrap().unwrap().len(), 1);
        for _ in 0..SLOTS {
            editor.snapshot().await.unwrap();
            flushed(&editor, 0, "more").await.unwrap();
        }
        assert!(matches!(world.chunks.export_journal(&copied).await, Err(Error::Unavailable(_))));
    })
    .await;
}

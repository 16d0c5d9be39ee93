//! A lost chunk fails the reads of its own bytes, and nothing else.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_sql::db::{Database, row};
use kodiak_sql::testing::{on_each_database, until};
use kodiak_sql::values;
use tempfile::{TempDir, tempdir};

use super::editor_tests::{SIZE, all, edit, keep, make};
use super::tests::{CHUNK, content, open};
use super::{Chunks, Editor, delta};
use crate::nbd::Device;
use crate::objects::Objects;
use crate::testing::MemoryObjects;

struct Scene {
    chunks: Chunks,
    objects: Arc<MemoryObjects>,
    id: String,
    editor: Editor,
    expected: Vec<u8>,
    logs: TempDir,
}

impl Scene {
    /// A disk of three chunks, without a log.
    async fn new(db: &Database) -> Scene {
        let (chunks, objects) = open(db).await;
        objects.allow_journals();
        let id = make(db, &chunks).await;
        let (editor, logs) = (chunks.edit(&id).await.unwrap(), tempdir().unwrap());
        let mut scene = Scene { chunks, objects, id, editor, expected: vec![0; SIZE], logs };
        scene.write(0, &content("abc")).await;
        scene.editor.settle().await.unwrap();
        scene
    }

    async fn with_deltas(db: &Database) -> Scene {
        let mut scene = Scene::new(db).await;
        scene.reopen().await;
        // Keeps the background fold from taking only some of the writes.
        let stage = scene.editor.disk().stage.lock().await;
        for position in 0..3 {
            let (at, byte) = (position * CHUNK + 9, position as u8);
            scene.expected[at] = byte;
            scene.editor.write(at as u64, vec![byte].into()).await.unwrap();
        }
        drop(stage);
        scene.editor.settle().await.unwrap();
        assert_eq!(scene.deltas().await, [0, 1, 2]);
        scene
    }

    async fn reopen(&mut self) {
        self.editor = edit(&self.chunks, &self.id, Some(self.logs.path())).await.unwrap();
    }

    async fn write(&mut self, at: usize, bytes: &[u8]) {
        self.expected[at..at + bytes.len()].copy_from_slice(bytes);
        self.editor.write(at as u64, Bytes::copy_from_slice(bytes)).await.unwrap();
    }

    async fn deltas(&self) -> Vec<u64> {
        self.editor.disk().with_deltas(&self.id, 0, 9).await.unwrap()
    }

    /// Deletes the chunk (0) or a delta (from 1) of the first position, and returns its object.
    async fn lose(&self, layer: usize) -> (String, Bytes) {
        let places =
            delta::places(&mut self.chunks.0.db.read().await.unwrap(), &self.id, 0..1).await.unwrap();
        let chunk = places[0].chunk.iter().chain(&places[0].deltas).nth(layer).unwrap();
        let name = self.chunks.name(chunk);
        let bytes = self.objects.get(&name, 0..u64::MAX).await.unwrap();
        self.objects.delete(&name).await.unwrap();
        self.chunks.0.kept.clear();
        (name, bytes)
    }

    async fn merge(&self) {
        for _ in 0..4 {
            self.editor.disk().plan_merges().await.unwrap();
            self.editor.settle().await.unwrap();
        }
    }

    /// Writes into the damage and beside it, and reads both from a snapshot.
    async fn check_writes(&mut self, at: usize) {
        for (at, text) in [(at, "new"), (at + 3, "\0er"), (CHUNK + at, "beside")] {
            self.write(at, text.as_bytes()).await;
            self.editor.settle().await.unwrap();
        }
        let snapshot = self.editor.snapshot().await.unwrap();
        keep(&self.chunks.0.db, &snapshot).await;
        let (copy, at) = (self.chunks.edit(&snapshot.id).await.unwrap(), at as u64);
        assert_eq!(copy.read(at..at + 6).await.unwrap().concat(), b"new\0er");
        assert!(copy.read(at..at + 7).await.is_err() && copy.read(0..1).await.is_err());
        assert!(copy.read(CHUNK as u64..SIZE as u64).await.unwrap().concat() == self.expected[CHUNK..]);
        assert!(self.editor.copy().await.is_err(), "a backup must not hide the loss");
    }
}

#[tokio::test]
async fn a_disk_folds_around_lost_data_and_is_whole_when_that_returns() {
    on_each_database(async |db| {
        for (layer, is_corrupt) in [(0, false), (0, true), (1, false), (1, true)] {
            let mut scene = Scene::with_deltas(&db).await;
            let first = scene.lose(layer).await;
            if is_corrupt {
                scene.objects.damage(&first.0, "corrupt".into());
            }
            scene.merge().await;
            assert_eq!(scene.deltas().await, [0]);
            scene.check_writes(100).await;
            let second = scene.lose(layer + 1).await;
            scene.check_writes(102).await;
            for (name, bytes) in [first, second] {
                scene.objects.damage(&name, bytes);
            }
            assert!(all(&scene.editor).await == scene.expected);
            scene.editor.copy().await.unwrap();
            scene.merge().await;
            assert!(scene.deltas().await.is_empty() && all(&scene.editor).await == scene.expected);
        }
    })
    .await;
}

#[tokio::test]
async fn overwriting_lost_data_repairs_the_disk() {
    on_each_database(async |db| {
        for (layer, step, byte) in [(0, CHUNK / 4, 7), (1, CHUNK / 4, 7), (1, CHUNK, 7), (1, CHUNK, 0)] {
            let mut scene = Scene::with_deltas(&db).await;
            scene.lose(layer).await;
            scene.check_writes(100).await;
            for at in (0..CHUNK).step_by(step) {
                scene.write(at, &vec![byte; step]).await;
                scene.editor.settle().await.unwrap();
            }
            assert!(scene.deltas().await == [2] && all(&scene.editor).await == scene.expected);
            scene.editor.copy().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn a_delta_over_a_lost_chunk_needs_no_journal_and_keeps_older_releases_out() {
    on_each_database(async |db| {
        let mut scene = Scene::new(&db).await;
        scene.lose(0).await;
        scene.check_writes(100).await;
        let sql = "SELECT version FROM additive_migrations WHERE service = 'service' AND version = 14";
        assert!(row(&mut db.read().await.unwrap(), sql, values![]).await.unwrap().is_none());
    })
    .await;
}

#[tokio::test]
async fn a_single_node_merges_the_deltas_of_a_restored_disk() {
    on_each_database(async |db| {
        let mut scene = Scene::with_deltas(&db).await;
        scene.objects.set_here(true);
        scene.reopen().await;
        if scene.editor.disk().wants_journal() {
            assert!(!db.lies_beside(scene.logs.path()));
            return;
        }
        assert_eq!(scene.deltas().await.len(), 3);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(61)).await;
        tokio::time::resume();
        until(async || scene.deltas().await, |left| left.len() < 3).await;
    })
    .await;
}

//! What is changed in place against plain bytes, with processes that die and machines that lose their power.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kodiak_sql::testing::on_each_database;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseError, TestRunner};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::editor_tests::{SIZE, all, edit, make};
use super::tests::{CHUNK, open};
use super::{Chunks, Editor};
use crate::nbd::Device;
use crate::testing::MemoryObjects;

#[derive(Clone, Debug)]
enum Step {
    /// Letters, or zeros.
    Change(usize, usize, u8),
    Flush,
    Settle,
    /// Whether the store is of this machine only.
    Here(bool),
    /// The process dies, perhaps at such a moment of a flush to the store.
    Die(Option<i64>),
    /// The machine as well. The number says what becomes of what was not synced.
    LosePower(Option<i64>, u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let moment = || prop::option::of(1..12_i64);
    let length = prop_oneof![3 => 1..700_usize, 1 => 1..2 * CHUNK];
    prop::collection::vec(
        prop_oneof![
            12 => (0..SIZE, length, 0..16_u8).prop_map(|(at, length, letter)| Step::Change(at, length, letter)),
            4 => Just(Step::Flush),
            4 => Just(Step::Settle),
            1 => any::<bool>().prop_map(Step::Here),
            1 => moment().prop_map(Step::Die),
            2 => (moment(), any::<u64>()).prop_map(|(moment, seed)| Step::LosePower(moment, seed)),
        ],
        1..40,
    )
}

/// Something that is changed, and what has to be there.
struct Scene<'a> {
    chunks: &'a Chunks,
    objects: &'a MemoryObjects,
    id: String,
    logs: &'a Path,
    editor: Editor,
    /// Every file that the log ever had, as it was last: one that was deleted may be there again.
    files: BTreeMap<PathBuf, Vec<u8>>,
    now: Vec<u8>,
    /// For each byte the letters that it may have after a loss of power, a bit each.
    may_be: Vec<u32>,
}

impl Scene<'_> {
    async fn step(&mut self, step: Step) {
        match step {
            Step::Change(begin, length, letter) => {
                let end = SIZE.min(begin + length);
                match letter {
                    0 => self.editor.zero(begin as u64..end as u64).await.unwrap(),
                    _ => self.editor.write(begin as u64, vec![letter; end - begin].into()).await.unwrap(),
                }
                self.now[begin..end].fill(letter);
                self.may_be[begin..end].iter_mut().for_each(|may| *may |= 1 << letter);
            }
            Step::Flush => {
                self.editor.flush().await.unwrap();
                self.lasts();
            }
            Step::Settle => {
                self.editor.settle().await.unwrap();
                self.lasts();
            }
            Step::Here(is_here) => self.objects.set_here(is_here),
            Step::Die(moment) => {
                self.die(moment).await;
                self.open().await;
                self.lasts();
            }
            Step::LosePower(moment, seed) => {
                let synced = self.editor.log().unwrap().lasting().await.into_iter().collect();
                self.die(moment).await;
                self.lose_files(&synced, &mut StdRng::seed_from_u64(seed));
                self.open().await;
                let found = all(&self.editor).await;
                let lost = found.iter().zip(&self.may_be).position(|(letter, may)| may >> letter & 1 == 0);
                assert_eq!(lost, None, "a byte that was flushed is another one");
                self.now = found;
                self.lasts();
            }
        }
        assert!(all(&self.editor).await == self.now);
        for file in fs::read_dir(self.logs).unwrap() {
            let path = file.unwrap().path();
            let bytes = fs::read(&path).unwrap();
            self.files.insert(path, bytes);
        }
    }

    fn lasts(&mut self) {
        self.may_be = self.now.iter().map(|letter| 1 << letter).collect();
    }

    /// Perhaps in a flush to the store. What that has begun may still come through.
    async fn die(&mut self, moment: Option<i64>) {
        let Some(moment) = moment else { return };
        if let Some(settled) = self.objects.killed_at(moment, self.editor.settle()).await {
            settled.unwrap();
            self.lasts();
        }
    }

    /// Another process opens it: nothing of the last one's memory is there. What it finds it has synced.
    async fn open(&mut self) {
        self.editor = edit(self.chunks, &self.id, Some(self.logs)).await.unwrap();
    }

    /// Of what was not synced some is there and some is not; names that were taken away may be there, or not.
    fn lose_files(&self, synced: &BTreeMap<PathBuf, u64>, random: &mut StdRng) {
        for (path, before) in &self.files {
            let Ok(mut bytes) = fs::read(path) else {
                if random.random_bool(0.5) {
                    fs::write(path, before).unwrap();
                }
                continue;
            };
            // Those of editors before were synced by whoever has found them.
            let synced = synced.get(path).map_or(bytes.len(), |synced| usize::try_from(*synced).unwrap());
            if synced == 0 && random.random_bool(0.5) {
                fs::remove_file(path).unwrap();
                continue;
            }
            bytes.truncate(random.random_range(synced..=bytes.len()));
            // Pages that were never written are zeros, or whatever was there.
            if synced < bytes.len() && random.random_bool(0.5) {
                let torn = random.random_range(synced..bytes.len());
                bytes[torn..].fill(random.random());
            }
            fs::write(path, bytes).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_answered_outlives_processes_and_what_was_flushed_machines() {
    on_each_database(async |db| {
        let (chunks, objects) = open(&db).await;
        let run = async |steps: Vec<Step>| {
            let (id, logs) = (make(&db, &chunks).await, tempfile::tempdir().unwrap());
            objects.set_here(true);
            let editor = edit(&chunks, &id, Some(logs.path())).await.unwrap();
            let (now, may_be) = (vec![0; SIZE], vec![1; SIZE]);
            let files = BTreeMap::new();
            let (chunks, objects, logs) = (&chunks, &*objects, logs.path());
            let mut scene = Scene { chunks, objects, id, logs, editor, files, now, may_be };
            for step in steps {
                scene.step(step).await;
            }
        };
        let config = Config { cases: 60, failure_persistence: None, ..Config::default() };
        let tried = TestRunner::new(config).run(&steps(), |steps| {
            block_in_place(|| Handle::current().block_on(run(steps)));
            Ok::<_, TestCaseError>(())
        });
        tried.unwrap();
    })
    .await;
}

//! Worker processes that end in the middle of things, without a word, at every point there is.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{Event, Queue, QueueSettings, Task, Worker};
use crate::Result;
use crate::db::{Database, DatabaseSettings, Write, execute, row};
use crate::error::Error;
use crate::testing::{end_leases, on_each_kind, until};
use crate::values;

/// The test, which runs itself again as the worker process.
const TEST: &str = "queue::killed::what_a_killed_process_began_is_finished_by_the_next_one";
/// What the child is told.
const TOLD: &str = "KODIAK_TEST_WORKER";
/// Points that the process still passes.
static LEFT: AtomicI64 = AtomicI64::new(i64::MAX);

#[derive(Serialize, Deserialize)]
struct Told {
    settings: DatabaseSettings,
    folder: PathBuf,
    lives: i64,
}

/// A point at which the process may end.
fn pass() {
    if LEFT.fetch_sub(1, Ordering::SeqCst) == 0 {
        std::process::abort();
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    One,
    Two,
    Three,
}

/// Makes a file in each step, and counts the steps in a row.
#[derive(Serialize, Deserialize)]
struct Files;

impl Task for Files {
    const NAME: &'static str = "test.files";
    const STEPS: &'static [Step] = &[Step::One, Step::Two, Step::Three];

    type Step = Step;
    type Service = PathBuf;

    async fn act(&mut self, step: Step, folder: &PathBuf) -> Result<()> {
        pass();
        fs::write(folder.join(format!("{step:?}")), "made").map_err(Error::internal)?;
        pass();
        Ok(())
    }

    async fn undo(&mut self, _: Step, _: &PathBuf) -> Result<()> {
        Err(Error::internal("nothing fails here"))
    }

    async fn record(&self, _: Event<'_, Step>, db: &mut Write) -> Result<()> {
        pass();
        execute(db, "UPDATE events SET count = count + 1", values![]).await?;
        pass();
        Ok(())
    }
}

/// The worker process.
async fn child(told: Told) {
    let database = Database::open(&told.settings).await.unwrap();
    let queue = Queue::open(QueueSettings::default(), database).await.unwrap();
    let (stop, stopped) = watch::channel(false);
    LEFT.store(told.lives, Ordering::SeqCst);
    let worker = Worker::new(&queue, "files", Arc::new(told.folder), stopped).does::<Files>();
    let working = tokio::spawn(worker.run());
    until(async || queue.status().await.unwrap(), Vec::is_empty).await;
    stop.send_replace(true);
    working.await.unwrap();
}

async fn work(settings: &DatabaseSettings, folder: &Path, lives: i64) -> ExitStatus {
    let told = Told { settings: settings.clone(), folder: folder.to_owned(), lives };
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", TEST]).env(TOLD, serde_json::to_string(&told).unwrap());
    tokio::task::spawn_blocking(move || child.output().unwrap().status).await.unwrap()
}

#[tokio::test]
async fn what_a_killed_process_began_is_finished_by_the_next_one() {
    if let Ok(told) = std::env::var(TOLD) {
        return child(serde_json::from_str(&told).unwrap()).await;
    }
    on_each_kind(async |settings| {
        let database = Database::open(&settings).await.unwrap();
        let queue = Queue::open(QueueSettings::default(), database.clone()).await.unwrap();
        let mut db = database.write().await.unwrap();
        execute(&mut db, "CREATE TABLE events (count BIGINT)", values![]).await.unwrap();
        execute(&mut db, "INSERT INTO events (count) VALUES (0)", values![]).await.unwrap();
        db.commit().await.unwrap();
        for lives in 0.. {
            let folder = tempfile::tempdir().unwrap();
            queue.send("files", &Files).await.unwrap();
            let killed = !work(&settings, folder.path(), lives).await.success();
            if killed {
                end_leases(&database).await.unwrap();
                assert!(work(&settings, folder.path(), i64::MAX).await.success());
            }
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3);
            let mut db = database.write().await.unwrap();
            let count = row(&mut db, "SELECT count FROM events", values![]).await.unwrap().unwrap();
            // Three steps and the end, each recorded once.
            assert_eq!(count.get::<i64>("count").unwrap(), 4, "killed at point {lives}");
            execute(&mut db, "UPDATE events SET count = 0", values![]).await.unwrap();
            db.commit().await.unwrap();
            if !killed {
                // Two points in each of three actions and four records.
                assert_eq!(lives, 14);
                break;
            }
        }
        database.close().await;
    })
    .await;
}

//! What an operator does with jobs that failed, while the store serves.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use kodiak_service::db::{Database, DatabaseSettings, Write};
use kodiak_service::queue::{Event, Queue, QueueSettings, Task, Worker};
use kodiak_service::testing::until;
use kodiak_service::{Error, Result as Served};
use kodiak_tests::{Store, program};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Open,
}

/// A door that opens when it is mended.
#[derive(Serialize, Deserialize)]
struct Door {
    name: String,
}

impl Task for Door {
    const NAME: &'static str = "test.door";
    const STEPS: &'static [Step] = &[Step::Open];

    type Step = Step;
    type Service = AtomicBool;

    async fn act(&mut self, _: Step, mended: &AtomicBool) -> Served<()> {
        match mended.load(Ordering::Acquire) {
            true => Ok(()),
            false => Err(Error::Refused("The door is stuck.".into())),
        }
    }

    async fn undo(&mut self, _: Step, _: &AtomicBool) -> Served<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, Step>, _: &mut Write) -> Served<()> {
        Ok(())
    }
}

fn kodiak(store: &Store, command: &[&str]) -> Result<String> {
    let output =
        Command::new(program()?).arg("queue").args(command).arg("--data").arg(store.folder()).output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn listed(store: &Store) -> Result<Vec<Value>> {
    let list: Value = serde_json::from_str(&kodiak(store, &["list", "--json"])?)?;
    Ok(list.as_array().context("a list")?.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_jobs_are_listed_shown_tried_again_and_dropped() -> Result<()> {
    let store = Store::start()?;
    let file = store.folder().join("control.db");
    let database = Database::open(&DatabaseSettings { file, ..Default::default() }).await?;
    let queue = Queue::open(QueueSettings::default(), database).await?;
    let (stop, stopped) = watch::channel(false);
    let mended = Arc::new(AtomicBool::new(false));
    let working = tokio::spawn(Worker::new(&queue, "doors", mended.clone(), stopped).does::<Door>().run());
    ensure!(kodiak(&store, &["list"])? == "No failed jobs.\n");
    let mut ids = Vec::new();
    for name in ["front", "back"] {
        ids.push(queue.send("doors", &Door { name: name.into() }).await?);
    }
    until(|| queue.dead_letters(10), |dead| dead.as_ref().is_ok_and(|dead| dead.len() == 2)).await?;
    let letters = listed(&store)?;
    ensure!(letters.iter().map(|letter| &letter["id"]).eq([&ids[1], &ids[0]]), "{letters:?}");
    ensure!(letters[1]["data"] == json!({ "name": "front" }) && letters[1]["stuck"].is_null(), "{letters:?}");
    let shown = kodiak(&store, &["show", &ids[0]])?;
    ensure!(
        shown.contains("test.door for doors, rolled back") && shown.contains("The door is stuck."),
        "{shown}"
    );
    kodiak(&store, &["drop", &ids[1]])?;
    mended.store(true, Ordering::Release);
    kodiak(&store, &["retry", &ids[0]])?;
    // Its worker is in another process, and finds it by looking.
    until(|| queue.status(), |topics| topics.as_ref().is_ok_and(Vec::is_empty)).await?;
    ensure!(listed(&store)?.is_empty());
    ensure!(kodiak(&store, &["show", &ids[0]]).is_err() && kodiak(&store, &["retry", &ids[1]]).is_err());
    stop.send_replace(true);
    working.await?;
    Ok(())
}

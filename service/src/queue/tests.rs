//! A sample task, and what happens to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::store::{self, Claim, Entry};
use super::{Event, Queue, QueueSettings, Task, Worker};
use crate::db::{Database, Write, execute, row};
use crate::error::{Error, Result};
use crate::request;
use crate::testing::{end_leases, on_each_database, torment, until};
use crate::values;

/// The world outside of the database.
#[derive(Default)]
pub(super) struct Site {
    pub(super) built: Mutex<Vec<String>>,
    lamps: Mutex<BTreeSet<String>>,
    /// Builders begin, and wait to go on.
    pub(super) begun: Notify,
    pub(super) goes_on: Option<Notify>,
    /// A builder who does not look whether the house is there.
    careless: bool,
    /// For whom was built last.
    pub(super) client: Mutex<Option<Arc<str>>>,
}

impl Site {
    /// Builders there wait until they are told to go on.
    pub(super) fn slow() -> Site {
        Site { goes_on: Some(Notify::new()), ..Site::default() }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Step {
    Reserve,
    Build,
    Light,
}

/// Builds a house on one of the plots.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct House {
    id: String,
    pub(super) lamp: Option<String>,
}

impl Task for House {
    const NAME: &'static str = "test.house";
    const STEPS: &'static [Step] = &[Step::Reserve, Step::Build, Step::Light];
    const STEP_NAMES: &'static [&'static str] = &["reserve", "build", "light"];

    type Step = Step;
    type Service = Site;

    async fn act(&mut self, step: Step, site: &Site) -> Result<()> {
        match step {
            Step::Reserve => {}
            Step::Build => {
                *site.client.lock() = request::id();
                site.begun.notify_one();
                if let Some(goes_on) = &site.goes_on {
                    goes_on.notified().await;
                }
                let mut built = site.built.lock();
                if site.careless || !built.contains(&self.id) {
                    built.push(self.id.clone());
                }
            }
            Step::Light => {
                let lamp = format!("lamp of {}", self.id);
                site.lamps.lock().insert(lamp.clone());
                self.lamp = Some(lamp);
            }
        }
        Ok(())
    }

    async fn undo(&mut self, step: Step, site: &Site) -> Result<()> {
        match step {
            Step::Reserve => {}
            Step::Build => site.built.lock().retain(|id| *id != self.id),
            Step::Light => drop(site.lamps.lock().remove(&format!("lamp of {}", self.id))),
        }
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let status = match event {
            Event::Acted(Step::Reserve) => return plots(db, -1).await,
            Event::Undone(Step::Reserve) => return plots(db, 1).await,
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => "active",
            Event::Failed(_) => "error",
        };
        execute(db, "UPDATE houses SET status = $1 WHERE id = $2", values![status, self.id]).await?;
        Ok(())
    }
}

async fn plots(db: &mut Write, change: i64) -> Result<()> {
    execute(db, "UPDATE plots SET free = free + $1", values![change]).await?;
    Ok(())
}

pub(super) async fn prepare(database: &Database) {
    let mut db = database.write().await.unwrap();
    for sql in [
        "CREATE TABLE houses (id TEXT PRIMARY KEY, status TEXT NOT NULL)",
        "CREATE TABLE plots (free BIGINT NOT NULL)",
        "INSERT INTO plots (free) VALUES (10)",
    ] {
        execute(&mut db, sql, values![]).await.unwrap();
    }
    db.commit().await.unwrap();
}

/// A house that is being built, and ten free plots.
pub(super) async fn begin(database: &Database) -> House {
    let mut db = database.write().await.unwrap();
    execute(&mut db, "DELETE FROM houses", values![]).await.unwrap();
    execute(&mut db, "UPDATE plots SET free = 10", values![]).await.unwrap();
    execute(&mut db, "INSERT INTO houses (id, status) VALUES ('a', 'building')", values![]).await.unwrap();
    db.commit().await.unwrap();
    House { id: "a".into(), lamp: None }
}

pub(super) async fn look(database: &Database) -> (String, i64) {
    let sql = "SELECT status, free FROM houses, plots";
    let row = row(&mut database.read().await.unwrap(), sql, values![]).await.unwrap().unwrap();
    (row.get("status").unwrap(), row.get("free").unwrap())
}

pub(super) async fn open(database: &Database, settings: QueueSettings) -> Queue {
    Queue::open(settings, database.clone()).await.unwrap()
}

fn worker(queue: &Queue, site: &Arc<Site>, stop: &watch::Sender<bool>) -> Worker<Site> {
    Worker::new(queue, "site", site.clone(), stop.subscribe()).does::<House>()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_stands_killed_workers_repeated_actions_and_failures() {
    on_each_database(async |database| {
        prepare(&database).await;
        let begin = async || (Site::default(), begin(&database).await);
        let see =
            async |site: &Site| (look(&database).await, site.built.lock().clone(), site.lamps.lock().clone());
        torment::<House, _>(&database, begin, see).await;
    })
    .await;
}

#[tokio::test]
#[should_panic(expected = "should be")]
async fn a_task_that_does_something_twice_is_found_out() {
    on_each_database(async |database| {
        prepare(&database).await;
        let begin = async || (Site { careless: true, ..Site::default() }, begin(&database).await);
        torment::<House, _>(&database, begin, async |site: &Site| site.built.lock().clone()).await;
    })
    .await;
}

#[tokio::test]
async fn a_worker_that_lost_its_lease_records_nothing_more() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        // No renewal gives the first one its lease back.
        let queue = open(&database, QueueSettings { lease: 3600, ..Default::default() }).await;
        let (stop, _) = watch::channel(false);
        let slow = Arc::new(Site::slow());
        let first = tokio::spawn(worker(&queue, &slow, &stop).at_once(1).run());
        let answer = async {
            slow.begun.notified().await;
            end_leases(&database).await.unwrap();
            let site = Arc::new(Site::default());
            let second = tokio::spawn(worker(&queue, &site, &stop).run());
            site.begun.notified().await;
            (second, site)
        };
        let call = queue.call("site", &house, Duration::from_secs(60));
        let (house, (second, site)) = tokio::join!(call, answer);
        assert_eq!(house.unwrap().lamp.unwrap(), "lamp of a");
        // The first one comes back, and finds that its work is no longer its own.
        slow.goes_on.as_ref().unwrap().notify_one();
        stop.send_replace(true);
        first.await.unwrap();
        second.await.unwrap();
        assert_eq!(look(&database).await, ("active".into(), 9));
        assert!(slow.lamps.lock().is_empty());
        assert_eq!(site.lamps.lock().len(), 1);
    })
    .await;
}

#[tokio::test]
async fn a_cancelled_job_is_undone_at_once() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        let queue = open(&database, QueueSettings::default()).await;
        let (stop, _) = watch::channel(false);
        let site = Arc::new(Site::slow());
        let working = tokio::spawn(worker(&queue, &site, &stop).run());
        let id = queue.send("site", &house).await.unwrap();
        site.begun.notified().await;
        let mut db = database.write().await.unwrap();
        assert!(queue.cancel(&mut db, &id).await.unwrap());
        db.commit().await.unwrap();
        let dead = async || queue.dead_letters(10).await.unwrap();
        let letter = until(dead, |letters| !letters.is_empty()).await.remove(0);
        assert_eq!(look(&database).await, ("error".into(), 10));
        assert_eq!((letter.error.as_str(), letter.stuck), ("The job was cancelled.", None));
        // An operator tries again.
        let mut db = database.write().await.unwrap();
        assert!(!queue.cancel(&mut db, &id).await.unwrap());
        queue.revive(&mut db, &id).await.unwrap();
        db.commit().await.unwrap();
        site.goes_on.as_ref().unwrap().notify_one();
        until(async || queue.status().await.unwrap(), Vec::is_empty).await;
        assert_eq!(look(&database).await, ("active".into(), 9));
        stop.send_replace(true);
        working.await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_job_comes_with_its_rows_or_not_at_all_and_a_full_topic_refuses() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        let queue = open(&database, QueueSettings { limit: 2, ..Default::default() }).await;
        let mut db = database.write().await.unwrap();
        queue.cast(&mut db, "site", &house).unwrap();
        drop(db);
        assert!(queue.status().await.unwrap().is_empty());
        queue.send("site", &house).await.unwrap();
        queue.send("site", &house).await.unwrap();
        assert!(matches!(queue.send("site", &house).await, Err(Error::Unavailable(_))));
        queue.send("elsewhere", &house).await.unwrap();
        let status = queue.status().await.unwrap();
        assert_eq!((status[1].topic.as_str(), status[1].jobs, status[1].leases), ("site", 2, 0));
        assert!(status[1].oldest.is_some());
    })
    .await;
}

#[tokio::test]
async fn each_worker_gets_a_fanout_and_a_call_that_nobody_takes_ends() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        // Two processes.
        let queues = [0, 1].map(|_| open(&database, QueueSettings::default()));
        let queues = join_all(queues).await;
        let (stop, _) = watch::channel(false);
        let sites = [0, 1].map(|_| Arc::new(Site::default()));
        let working: Vec<_> = queues
            .iter()
            .zip(&sites)
            .map(|(queue, site)| tokio::spawn(worker(queue, site, &stop).run()))
            .collect();
        // Workers are told of once they are there.
        let fanout = async |db: &mut Write| queues[0].fanout(db, "site", &house).await.unwrap();
        until(async || fanout(&mut database.write().await.unwrap()).await, |told| *told == 2).await;
        let mut db = database.write().await.unwrap();
        fanout(&mut db).await;
        db.commit().await.unwrap();
        sites[0].begun.notified().await;
        sites[1].begun.notified().await;
        stop.send_replace(true);
        for worker in working {
            worker.await.unwrap();
        }
        let refused = queues[0].call("nobody", &house, Duration::ZERO).await;
        assert!(matches!(refused, Err(Error::Unavailable(_))));
    })
    .await;
}

#[tokio::test]
async fn the_end_of_a_job_that_was_lost_takes_no_other_with_it() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        let queue = open(&database, QueueSettings::default()).await;
        queue.send("site", &house).await.unwrap();
        queue.send("site", &house).await.unwrap();
        let take = async |worker: &str, room| {
            let (now, until) = (queue.now(), queue.now().after(queue.lease()));
            let claim = Claim { topic: "site".into(), worker: worker.into(), now, until, room };
            database.beside(claim, |claim, db| Box::pin(store::claim(db, claim))).await.unwrap()
        };
        let taken = take("first", 10).await;
        end_leases(&database).await.unwrap();
        let lost = take("second", 1).await.remove(0);
        // They gather behind this transaction, and so end in one.
        let db = database.write().await.unwrap();
        let ends = taken.iter().map(|job| {
            let entry = Entry { forget: true, ..Entry::of(job) };
            database.group(entry, |entry, db| Box::pin(store::record(db, entry)))
        });
        let (ended, ()) = tokio::join!(join_all(ends), async {
            tokio::task::yield_now().await;
            drop(db);
        });
        for (job, ended) in taken.iter().zip(ended) {
            assert_eq!(ended.unwrap().is_some(), job.id != lost.id);
        }
        assert_eq!(queue.status().await.unwrap()[0].jobs, 1);
    })
    .await;
}

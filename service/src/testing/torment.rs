//! What a task has to stand: workers that die at each boundary, actions that run twice, steps that fail.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::db::{Database, Write, execute};
use crate::error::{Error, Result};
use crate::queue::{Event, Queue, QueueSettings, Task, Worker};
use crate::values;

/// Proves that a task is finished or undone whatever happens, and that nothing is done twice.
///
/// `begin` makes a service, the rows that the task is about, and the task, anew each time; `look` says what is there at the
/// end, in the database and outside. The task is run
/// - with a worker killed before and after each of its actions, and all of these in one run,
/// - with each action run twice,
/// - with each step failing for good, and workers killed on the way back as well.
///
/// All that succeeds has to look like a run without trouble, and all that fails like a task that was refused before it
/// did anything.
///
/// # Panics
/// If the task does not stand it.
pub async fn torment<T: Task, V: PartialEq + Debug>(
    database: &Database,
    begin: impl AsyncFn() -> (T::Service, T),
    look: impl AsyncFn(&T::Service) -> V,
) {
    let steps = T::STEPS.len();
    let done = run(database, Plan::default(), &begin, &look).await;
    assert!(done.0.is_ok(), "without any trouble the task fails: {done:?}");
    let refused = run(database, Plan { refused: true, ..Plan::default() }, &begin, &look).await;
    assert!(refused.0.is_err(), "a task that was refused succeeds");
    for fails in (0..steps).map(Some).chain([None]) {
        let acts =
            (0..=fails.unwrap_or(steps - 1)).flat_map(|step| [Moment::Acts(step), Moment::Acted(step)]);
        let undoes = (0..fails.map_or(0, |step| step + 1))
            .flat_map(|step| [Moment::Undoes(step), Moment::Undone(step)]);
        let moments: BTreeSet<Moment> = acts.chain(undoes).collect();
        let single = moments.iter().map(|moment| BTreeSet::from([*moment]));
        for dies in single.chain([BTreeSet::new(), moments.clone()]) {
            let plan = Plan { refused: false, fails, dies: dies.clone(), twice: true };
            let ended = run(database, plan, &begin, &look).await;
            let expected = if fails.is_some() { &refused } else { &done };
            let story = format!("with workers killed at {dies:?} and the step that fails being {fails:?}");
            assert_eq!(ended.0.is_ok(), fails.is_none(), "{story}: {:?}", ended.0);
            assert_eq!(ended.1, expected.1, "{story}, this is left (first) and should be (second)");
        }
    }
}

/// Before and after the actions of a step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Moment {
    Acts(usize),
    Acted(usize),
    Undoes(usize),
    Undone(usize),
}

/// What happens to a task.
#[derive(Default)]
struct Plan {
    refused: bool,
    fails: Option<usize>,
    dies: BTreeSet<Moment>,
    twice: bool,
}

/// A service and its bad luck.
struct Torment<S> {
    service: S,
    refused: bool,
    fails: Option<usize>,
    twice: bool,
    dies: Mutex<BTreeSet<Moment>>,
    died: Notify,
}

impl<S> Torment<S> {
    /// The worker may die here, once.
    async fn pass(&self, moment: Moment) {
        if self.dies.lock().remove(&moment) {
            self.died.notify_one();
            std::future::pending::<()>().await;
        }
    }
}

async fn run<T: Task, V>(
    database: &Database,
    plan: Plan,
    begin: &impl AsyncFn() -> (T::Service, T),
    look: &impl AsyncFn(&T::Service) -> V,
) -> (Result<()>, V) {
    let (service, task) = begin().await;
    let Plan { refused, fails, dies, twice } = plan;
    let torment = Torment { service, refused, fails, twice, dies: Mutex::new(dies), died: Notify::new() };
    let torment = Arc::new(torment);
    let result = async {
        let queue = Queue::open(QueueSettings::default(), database.clone()).await?;
        let topic = Uuid::new_v4().to_string();
        let task = Tormented(task);
        tokio::select! {
            result = queue.call(&topic, &task, Duration::from_secs(3600)) => result.map(drop),
            result = work::<T>(database, &queue, &topic, &torment) => result,
        }
    };
    (result.await, look(&torment.service).await)
}

/// One worker after the other.
async fn work<T: Task>(
    database: &Database,
    queue: &Queue,
    topic: &str,
    torment: &Arc<Torment<T::Service>>,
) -> Result<()> {
    loop {
        let (_running, stop) = watch::channel(false);
        let worker = Worker::new(queue, topic, torment.clone(), stop).does::<Tormented<T>>();
        tokio::select! {
            () = worker.run() => {}
            () = torment.died.notified() => {}
        }
        // What the dead one has asked for comes first: it would take the job again.
        database.group((), |(), _| Box::pin(async { Ok(()) })).await?;
        end_leases(database).await?;
    }
}

/// As if time had passed.
pub(crate) async fn end_leases(database: &Database) -> Result<()> {
    let mut db = database.write().await?;
    execute(&mut db, "UPDATE jobs SET due = 0 WHERE due IS NOT NULL", values![]).await?;
    Ok(db.commit().await?)
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Tormented<T>(T);

impl<T: Task> Tormented<T> {
    /// What another worker would know.
    fn copy(&self) -> Result<T> {
        let task = serde_json::to_string(&self.0).map_err(Error::internal)?;
        serde_json::from_str(&task).map_err(Error::internal)
    }

    fn place(step: T::Step) -> usize {
        T::STEPS.iter().position(|other| *other == step).unwrap_or_default()
    }
}

impl<T: Task> Task for Tormented<T> {
    const NAME: &'static str = T::NAME;
    const STEPS: &'static [T::Step] = T::STEPS;
    const DEADLINE: Duration = T::DEADLINE;
    const ATTEMPTS: u32 = T::ATTEMPTS;

    type Step = T::Step;
    type Service = Torment<T::Service>;

    async fn act(&mut self, step: T::Step, torment: &Torment<T::Service>) -> Result<()> {
        let place = Self::place(step);
        if torment.refused {
            return Err(Error::Refused("refused".into()));
        }
        torment.pass(Moment::Acts(place)).await;
        if torment.twice {
            self.copy()?.act(step, &torment.service).await?;
        }
        self.0.act(step, &torment.service).await?;
        torment.pass(Moment::Acted(place)).await;
        match torment.fails {
            Some(fails) if fails == place => Err(Error::Refused("refused".into())),
            _ => Ok(()),
        }
    }

    async fn undo(&mut self, step: T::Step, torment: &Torment<T::Service>) -> Result<()> {
        let place = Self::place(step);
        torment.pass(Moment::Undoes(place)).await;
        if torment.twice {
            self.copy()?.undo(step, &torment.service).await?;
        }
        self.0.undo(step, &torment.service).await?;
        torment.pass(Moment::Undone(place)).await;
        Ok(())
    }

    async fn record(&self, event: Event<'_, T::Step>, db: &mut Write) -> Result<()> {
        self.0.record(event, db).await
    }

    async fn follow_up(&self, event: Event<'_, T::Step>, db: &mut Write, queue: &Queue) -> Result<()> {
        self.0.follow_up(event, db, queue).await
    }
}

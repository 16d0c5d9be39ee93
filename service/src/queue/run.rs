//! One job on its way: a stage after the other, each recorded before the next one begins.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::signals::Signal;
use super::stage::{Next, Outcome, Stage, pause};
use super::store::{Entry, Failure, Job};
use super::worker::Context;
use super::{Event, LOOK, Queue, Task, store};
use crate::clock::Timestamp;
use crate::db::Write;
use crate::error::{Error, Result};
use crate::request::on_behalf;

/// Pauses of a job that no worker of its topic knows: during an upgrade one may come that does.
const STRANGE: (i64, Duration) = (60, Duration::from_secs(60));

/// A job and its worker.
pub(super) struct Run<T: Task> {
    context: Context<T::Service>,
    job: Job,
}

/// What a step did not come to.
struct Trouble {
    error: Error,
    /// It may go better another time.
    again: bool,
}

impl From<Error> for Trouble {
    fn from(error: Error) -> Trouble {
        Trouble { again: Trouble::passes(&error), error }
    }
}

impl Trouble {
    fn passes(error: &Error) -> bool {
        matches!(error, Error::Unavailable(_) | Error::Internal(_))
    }
}

/// A change of stage, with the rows that go with it.
struct Change<T> {
    queue: Queue,
    topic: Arc<str>,
    entry: Entry,
    called: bool,
    task: T,
    stage: Stage,
    next: Next,
}

impl<T: Task> Run<T> {
    /// Does what can be done of it here.
    pub async fn run(context: Context<T::Service>, job: Job) {
        let request: Option<Arc<str>> = job.request.as_deref().map(Arc::from);
        let span = tracing::info_span!("job", id = job.id, task = T::NAME, request = request.as_deref());
        let mut run = Run::<T> { context, job };
        let work = async { while run.advance().await {} };
        on_behalf(request, work).instrument(span).await;
    }

    /// Does a stage; whether this worker goes on.
    async fn advance(&mut self) -> bool {
        let (stage, task) = match (self.stage(), serde_json::from_str::<T>(&self.job.data)) {
            (Some(stage), Ok(task)) => (stage, task),
            (None, _) => return bury(&self.context, &self.job, "unknown task step").await,
            (_, Err(error)) => return bury(&self.context, &self.job, &error.to_string()).await,
        };
        let trouble = match self.perform(stage, task).await {
            Some(Ok(task)) => match self.record(stage, Outcome::Succeeded, task).await {
                Ok(goes_on) => return goes_on,
                // The rows did not take it: that is as if the step had failed. Room for them will be made.
                Err(error) => {
                    Trouble { again: matches!(error, Error::Full(_)) || Trouble::passes(&error), error }
                }
            },
            Some(Err(trouble)) => trouble,
            None => {
                tracing::warn!(job = self.job.id, task = T::NAME, "job lease lost");
                return false;
            }
        };
        self.stumble(stage, trouble).await
    }

    fn stage(&self) -> Option<Stage> {
        let step = match self.job.step.as_str() {
            "" => 0,
            next => T::STEPS.iter().position(|step| name(step) == next)?,
        };
        Stage::new(step, &self.job.stage)
    }

    /// The task as the stage left it, or why it did not succeed; nothing if somebody else has the job.
    async fn perform(&mut self, stage: Stage, mut task: T) -> Option<Result<T, Trouble>> {
        let acting = matches!(stage, Stage::Act(_));
        if stage.exhausted(self.attempts(), T::ATTEMPTS) {
            let error = Error::internal("retry limit reached: the worker stopped before reporting a result");
            return Some(Err(Trouble { error, again: false }));
        }
        if acting && self.job.cancelled {
            return Some(Err(cancelled()));
        }
        if acting && self.context.queue.now() >= self.job.deadline {
            return Some(Err(too_late()));
        }
        let service = self.context.service.clone();
        let work = async {
            match stage {
                Stage::Act(step) => task.act(T::STEPS[step], &service).await,
                Stage::Abandon(step) | Stage::Undo(step) => task.undo(T::STEPS[step], &service).await,
            }
        };
        let result = tokio::select! {
            biased;
            result = AssertUnwindSafe(work).catch_unwind() => match result {
                Ok(result) => result.map_err(Trouble::from),
                Err(_) => Err(Error::internal("the step panicked").into()),
            },
            stopped = guard(&self.context.queue, &mut self.job, acting) => Err(stopped?),
        };
        Some(result.map(|()| task))
    }

    /// Tries again later, or begins to undo, from what was recorded last.
    async fn stumble(&mut self, stage: Stage, trouble: Trouble) -> bool {
        let Trouble { error, again } = trouble;
        let failure = Failure::from(&error);
        let step = &self.job.step;
        tracing::warn!(
            job = self.job.id,
            task = T::NAME,
            ?stage,
            step,
            error = failure.text,
            again,
            "job step failed"
        );
        // What goes wrong while it is undone does not hide why.
        if matches!(stage, Stage::Act(_)) || self.job.failure.is_none() {
            self.job.failure = Some(failure);
        }
        let Ok(task) = serde_json::from_str(&self.job.data) else { return false };
        let outcome = if again { Outcome::Stumbled } else { Outcome::Failed };
        match self.record(stage, outcome, task).await {
            Ok(goes_on) => goes_on,
            Err(error) if self.next(stage, outcome) == Next::Stuck => {
                bury(&self.context, &self.job, &Failure::from(&error).text).await
            }
            // The lease ends, and somebody tries again.
            Err(_) => false,
        }
    }

    /// Records what follows, with the task's rows; whether this worker goes on.
    async fn record(&mut self, stage: Stage, outcome: Outcome, task: T) -> Result<bool> {
        let next = self.next(stage, outcome);
        let mut entry = self.entry(stage, next);
        if outcome == Outcome::Succeeded {
            entry.data = serde_json::to_string(&task).map_err(Error::internal)?;
        }
        let Context { queue, topic, .. } = self.context.clone();
        let called = self.job.called;
        let change = Arc::new(Change { queue, topic, entry, called, task, stage, next });
        let Some(cancelled) = self.context.queue.0.db.group(change.clone(), Change::write).await? else {
            tracing::warn!(
                job = self.job.id,
                task = T::NAME,
                "discarding step result: another worker has taken over the job"
            );
            return Ok(false);
        };
        let entry = &change.entry;
        self.job.cancelled = cancelled;
        self.job.step.clone_from(&entry.step);
        self.job.stage.clone_from(&entry.stage);
        self.job.data.clone_from(&entry.data);
        self.job.attempts = entry.attempts;
        self.job.until = entry.due.unwrap_or(self.job.until);
        Ok(entry.worker.is_some())
    }

    fn next(&self, stage: Stage, outcome: Outcome) -> Next {
        stage.next(outcome, T::STEPS.len(), self.attempts(), T::ATTEMPTS)
    }

    fn attempts(&self) -> u32 {
        u32::try_from(self.job.attempts).unwrap_or(u32::MAX)
    }

    /// The job's row as it is from now on.
    fn entry(&self, stage: Stage, next: Next) -> Entry {
        let queue = &self.context.queue;
        let now = queue.now();
        let place = |stage: Stage| {
            let (step, stage) = stage.parts();
            (name(&T::STEPS[step]), stage.to_owned())
        };
        let kept = Entry { failure: self.job.failure.clone(), ..Entry::of(&self.job) };
        match next {
            Next::Go(stage) => {
                let (step, stage) = place(stage);
                let goes_on = !*self.context.stop.borrow();
                let due = if goes_on { now.after(queue.lease()) } else { now };
                let worker = goes_on.then(|| self.context.worker.to_string());
                Entry { step, stage, due: Some(due), worker, attempts: goes_on.into(), ..kept }
            }
            Next::Again => {
                let (step, stage) = place(stage);
                let pause = pause(self.attempts(), rand::random());
                Entry { step, stage, due: Some(now.after(pause)), ..kept }
            }
            Next::Done => Entry { step: String::new(), failure: None, forget: !self.job.called, ..kept },
            Next::Failed => Entry { step: String::new(), ..kept },
            Next::Stuck => kept,
        }
    }
}

impl Entry {
    /// As it is, but nobody has it, and it has ended.
    pub(super) fn of(job: &Job) -> Entry {
        Entry {
            id: job.id.clone(),
            epoch: job.epoch,
            step: job.step.clone(),
            stage: job.stage.clone(),
            data: job.data.clone(),
            attempts: job.attempts,
            due: None,
            worker: None,
            failure: job.failure.clone(),
            forget: false,
        }
    }
}

impl<T: Task> Change<T> {
    /// Nothing if somebody else has the job.
    fn write<'c>(self: &'c Arc<Change<T>>, db: &'c mut Write) -> BoxFuture<'c, Result<Option<bool>>> {
        Box::pin(async move {
            let Some(cancelled) = store::record(db, &self.entry).await? else { return Ok(None) };
            let reason = self.entry.failure.as_ref().map(|failure| failure.error().to_string());
            let failed = Event::Failed(reason.as_deref().unwrap_or_default());
            match (self.stage, self.next) {
                (Stage::Act(step), Next::Go(Stage::Act(_)) | Next::Done) => {
                    self.task.record(Event::Acted(T::STEPS[step]), db).await?;
                }
                (Stage::Undo(step), Next::Go(_) | Next::Failed) => {
                    self.task.record(Event::Undone(T::STEPS[step]), db).await?;
                }
                _ => {}
            }
            let last = match self.next {
                Next::Go(_) | Next::Again => return Ok(Some(cancelled)),
                Next::Done => Event::Done,
                Next::Failed | Next::Stuck => failed,
            };
            self.task.record(last, db).await?;
            self.task.follow_up(last, db, &self.queue).await?;
            let outcome = match self.next {
                Next::Done => "done",
                Next::Failed => "failed",
                _ => "stuck",
            };
            ended(db, (&self.queue, &self.topic), (&self.entry.id, self.called), (T::NAME, outcome));
            Ok(Some(cancelled))
        })
    }
}

/// Tells everybody as soon as it is true.
fn ended(
    db: &mut Write,
    (queue, topic): (&Queue, &Arc<str>),
    (id, called): (&str, bool),
    (task, outcome): (&'static str, &'static str),
) {
    let (queue, topic, id) = (queue.clone(), topic.clone(), called.then(|| id.to_owned()));
    db.on_commit(move || {
        queue.count(&topic, -1);
        metrics::counter!("kodiak_queue_ended_total", "task" => task, "outcome" => outcome).increment(1);
        if let Some(id) = id {
            queue.0.signals.send(Signal::Ended(id));
        }
    });
}

fn name(step: &impl std::fmt::Debug) -> String {
    format!("{step:?}")
}

fn cancelled() -> Trouble {
    Error::Conflict("The job was cancelled.".into()).into()
}

fn too_late() -> Trouble {
    Trouble { error: Error::Unavailable("The job timed out.".into()), again: false }
}

/// Keeps the lease while a stage takes its time. Ends if the stage has to: says why, or nothing if the lease is lost.
async fn guard(queue: &Queue, job: &mut Job, acting: bool) -> Option<Trouble> {
    let mut cancels = queue.0.signals.listen(Signal::Cancelled);
    let lease = queue.lease();
    loop {
        let now = queue.now();
        let renewal = job.until.since(now).saturating_sub(lease * 2 / 3);
        tokio::select! {
            () = sleep(renewal) => {}
            _ = cancels.changed(), if acting => {}
            () = sleep(job.deadline.since(now)), if acting => return Some(too_late()),
        }
        let until = queue.now().after(lease);
        let renewed = queue.0.db.beside((job.id.clone(), job.epoch, until), |(id, epoch, until), db| {
            Box::pin(async move { store::renew(db, (id, *epoch), *until).await })
        });
        match timeout(job.until.since(queue.now()), renewed).await {
            Ok(Ok(Some(true))) if acting => return Some(cancelled()),
            Ok(Ok(Some(_))) => job.until = until,
            Ok(Ok(None)) | Err(_) => return None,
            Ok(Err(error)) => {
                tracing::warn!(%error, job = job.id, "failed to renew job lease");
                sleep(LOOK).await;
            }
        }
    }
}

/// Makes it a dead letter as it is; the task is not asked. Never goes on.
async fn bury<S>(context: &Context<S>, job: &Job, why: &str) -> bool {
    let text = match &job.failure {
        Some(failure) => format!("{why}; the rollback was caused by: {}", failure.text),
        None => why.to_owned(),
    };
    tracing::error!(
        job = job.id,
        task = job.task,
        step = job.step,
        why,
        "job moved to the dead-letter queue"
    );
    let entry = Entry { failure: Some(Failure { status: 500, text }), ..Entry::of(job) };
    write(context, job, entry).await;
    false
}

/// A job that this worker does not know waits for one that does, and in the end for an operator.
pub(super) async fn give_up<S>(context: Context<S>, job: Job) {
    let (most, pause) = STRANGE;
    if job.attempts >= most {
        bury(&context, &job, "no worker on this topic supports the task").await;
        return;
    }
    let due: Timestamp = context.queue.now().after(pause);
    let entry = Entry { due: Some(due), ..Entry::of(&job) };
    write(&context, &job, entry).await;
}

async fn write<S>(context: &Context<S>, job: &Job, entry: Entry) {
    let data = (context.queue.clone(), context.topic.clone(), entry, job.called);
    let written = context.queue.0.db.group(data, |(queue, topic, entry, called), db| {
        Box::pin(async move {
            let ours = store::record(db, entry).await?.is_some();
            if ours && entry.due.is_none() {
                ended(db, (queue, topic), (&entry.id, *called), ("other", "stuck"));
            }
            Ok(())
        })
    });
    if let Err(error) = written.await {
        tracing::warn!(%error, job = job.id, "failed to update job; it will be retried when its lease expires");
    }
}

//! What a service writes to have something done durably.

use std::fmt::Debug;
use std::future::Future;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Queue;
use crate::Result;
use crate::db::Write;
use crate::error::FULL;

/// Work in named steps that is finished, or undone, whatever dies on the way. The struct is what the steps know.
///
/// The world outside of the database is changed by [`Task::act`] and [`Task::undo`], which may be called again at any
/// time, for example because a worker died before it could record that they were done: they have to see what is there
/// already. Rows are changed by [`Task::record`], in the transaction that records the step: exactly once.
///
/// What `act` changes of `self` is recorded with the step. An `undo` of a step that was not recorded does not know it; so
/// names and ids by which something can be found again are chosen when the task is made, or in a step before.
///
/// `testing::torment` proves all this of a task.
pub trait Task: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Name in the database, as `volume.create`. Never changed while there are such jobs.
    const NAME: &'static str;
    /// The steps, in their order. Their names are in the database, too.
    const STEPS: &'static [Self::Step];
    /// The names by which an [agent](super::agents) is told the steps, in the order of [`Task::STEPS`]. They must not change
    /// between releases. A task that runs in a [`Session`](super::agents::Session) must declare them.
    const STEP_NAMES: &'static [&'static str] = &[];
    /// From the moment it is made; what is not done then is undone.
    const DEADLINE: Duration = Duration::from_secs(3600);
    /// Times that a step is tried before the task is undone.
    const ATTEMPTS: u32 = 5;

    /// An enum.
    type Step: Copy + PartialEq + Debug + Send + Sync + 'static;
    /// What the steps work with: drivers, clients.
    type Service: Send + Sync + 'static;

    /// Does a step. [`crate::Error::Unavailable`] and [`crate::Error::Internal`] are tried again, later; after any other
    /// error everything is undone.
    fn act(&mut self, step: Self::Step, service: &Self::Service) -> impl Future<Output = Result<()>> + Send;

    /// Takes back what the step has done, if it has done anything. It may have ended anywhere.
    fn undo(&mut self, step: Self::Step, service: &Self::Service) -> impl Future<Output = Result<()>> + Send;

    /// Changes the rows that the task is about. Nothing may stay in a state of transition after [`Event::Done`] or
    /// [`Event::Failed`].
    fn record(&self, event: Event<'_, Self::Step>, db: &mut Write)
    -> impl Future<Output = Result<()>> + Send;

    /// Enqueues the jobs that follow this one. It runs after [`Task::record`] of [`Event::Done`] or [`Event::Failed`], in
    /// the same transaction, so a chain of jobs has neither gaps nor duplicates.
    fn follow_up(
        &self,
        _event: Event<'_, Self::Step>,
        _db: &mut Write,
        _queue: &Queue,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// What has happened to a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event<'a, S> {
    /// The step is done.
    Acted(S),
    /// The step was done, and is taken back. A step that did not succeed has neither event.
    Undone(S),
    /// All is done. Nothing follows.
    Done,
    /// It could not be done, for this reason. Nothing follows.
    Failed(&'a str),
}

impl<S> Event<'_, S> {
    /// Whether it could not be done because there was no room for it, which people should know.
    pub fn lacked_room(&self) -> bool {
        matches!(self, Event::Failed(reason) if reason.starts_with(FULL))
    }
}

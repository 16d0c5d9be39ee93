//! Group commit: changes that wait at the same time share a transaction and its sync.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sqlx::Executor;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{Write, Writers, timeouts};
use crate::audit_names::Notes;
use crate::error::{DATABASE_TIMED_OUT, Error, Result, TRANSACTION_FAILED};
use crate::request;

/// A change: SQL on the rows that `data` speaks of. It waits for nothing but the database: others wait for it.
pub type Work<D, T> = for<'c> fn(&'c D, &'c mut Write) -> BoxFuture<'c, Result<T>>;

/// Changes of one transaction.
const LARGEST: usize = 256;
/// Changes that wait for their turn; further ones wait outside.
const WAITING: usize = 4096;
/// How long one change may hold up the others.
const PATIENCE: Duration = Duration::from_secs(5);

/// Whoever has a change joins the next group.
#[derive(Clone, Debug)]
pub(super) struct Groups(mpsc::Sender<Box<dyn Member>>);

impl Groups {
    /// One task commits one group after the other. It ends with the last handle of the database.
    pub(super) fn start(writers: Writers) -> Groups {
        let (groups, mut waiting) = mpsc::channel(WAITING);
        tokio::spawn(async move {
            let mut members = Vec::new();
            while waiting.recv_many(&mut members, LARGEST).await > 0 {
                let failure = commit(&writers, &mut members).await.err();
                if let Some(error) = &failure {
                    tracing::warn!(%error, changes = members.len(), "group commit failed");
                }
                let fate = match failure.map(Error::from) {
                    None => Fate::Committed,
                    Some(Error::Full(place)) => Fate::Full(place),
                    Some(_) => Fate::Lost,
                };
                members.drain(..).for_each(|member| member.answer(fate));
            }
        });
        Groups(groups)
    }

    pub(super) async fn join<D, T>(&self, data: D, work: Work<D, T>) -> Result<T>
    where
        D: Send + Sync + 'static,
        T: Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let change =
            Change { data, work, request: request::id(), notes: Notes::current(), result: None, answer };
        self.0.send(Box::new(change)).await.map_err(|_| lost())?;
        answered.await.map_err(|_| lost())?
    }
}

/// What became of a group.
#[derive(Clone, Copy)]
enum Fate {
    Committed,
    /// There was no room for it.
    Full(&'static str),
    Lost,
}

fn lost() -> Error {
    Error::Unavailable(TRANSACTION_FAILED.into())
}

async fn commit(writers: &Writers, members: &mut [Box<dyn Member>]) -> Result<(), sqlx::Error> {
    let mut db = writers.alone().await?;
    db.hasty = true;
    let mut all = true;
    for member in &mut *members {
        all = member.run(&mut db).await;
        if !all {
            break;
        }
    }
    if all && db.waiting.run(&mut db.transaction).await? {
        return db.commit().await;
    }
    timeouts::limit(rollback_deadline(&db), db.transaction.rollback()).await?;
    drop(db.turn);
    if !all && members.len() == 1 {
        return Ok(());
    }
    // One failed, which is rare: only now does each get a savepoint to go back to, which costs as much as a change.
    let mut db = writers.alone().await?;
    for member in members {
        let (waiting, then) = (db.waiting.len(), db.then.len());
        timeouts::limit(timeouts::deadline(&db), db.execute("SAVEPOINT member")).await?;
        if member.run(&mut db).await {
            timeouts::limit(timeouts::deadline(&db), db.execute("RELEASE SAVEPOINT member")).await?;
        } else {
            timeouts::limit(rollback_deadline(&db), db.execute("ROLLBACK TO SAVEPOINT member")).await?;
            db.waiting.truncate(waiting);
            db.then.truncate(then);
        }
    }
    db.commit().await
}

/// A change that timed out has already used part of the time that a dead connection may cost.
fn rollback_deadline(db: &Write) -> Option<Instant> {
    timeouts::deadline(db).map(|deadline| deadline - PATIENCE)
}

trait Member: Send {
    /// Whether it succeeded.
    fn run<'c>(&'c mut self, db: &'c mut Write) -> BoxFuture<'c, bool>;

    /// Tells whoever waits what came of it.
    fn answer(self: Box<Self>, fate: Fate);
}

struct Change<D, T> {
    data: D,
    work: Work<D, T>,
    /// For which it is made.
    request: Option<Arc<str>>,
    /// For that request's audit entry.
    notes: Option<Notes>,
    result: Option<Result<T>>,
    answer: oneshot::Sender<Result<T>>,
}

impl<D: Send + Sync, T: Send> Member for Change<D, T> {
    fn run<'c>(&'c mut self, db: &'c mut Write) -> BoxFuture<'c, bool> {
        Box::pin(async move {
            let work = request::on_behalf(self.request.clone(), (self.work)(&self.data, db));
            let work = AssertUnwindSafe(Notes::collect(self.notes.clone(), work)).catch_unwind();
            let result = match tokio::time::timeout(PATIENCE, work).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => Err(Error::internal("a database operation panicked")),
                Err(_) => Err(Error::Unavailable(DATABASE_TIMED_OUT.into())),
            };
            self.result.insert(result).is_ok()
        })
    }

    fn answer(self: Box<Self>, fate: Fate) {
        let result = match (self.result, fate) {
            // What failed says why, whatever became of the others.
            (Some(Err(error)), _) => Err(error),
            (Some(result), Fate::Committed) => result,
            (_, Fate::Full(place)) => Err(Error::Full(place)),
            _ => Err(lost()),
        };
        // Who has gone away does not want to know.
        let _ = self.answer.send(result);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use crate::db::{execute, row};
    use crate::error::Error;
    use crate::testing::on_each_database;
    use crate::values;

    #[tokio::test]
    async fn a_change_that_fails_takes_no_other_with_it() {
        on_each_database(async |database| {
            let mut db = database.write().await.unwrap();
            execute(&mut db, "CREATE TABLE things (id BIGINT PRIMARY KEY)", values![]).await.unwrap();
            let all = (0..100_i64).map(|id| {
                database.group(id, |id, db| {
                    Box::pin(async move {
                        execute(db, "INSERT INTO things (id) VALUES ($1)", values![id / 2 * 2]).await?;
                        match id % 20 {
                            10 => Err(Error::Conflict("no".into())),
                            _ => Ok(*id),
                        }
                    })
                })
            });
            // They gather behind this transaction.
            let (results, _) = tokio::join!(join_all(all), async {
                tokio::task::yield_now().await;
                db.commit().await.unwrap();
            });
            for (id, result) in (0_i64..).zip(results) {
                // The second of a pair finds the row of the first, unless that one took it back.
                let fits = if id % 20 == 10 { false } else { id % 2 == 0 || id % 20 == 11 };
                assert_eq!(result.is_ok(), fits, "{id}: {result:?}");
            }
            let count = "SELECT COUNT(*) AS count FROM things";
            let count = row(&mut database.read().await.unwrap(), count, values![]).await.unwrap().unwrap();
            assert_eq!(count.get::<i64>("count").unwrap(), 50);
        })
        .await;
    }
}

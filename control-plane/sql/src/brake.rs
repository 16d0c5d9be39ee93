//! Slows down the jobs that delete data because they found no owner for it.
//!
//! A recorded delete is true in every later state of the database, and does not come here. A missing owner can also mean
//! that the database is an older copy. A job therefore passes its *orphans* to [`Brake::review`], and deletes only those
//! that come back.
//!
//! # Why a wrong database deletes nothing
//!
//! - The first pass only marks an orphan. The mark is a row, so a database that lacks it starts the wait again. A pass that
//!   no longer finds the orphan removes the mark.
//! - After the wait, the job's check must show that the database knows what the store or the host has. A mistake that
//!   outlasts the wait, or a clock that skips it, still fails this check. A full disk shortens only the wait.
//! - If other nodes run the job too, the node that made a mark waits twice as long. Another node then makes the check, with
//!   its own clock and its own view of the store.
//! - A job whose check has a doubt, or whose orphans are more than half of its data, is *held*. The operator can overrule
//!   that for the orphans that are held, but not for later ones, and not for a check that failed to run.
//!
//! Marks need no space in the object store or on a host, and a check that passes writes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::clock::Timestamp;
use crate::db::{Connection, Database, execute, rows};
use crate::error::Result;
use crate::values;

/// Long enough for an operator to notice a mistake that was made before a weekend.
const WAIT: Duration = Duration::from_secs(3 * 24 * 3600);
const WAIT_WHEN_FULL: Duration = Duration::from_secs(3600);
/// A check can list the whole store, so it is not repeated in every pass.
const PAUSE_AFTER_DOUBT: Duration = Duration::from_secs(24 * 3600);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(600);

/// The result of a job's second check.
#[derive(Debug)]
#[non_exhaustive]
pub enum Check {
    /// The database is current. The job has this much data, orphans included, in the unit of their sizes.
    Passed(u64),
    /// Why the orphans may have owners: a clause without a full stop.
    Doubt(String),
}

/// The brake of one job.
pub struct Brake {
    db: Database,
    job: String,
    plausible: u64,
    /// This node, if others run the job too.
    node: Option<String>,
    wait: Duration,
}

struct Mark {
    name: String,
    marked_at: Timestamp,
    marked_by: String,
    next_check: Timestamp,
    is_confirmed: bool,
}

impl Brake {
    /// `job` identifies the job and names its data, as in "the stale disks on host h1". Orphans up to a total size of
    /// `plausible` are never an implausible share.
    pub fn new(db: &Database, job: String, plausible: u64) -> Brake {
        Brake { db: db.clone(), job, plausible, node: None, wait: WAIT }
    }

    /// Shortens the wait if the orphans are on a full disk.
    #[must_use]
    pub fn when_full(self, is_full: bool) -> Brake {
        Brake { wait: if is_full { WAIT_WHEN_FULL } else { WAIT }, ..self }
    }

    #[doc(hidden)]
    pub fn on_node(self, node: Option<String>) -> Brake {
        Brake { node, ..self }
    }

    /// Takes the names and sizes of all the job's orphans, and returns the names of those to delete now.
    ///
    /// `check` is awaited only if the wait of an orphan has ended.
    pub async fn review(
        &self,
        orphans: &BTreeMap<String, u64>,
        now: Timestamp,
        check: impl Future<Output = Result<Check>>,
    ) -> Result<Vec<String>> {
        let mut due = self.update_marks(orphans, now).await?;
        due.retain(|mark| self.is_due(mark, now));
        if due.is_empty() {
            return Ok(Vec::new());
        }

        let size: u64 = orphans.values().sum();
        let doubt = match check.await {
            Ok(Check::Passed(total)) if size <= self.plausible.max(total / 2) => {
                return Ok(due.into_iter().map(|mark| mark.name).collect());
            }
            Ok(Check::Passed(total)) => format!("they are {size} of {}", total.max(size)),
            Ok(Check::Doubt(doubt)) => doubt,
            Err(error) => {
                let failure = format!("its check has failed ({})", error.to_string().trim_end_matches('.'));
                self.hold(&due, &failure, now.after(PAUSE_AFTER_FAILURE)).await?;
                return Err(error);
            }
        };
        let (confirmed, held): (Vec<Mark>, Vec<Mark>) = due.into_iter().partition(|mark| mark.is_confirmed);
        self.hold(&held, &doubt, now.after(PAUSE_AFTER_DOUBT)).await?;
        Ok(confirmed.into_iter().map(|mark| mark.name).collect())
    }

    fn is_due(&self, mark: &Mark, now: Timestamp) -> bool {
        let is_own = self.node.as_ref() == Some(&mark.marked_by);
        let wait = if is_own { 2 * self.wait } else { self.wait };
        now.since(mark.marked_at) >= wait && now >= mark.next_check
    }

    /// Marks the new orphans, and returns the marks of the others.
    async fn update_marks(&self, orphans: &BTreeMap<String, u64>, now: Timestamp) -> Result<Vec<Mark>> {
        let mut marks = self.marks().await?;
        let gone: Vec<Mark> = marks.extract_if(.., |mark| !orphans.contains_key(&mark.name)).collect();
        if gone.is_empty() && marks.len() == orphans.len() {
            return Ok(marks);
        }

        let mut db = self.db.write().await?;
        for mark in gone {
            let sql = "DELETE FROM orphans WHERE job = $1 AND name = $2";
            execute(&mut db, sql, values![self.job, mark.name]).await?;
        }
        let node = self.node.as_deref().unwrap_or_default();
        for name in orphans.keys().filter(|name| marks.iter().all(|mark| mark.name != **name)) {
            let sql = "INSERT INTO orphans (job, name, marked_at, marked_by) VALUES ($1, $2, $3, $4)
                       ON CONFLICT DO NOTHING";
            execute(&mut db, sql, values![self.job, name, now, node]).await?;
        }
        db.commit().await?;
        Ok(marks)
    }

    async fn marks(&self) -> Result<Vec<Mark>> {
        let sql = "SELECT name, marked_at, marked_by, next_check, confirmed FROM orphans WHERE job = $1";
        let found = rows(&mut *self.db.read().await?, sql, values![self.job]).await?;
        let mut marks = Vec::new();
        for row in found {
            marks.push(Mark {
                name: row.get("name")?,
                marked_at: row.get("marked_at")?,
                marked_by: row.get("marked_by")?,
                next_check: row.get("next_check")?,
                is_confirmed: row.get("confirmed")?,
            });
        }
        Ok(marks)
    }

    async fn hold(&self, marks: &[Mark], reason: &str, next_check: Timestamp) -> Result<()> {
        if marks.is_empty() {
            return Ok(());
        }
        tracing::warn!(data = self.job, reason, "a cleanup has stopped: run `kodiak status`");
        let mut db = self.db.write().await?;
        for mark in marks {
            let sql = "UPDATE orphans SET held = $1, next_check = $2 WHERE job = $3 AND name = $4";
            execute(&mut db, sql, values![reason, next_check, self.job, mark.name]).await?;
        }
        Ok(db.commit().await?)
    }
}

/// Describes each job that is held, in a sentence without a full stop.
pub async fn held(database: &Database) -> Result<Vec<String>> {
    describe_held(&mut *database.read().await?).await
}

/// Lets the jobs that are held delete what they are holding, and describes them as [`held`] does.
pub async fn confirm(database: &Database) -> Result<Vec<String>> {
    let mut db = database.write().await?;
    let released = describe_held(&mut db).await?;
    let sql = "UPDATE orphans SET confirmed = 1, held = NULL, next_check = 0 WHERE held IS NOT NULL";
    execute(&mut db, sql, values![]).await?;
    db.commit().await?;
    Ok(released)
}

async fn describe_held(db: &mut Connection) -> Result<Vec<String>> {
    let sql = "SELECT DISTINCT job, held FROM orphans WHERE held IS NOT NULL ORDER BY job, held";
    let mut jobs = Vec::new();
    for row in rows(db, sql, values![]).await? {
        let job: String = row.get("job")?;
        let reason: String = row.get("held")?;
        jobs.push(format!("Kodiak was about to delete {job}, but {reason}"));
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;
    use crate::error::Error;
    use crate::testing::on_each_database;

    const NONE: [&str; 0] = [];

    fn brake(db: &Database) -> Brake {
        Brake::new(db, "the things".into(), 1)
    }

    /// A pass that finds one orphan for each letter.
    async fn pass(brake: &Brake, letters: &str, hour: u64, check: Result<Check>) -> Result<Vec<String>> {
        let orphans = letters.chars().map(|letter| (letter.to_string(), 1)).collect();
        let now = Timestamp::default().after(Duration::from_secs(hour * 3600));
        let mut names = brake.review(&orphans, now, ready(check)).await?;
        names.sort();
        Ok(names)
    }

    async fn among_many(brake: &Brake, letters: &str, hour: u64) -> Vec<String> {
        pass(brake, letters, hour, Ok(Check::Passed(100))).await.unwrap()
    }

    #[tokio::test]
    async fn an_orphan_waits_three_days_and_starts_again_if_it_had_an_owner_meanwhile() {
        on_each_database(async |db| {
            let brake = brake(&db);
            assert_eq!(among_many(&brake, "ab", 1000).await, NONE);
            assert_eq!(among_many(&brake, "a", 1001).await, NONE);
            assert_eq!(among_many(&brake, "ab", 1071).await, NONE);
            assert_eq!(among_many(&brake, "ab", 1072).await, ["a"]);
            assert_eq!(among_many(&brake, "b", 1143).await, ["b"]);
        })
        .await;
    }

    #[tokio::test]
    async fn another_node_is_first_to_make_the_second_check() {
        on_each_database(async |db| {
            let [first, second] = ["n1", "n2"].map(|node| brake(&db).on_node(Some(node.into())));
            assert_eq!(among_many(&first, "a", 0).await, NONE);
            assert_eq!(among_many(&first, "a", 143).await, NONE);
            assert_eq!(among_many(&second, "a", 72).await, ["a"]);
            assert_eq!(among_many(&first, "a", 144).await, ["a"]);
        })
        .await;
    }

    #[tokio::test]
    async fn a_full_disk_shortens_the_wait_and_keeps_the_check() {
        on_each_database(async |db| {
            let brake = brake(&db).when_full(true);
            assert_eq!(among_many(&brake, "a", 0).await, NONE);
            assert_eq!(pass(&brake, "a", 1, Ok(Check::Doubt("it is odd".into()))).await.unwrap(), NONE);
            assert_eq!(held(&db).await.unwrap(), ["Kodiak was about to delete the things, but it is odd"]);
            assert_eq!(among_many(&brake, "a", 25).await, ["a"]);
            assert_eq!(among_many(&brake, "", 25).await, NONE);
            assert_eq!(held(&db).await.unwrap(), NONE);
        })
        .await;
    }

    #[tokio::test]
    async fn an_implausible_share_needs_a_confirmation_that_covers_no_later_orphan() {
        on_each_database(async |db| {
            let brake = brake(&db);
            let among_three = async |letters, hour| pass(&brake, letters, hour, Ok(Check::Passed(3))).await;
            for hour in [0, 72, 1000] {
                assert_eq!(among_three("ab", hour).await.unwrap(), NONE);
            }
            assert_eq!(among_three("abc", 1001).await.unwrap(), NONE);
            let expected = ["Kodiak was about to delete the things, but they are 2 of 3"];
            assert_eq!(confirm(&db).await.unwrap(), expected);
            assert_eq!(held(&db).await.unwrap(), NONE);
            assert_eq!(among_three("abc", 2000).await.unwrap(), ["a", "b"]);
            assert_eq!(held(&db).await.unwrap().len(), 1);
        })
        .await;
    }

    #[tokio::test]
    async fn a_check_that_fails_is_reported_and_cannot_be_overruled() {
        on_each_database(async |db| {
            let brake = brake(&db);
            assert_eq!(among_many(&brake, "a", 0).await, NONE);
            for _ in ["before the confirmation", "after it"] {
                assert!(pass(&brake, "a", 72, Err(Error::Unavailable("No quorum.".into()))).await.is_err());
                assert!(confirm(&db).await.unwrap()[0].contains("No quorum"));
            }
        })
        .await;
    }
}

//! The queue's SQL.

use std::sync::Arc;
use std::time::Duration;

use crate::Result;
use crate::clock::Timestamp;
use crate::db::{AssertSqlSafe, Bulk, Connection, DbError, Row, Write, execute, row, rows};
use crate::error::Error;
use crate::values;

/// What a worker knows of a job that it has taken.
#[derive(Clone, Debug)]
pub struct Job {
    pub id: String,
    pub task: String,
    pub data: String,
    /// What is next; empty if nothing has begun, or nothing is left.
    pub step: String,
    pub stage: String,
    pub attempts: i64,
    pub epoch: i64,
    /// When the lease ends.
    pub until: Timestamp,
    pub cancelled: bool,
    pub called: bool,
    pub deadline: Timestamp,
    pub failure: Option<Failure>,
    /// Of the client who had it done.
    pub request: Option<String>,
}

const JOB: &str =
    "id, task, data, step, stage, attempts, epoch, due, cancelled, called, deadline, status, error, request";

impl Job {
    fn read(row: &Row) -> Result<Job, DbError> {
        Ok(Job {
            id: row.get("id")?,
            task: row.get("task")?,
            data: row.get("data")?,
            step: row.get("step")?,
            stage: row.get("stage")?,
            attempts: row.get("attempts")?,
            epoch: row.get("epoch")?,
            until: row.get("due")?,
            cancelled: row.get("cancelled")?,
            called: row.get("called")?,
            deadline: row.get("deadline")?,
            failure: Failure::read(row)?,
            request: row.get("request")?,
        })
    }
}

/// Why a job failed, as it is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub status: i64,
    /// For operators: of our own faults it says what clients are not told.
    pub text: String,
}

impl Failure {
    fn read(row: &Row) -> Result<Option<Failure>, DbError> {
        let status: Option<i64> = row.get("status")?;
        let text: Option<String> = row.get("error")?;
        Ok(status.map(|status| Failure { status, text: text.unwrap_or_default() }))
    }

    /// The error again, or the nearest one.
    pub fn error(&self) -> Error {
        let text = self.text.clone();
        match self.status {
            400 => Error::Invalid(text),
            403 => Error::Refused(text),
            500 => Error::internal(text),
            503 => Error::Unavailable(text),
            _ => Error::Conflict(text),
        }
    }
}

impl From<&Error> for Failure {
    fn from(error: &Error) -> Failure {
        let text = match error {
            Error::Internal(source) => source.to_string(),
            error => error.to_string(),
        };
        Failure { status: error.status().as_u16().into(), text }
    }
}

/// A new job.
#[derive(Clone, Debug)]
pub struct NewJob {
    pub id: String,
    pub topic: String,
    pub recipient: Option<String>,
    pub task: &'static str,
    pub data: String,
    pub called: bool,
    pub made: Timestamp,
    pub deadline: Timestamp,
    pub request: Option<Arc<str>>,
}

static INSERT: Bulk = Bulk {
    head: "INSERT INTO jobs (id, topic, recipient, task, data, called, made, due, deadline, request,
            step, stage, attempts, epoch, cancelled) VALUES ",
    tail: "",
};

/// Adds it when the transaction commits.
pub fn insert(db: &mut Write, job: &NewJob) {
    let NewJob { id, topic, recipient, task, data, called, made, deadline, request } = job;
    let begun = values!["", "act", 0_i64, 0_i64, 0_i64];
    let mut row = values![id, topic, recipient, task, data, called, made, made, deadline, request.as_deref()];
    row.extend(begun);
    db.at_end(&INSERT, row);
}

/// Who takes jobs, and until when.
#[derive(Clone, Debug)]
pub struct Claim {
    pub topic: String,
    pub worker: String,
    pub now: Timestamp,
    pub until: Timestamp,
    pub room: i64,
}

/// Takes what is due: new jobs, those whose pause is over, and those whose worker let its lease end.
pub async fn claim(db: &mut Write, claim: &Claim) -> Result<Vec<Job>> {
    // Materialized: PostgreSQL would be free to look, and lock, more than once.
    let sql = format!(
        "WITH taken AS MATERIALIZED (
            SELECT id FROM jobs
            WHERE topic = $1 AND due <= $2 AND (recipient IS NULL OR recipient = $3)
            ORDER BY due LIMIT $4 {})
        UPDATE jobs SET worker = $3, due = $5, epoch = epoch + 1, attempts = attempts + 1
        WHERE id IN (SELECT id FROM taken) RETURNING {JOB}",
        db.skip_locked()
    );
    let Claim { topic, worker, now, until, room } = claim;
    let taken = rows(db, AssertSqlSafe(sql), values![topic, now, worker, room, until]).await?;
    Ok(taken.iter().map(Job::read).collect::<Result<_, _>>()?)
}

/// Keeps a lease; whether the job was cancelled, or nothing if somebody else has it.
pub async fn renew(db: &mut Connection, (id, epoch): (&str, i64), until: Timestamp) -> Result<Option<bool>> {
    let sql = "UPDATE jobs SET due = $3 WHERE id = $1 AND epoch = $2 AND due IS NOT NULL RETURNING cancelled";
    let kept = row(db, sql, values![id, epoch, until]).await?;
    Ok(kept.map(|row| row.get("cancelled")).transpose()?)
}

/// Where a job stands from now on.
#[derive(Clone, Debug)]
pub struct Entry {
    pub id: String,
    pub epoch: i64,
    pub step: String,
    pub stage: String,
    pub data: String,
    pub attempts: i64,
    /// Nothing: it has ended.
    pub due: Option<Timestamp>,
    /// Who goes on with it; nobody: whoever takes it.
    pub worker: Option<String>,
    pub failure: Option<Failure>,
    /// Nobody wants to know of it any more.
    pub forget: bool,
}

static FORGET: Bulk = Bulk { head: "DELETE FROM jobs WHERE (id, epoch) IN (VALUES ", tail: ")" };

/// Records it; whether the job was cancelled, or nothing if somebody else has it.
pub async fn record(db: &mut Write, entry: &Entry) -> Result<Option<bool>> {
    if entry.forget && db.hasty() {
        db.at_end(&FORGET, values![entry.id, entry.epoch]);
        return Ok(Some(false));
    }
    if entry.forget {
        let sql = "DELETE FROM jobs WHERE id = $1 AND epoch = $2";
        let gone = execute(db, sql, values![entry.id, entry.epoch]).await?;
        return Ok((gone > 0).then_some(false));
    }
    let sql = "UPDATE jobs SET step = $3, stage = $4, data = $5, attempts = $6, due = $7, worker = $8,
            status = $9, error = $10
        WHERE id = $1 AND epoch = $2 RETURNING cancelled";
    let (status, error) = match &entry.failure {
        Some(failure) => (Some(failure.status), Some(failure.text.as_str())),
        None => (None, None),
    };
    let Entry { id, epoch, step, stage, data, attempts, due, worker, .. } = entry;
    let values = values![id, epoch, step, stage, data, attempts, due, worker, status, error];
    Ok(row(db, sql, values).await?.map(|row| row.get("cancelled")).transpose()?)
}

/// Gives back whatever a worker still has, so that others need not wait for its leases to end.
pub async fn release(db: &mut Write, worker: &str, now: Timestamp) -> Result<()> {
    let sql = format!(
        "UPDATE jobs SET worker = NULL, due = $2, attempts = attempts - 1 WHERE id IN (
            SELECT id FROM jobs WHERE worker = $1 AND due IS NOT NULL {})",
        db.skip_locked()
    );
    execute(db, AssertSqlSafe(sql), values![worker, now]).await?;
    execute(db, "DELETE FROM workers WHERE id = $1", values![worker]).await?;
    Ok(())
}

/// Ends every lease of a topic. The workers that held them can record nothing more.
pub async fn revoke_leases(db: &mut Write, topic: &str, now: Timestamp) -> Result<()> {
    let sql = format!(
        "UPDATE jobs SET worker = NULL, due = $2, epoch = epoch + 1, attempts = attempts - 1 WHERE id IN (
            SELECT id FROM jobs WHERE topic = $1 AND worker IS NOT NULL AND due IS NOT NULL {})",
        db.skip_locked()
    );
    execute(db, AssertSqlSafe(sql), values![topic, now]).await?;
    Ok(())
}

/// The topics that have a job to claim.
pub async fn due_topics(db: &mut Connection, now: Timestamp) -> Result<Vec<String>> {
    let found = rows(db, "SELECT DISTINCT topic FROM jobs WHERE due <= $1", values![now]).await?;
    Ok(found.iter().map(|row| row.get("topic")).collect::<Result<_, _>>()?)
}

pub async fn reassign(db: &mut Connection, id: &str, from: &str, to: &str) -> Result<()> {
    execute(db, "UPDATE jobs SET topic = $1 WHERE id = $2 AND topic = $3", values![to, id, from]).await?;
    Ok(())
}

/// Marks a job that has not ended; whether there is one.
pub async fn cancel(db: &mut Connection, id: &str, now: Timestamp) -> Result<bool> {
    // While a worker has it, that worker must stop before anybody undoes what it does.
    let sql = "UPDATE jobs SET cancelled = 1, due = CASE WHEN worker IS NULL THEN $2 ELSE due END
        WHERE id = $1 AND due IS NOT NULL";
    Ok(execute(db, sql, values![id, now]).await? > 0)
}

/// Whether there is such a job that has not ended.
pub async fn is_under_way(db: &mut Connection, id: &str) -> Result<bool> {
    Ok(row(db, "SELECT id FROM jobs WHERE id = $1 AND due IS NOT NULL", values![id]).await?.is_some())
}

/// What came of a job that somebody waits for: its data, which it takes away with it, or why it failed. Nothing while it
/// is under way.
pub async fn answer(db: &mut Write, id: &str) -> Result<Option<Result<String, Failure>>> {
    let sql = "DELETE FROM jobs WHERE id = $1 AND due IS NULL AND status IS NULL RETURNING data";
    if let Some(done) = row(db, sql, values![id]).await? {
        return Ok(Some(Ok(done.get("data")?)));
    }
    let sql = "SELECT due, status, error FROM jobs WHERE id = $1";
    let Some(row) = row(db, sql, values![id]).await? else {
        let text = "The job no longer exists.".to_owned();
        return Ok(Some(Err(Failure { status: 503, text })));
    };
    if row.get::<Option<i64>>("due")?.is_some() {
        return Ok(None);
    }
    Ok(Failure::read(&row)?.map(Err))
}

/// Says that a worker is there.
pub async fn greet(db: &mut Connection, worker: &str, topic: &str, now: Timestamp) -> Result<()> {
    let sql = "INSERT INTO workers (id, topic, seen) VALUES ($1, $2, $3)
        ON CONFLICT (id) DO UPDATE SET seen = $3";
    execute(db, sql, values![worker, topic, now]).await?;
    Ok(())
}

/// Workers of a topic that have been seen since.
pub async fn workers(db: &mut Connection, topic: &str, since: Timestamp) -> Result<Vec<String>> {
    let sql = "SELECT id FROM workers WHERE topic = $1 AND seen >= $2 ORDER BY id";
    let found = rows(db, sql, values![topic, since]).await?;
    Ok(found.iter().map(|row| row.get("id")).collect::<Result<_, _>>()?)
}

/// How a topic is doing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicStatus {
    /// Its name.
    pub topic: String,
    /// Jobs that have not ended.
    pub jobs: i64,
    /// Jobs that a worker has.
    pub leases: i64,
    /// Since when the oldest job waits that no worker has.
    pub oldest: Option<Timestamp>,
    /// Jobs that failed and are kept for operators.
    pub dead: i64,
}

pub async fn status(db: &mut Connection) -> Result<Vec<TopicStatus>> {
    let sql = "SELECT topic, COUNT(due) AS jobs, COUNT(CASE WHEN due IS NOT NULL THEN worker END) AS leases,
            MIN(CASE WHEN due IS NOT NULL AND worker IS NULL THEN made END) AS oldest,
            COUNT(CASE WHEN due IS NULL THEN status END) AS dead
        FROM jobs GROUP BY topic ORDER BY topic";
    let read = |row: &Row| {
        Ok(TopicStatus {
            topic: row.get("topic")?,
            jobs: row.get("jobs")?,
            leases: row.get("leases")?,
            oldest: row.get("oldest")?,
            dead: row.get("dead")?,
        })
    };
    Ok(rows(db, sql, values![]).await?.iter().map(read).collect::<Result<_, DbError>>()?)
}

/// A job that failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetter {
    /// The job's id.
    pub id: String,
    /// Its topic.
    pub topic: String,
    /// Its task's name.
    pub task: String,
    /// What the task knows, as JSON.
    pub data: String,
    /// The step that could not be undone; none if everything is undone.
    pub stuck: Option<String>,
    /// Why it failed.
    pub error: String,
    /// When it was made.
    pub made: Timestamp,
    /// Id of the client's request that it was for.
    pub request: Option<String>,
}

impl DeadLetter {
    fn read(row: &Row) -> Result<DeadLetter, DbError> {
        Ok(DeadLetter {
            id: row.get("id")?,
            topic: row.get("topic")?,
            task: row.get("task")?,
            data: row.get("data")?,
            stuck: Some(row.get("step")?).filter(|step: &String| !step.is_empty()),
            error: row.get::<Option<String>>("error")?.unwrap_or_default(),
            made: row.get("made")?,
            request: row.get("request")?,
        })
    }
}

const DEAD: &str = "SELECT id, topic, task, data, step, error, made, request FROM jobs
    WHERE due IS NULL AND status IS NOT NULL";

pub async fn dead_letters(db: &mut Connection, limit: i64) -> Result<Vec<DeadLetter>> {
    let sql = format!("{DEAD} ORDER BY made DESC LIMIT $1");
    let found = rows(db, AssertSqlSafe(sql), values![limit]).await?;
    Ok(found.iter().map(DeadLetter::read).collect::<Result<_, _>>()?)
}

pub async fn dead_letter(db: &mut Connection, id: &str) -> Result<Option<DeadLetter>> {
    let found = row(db, AssertSqlSafe(format!("{DEAD} AND id = $1")), values![id]).await?;
    Ok(found.as_ref().map(DeadLetter::read).transpose()?)
}

/// Lets a dead letter go on where it is stuck, or begin again if it was undone; its topic, if there is such a one.
pub async fn revive(db: &mut Connection, id: &str, now: Timestamp) -> Result<Option<String>> {
    let sql =
        "UPDATE jobs SET due = $2, worker = NULL, attempts = 0, deadline = $2 + deadline - made, made = $2,
            cancelled = 0, called = 0, stage = CASE WHEN step = '' THEN 'act' ELSE stage END
        WHERE id = $1 AND due IS NULL AND status IS NOT NULL RETURNING topic";
    Ok(row(db, sql, values![id, now]).await?.map(|row| row.get("topic")).transpose()?)
}

/// Takes a dead letter away.
pub async fn discard(db: &mut Connection, id: &str) -> Result<bool> {
    let sql = "DELETE FROM jobs WHERE id = $1 AND due IS NULL AND status IS NOT NULL";
    Ok(execute(db, sql, values![id]).await? > 0)
}

/// Forgets workers that are gone with what only they could do, answers that nobody came for, and old dead letters of
/// which nothing is left to undo.
pub async fn tidy(db: &mut Write, now: Timestamp, silence: Duration, keep: Duration) -> Result<()> {
    let (gone, old) = (now.before(silence), now.before(keep));
    execute(db, "DELETE FROM workers WHERE seen < $1", values![gone]).await?;
    let sql = format!(
        "DELETE FROM jobs WHERE id IN (SELECT id FROM jobs
            WHERE (recipient IS NOT NULL AND made < $1 AND recipient NOT IN (SELECT id FROM workers))
                OR (due IS NULL AND step = '' AND called = 1 AND deadline < $1)
                OR (due IS NULL AND step = '' AND made < $2) {})",
        db.skip_locked()
    );
    execute(db, AssertSqlSafe(sql), values![gone, old]).await?;
    Ok(())
}

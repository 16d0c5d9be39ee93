//! What every instance must hear of at once: tokens that were revoked, and people whose rights have changed.
//!
//! An event is a row that is written in the transaction of what it tells of. The instance that wrote it heeds it before it
//! answers; the others read new rows before they check a token, if they have not done so for [`INTERVAL`].
//!
//! Rights are remembered with the numbers that [`Events::epoch`] gave *before* they were read. An event changes the numbers
//! of those it is about, so what was read before it is not used again.
//!
//! A failover to an asynchronous replica can lose the newest events. Three rules keep token revocations in force:
//!
//! - Sequence numbers follow the clock, so a new event does not reuse the number of a lost one. Release 54fd64a counts up
//!   from the highest number instead, and reads only numbers above the last one it has seen.
//! - An instance reads all events again and drops its caches when it has reconnected, or its last event has changed.
//! - It then records the revocations again that it remembers and the database has lost ([`Events::restore`]).

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, Row, execute, row, rows};
use kodiak_service::{Result, values};
use parking_lot::{Mutex, RwLock};

use super::AuditId;

/// How long another instance may go without hearing of an event.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// While one request reads events, others go on with those that are known, but not longer than this.
const GRACE: Duration = Duration::from_secs(2);
/// How long an event about rights is kept. Who has not read events for longer forgets everything.
const KEPT: Duration = Duration::from_secs(3600);
/// Users share numbers: an event makes about one of so many others be read again.
const NUMBERS: usize = 4096;
/// Events that one transaction restores.
const BATCH: usize = 500;

/// Something that ends what was true of tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The rights of a user may have changed.
    User(String),
    /// Those of anybody may have.
    Everybody,
    /// A credential with this id was changed or deleted.
    Credential(String),
    /// Keys of tokens are gone: what they have sealed is worth nothing.
    Keys,
    /// This token is revoked; without the event it would have been good until then.
    Token(AuditId, Timestamp),
}

/// The events that this instance knows.
pub struct Events {
    everybody: AtomicU64,
    /// Counts the events about single users.
    anybody: AtomicU64,
    users: Vec<AtomicU64>,
    keys: AtomicU64,
    hasher: RandomState,
    revoked: RwLock<HashMap<AuditId, Timestamp>>,
    heard_at: AtomicI64,
    reading: tokio::sync::Mutex<Position>,
    /// Events that have to be recorded again after a failover.
    lost: Mutex<Vec<Event>>,
}

/// How far the table has been read.
#[derive(Default)]
struct Position {
    last: Option<Stored>,
    /// The value of [`Database::reconnects`] before that read.
    reconnects: u64,
}

/// A row of the table. The end time tells apart two events that have the same number and subject.
#[derive(Clone, PartialEq, Eq)]
struct Stored {
    seq: i64,
    event: Event,
    ends_at: Timestamp,
}

impl Events {
    /// Reads those that there are.
    pub async fn open(db: &Database) -> Result<Events> {
        let events = Events {
            everybody: AtomicU64::default(),
            anybody: AtomicU64::default(),
            users: std::iter::repeat_with(AtomicU64::default).take(NUMBERS).collect(),
            keys: AtomicU64::default(),
            hasher: RandomState::new(),
            revoked: RwLock::default(),
            heard_at: AtomicI64::default(),
            reading: tokio::sync::Mutex::default(),
            lost: Mutex::default(),
        };
        events.catch_up(db).await?;
        Ok(events)
    }

    /// Numbers that an event about this user, or this credential, changes.
    pub fn epoch(&self, id: &str) -> (u64, u64) {
        (self.everybody.load(Ordering::Acquire), self.number(id).load(Ordering::Acquire))
    }

    /// Numbers that an event about any user changes: for rights that rest on several.
    pub fn epoch_of_all(&self) -> (u64, u64) {
        (self.everybody.load(Ordering::Acquire), self.anybody.load(Ordering::Acquire))
    }

    /// A number that changes when keys are gone.
    pub fn epoch_of_keys(&self) -> u64 {
        self.keys.load(Ordering::Acquire)
    }

    /// Whether a token was revoked.
    pub fn is_revoked(&self, token: &AuditId) -> bool {
        self.revoked.read().contains_key(token)
    }

    /// Writes an event with what it tells of.
    pub async fn record(db: &mut Connection, event: &Event) -> Result<()> {
        let passing = Timestamp::now().after(KEPT);
        let (kind, about, ends_at) = match event {
            Event::User(id) => ("user", id.clone(), passing),
            Event::Everybody => ("everybody", String::new(), passing),
            Event::Credential(id) => ("credential", id.clone(), passing),
            Event::Keys => ("keys", String::new(), passing),
            Event::Token(id, ends_at) => ("token", id.to_string(), *ends_at),
        };
        // Writers go one after the other, so numbers grow in the order of the commits.
        let insert = "INSERT INTO events (seq, kind, about, ends_at)
                      SELECT CASE WHEN MAX(seq) >= $1 THEN MAX(seq) + 1 ELSE $1 END, $2, $3, $4 FROM events";
        execute(db, insert, values![Timestamp::now(), kind, about, ends_at]).await?;
        Ok(())
    }

    /// Heeds an event: what it tells of has been committed.
    pub fn heed(&self, event: &Event) {
        match event {
            Event::User(id) => {
                self.anybody.fetch_add(1, Ordering::AcqRel);
                self.number(id).fetch_add(1, Ordering::AcqRel)
            }
            Event::Credential(id) => self.number(id).fetch_add(1, Ordering::AcqRel),
            Event::Everybody => self.everybody.fetch_add(1, Ordering::AcqRel),
            Event::Keys => self.keys.fetch_add(1, Ordering::AcqRel),
            Event::Token(id, ends_at) => {
                self.revoked.write().insert(*id, *ends_at);
                0
            }
        };
    }

    /// Reads what others have written, if that is due.
    pub async fn catch_up(&self, db: &Database) -> Result<()> {
        if self.has_read_within(INTERVAL) {
            return Ok(());
        }
        let mut position = match self.reading.try_lock() {
            Ok(position) => position,
            Err(_) if self.has_read_within(GRACE) => return Ok(()),
            Err(_) => self.reading.lock().await,
        };
        if self.has_read_within(INTERVAL) {
            return Ok(());
        }
        let (now, reconnects) = (Timestamp::now(), db.reconnects());
        let mut connection = db.read().await?;
        let mut events =
            read_from(&mut connection, position.last.as_ref().map_or(0, |last| last.seq)).await?;
        let gone = position.last.as_ref().filter(|last| events.first() != Some(*last));
        // An expired event is deleted as soon as a newer one exists. That is no loss.
        let is_pruned =
            |last: &Stored| last.ends_at < now && events.first().is_some_and(|next| next.seq > last.seq);
        let is_rewound = gone.is_some_and(|last| !is_pruned(last));
        // After a long pause, events may have been deleted before this instance read them.
        if gone.is_some() || reconnects != position.reconnects || !self.has_read_within(KEPT / 2) {
            events = self.read_all(&mut connection, is_rewound).await?;
        } else {
            let known = usize::from(position.last.is_some());
            events.iter().skip(known).for_each(|stored| self.heed(&stored.event));
        }
        *position = Position { last: events.pop(), reconnects };
        self.heard_at.store(now.0, Ordering::Release);
        Ok(())
    }

    fn has_read_within(&self, time: Duration) -> bool {
        let age = Timestamp::now().0.saturating_sub(self.heard_at.load(Ordering::Acquire));
        u128::try_from(age).is_ok_and(|age| age < time.as_micros())
    }

    /// Reads the whole table, invalidates all caches, and notes what has to be recorded again.
    async fn read_all(&self, db: &mut Connection, is_rewound: bool) -> Result<Vec<Stored>> {
        let remembered = self.revoked.read().clone();
        let events = read_from(db, 0).await?;
        let (mut missing, mut again) = (remembered.clone(), Vec::new());
        for Stored { event, .. } in &events {
            if let Event::Token(id, _) = event {
                self.heed(event);
                missing.remove(id);
                // It may have a reused number, which an instance of release 54fd64a has skipped.
                if is_rewound && !remembered.contains_key(id) {
                    again.push(event.clone());
                }
            }
        }
        self.heed(&Event::Everybody);
        self.heed(&Event::Keys);
        let now = Timestamp::now();
        let missing = missing.into_iter().filter(|(_, ends_at)| *ends_at > now);
        again.extend(missing.map(|(id, ends_at)| Event::Token(id, ends_at)));
        if is_rewound || !again.is_empty() {
            tracing::warn!(
                revocations = again.len(),
                "the database has lost recent commits; restoring token revocations"
            );
            // Older instances drop their caches too.
            again.extend([Event::Everybody, Event::Keys]);
            self.lost.lock().append(&mut again);
        }
        Ok(events)
    }

    /// Catches up, and records again what a failover has lost. One task calls it regularly.
    pub async fn restore(&self, db: &Database) -> Result<()> {
        self.catch_up(db).await?;
        loop {
            let batch: Vec<Event> = self.lost.lock().iter().take(BATCH).cloned().collect();
            if batch.is_empty() {
                return Ok(());
            }
            let mut write = db.write().await?;
            for event in &batch {
                Events::record(&mut write, event).await?;
            }
            write.commit().await?;
            self.lost.lock().drain(..batch.len());
        }
    }

    /// Forgets events that no longer say anything.
    pub async fn forget(&self, db: &Database) -> Result<()> {
        let now = Timestamp::now();
        self.revoked.write().retain(|_, ends_at| *ends_at > now);
        let mut db = db.write().await?;
        // The last one stays: numbers go on from there.
        let last = row(&mut db, "SELECT COALESCE(MAX(seq), 0) AS seq FROM events", values![]).await?;
        let last: i64 = last.map_or(Ok(0), |row| row.get("seq"))?;
        execute(&mut db, "DELETE FROM events WHERE ends_at < $1 AND seq < $2", values![now, last]).await?;
        Ok(db.commit().await?)
    }

    fn number(&self, user: &str) -> &AtomicU64 {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(user.as_bytes());
        &self.users[hasher.finish() as usize % NUMBERS]
    }
}

async fn read_from(db: &mut Connection, seq: i64) -> Result<Vec<Stored>> {
    let sql = "SELECT seq, kind, about, ends_at FROM events WHERE seq >= $1 ORDER BY seq";
    let stored =
        |row: &Row| Ok(Stored { seq: row.get("seq")?, event: read(row)?, ends_at: row.get("ends_at")? });
    rows(db, sql, values![seq]).await?.iter().map(stored).collect()
}

fn read(row: &Row) -> Result<Event> {
    let (kind, about): (String, String) = (row.get("kind")?, row.get("about")?);
    Ok(match (kind.as_str(), about.parse()) {
        ("user", _) => Event::User(about),
        ("keys", _) => Event::Keys,
        ("token", Ok(id)) => Event::Token(id, row.get("ends_at")?),
        // One of a newer version: the least that we know of it is that something has changed.
        _ => Event::Everybody,
    })
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::store::MIGRATIONS;

    async fn catch_up_now(events: &Events, db: &Database) {
        events.heard_at.store(Timestamp::now().before(GRACE).0, Ordering::Release);
        events.catch_up(db).await.unwrap();
    }

    async fn run(db: &Database, sql: &'static str, values: Vec<kodiak_service::db::Value>) {
        let mut write = db.write().await.unwrap();
        execute(&mut write, sql, values).await.unwrap();
        write.commit().await.unwrap();
    }

    /// Revokes a token as release 54fd64a does.
    async fn revoke_as_released(db: &Database) -> AuditId {
        let sql = "INSERT INTO events (seq, kind, about, ends_at)
                   SELECT COALESCE(MAX(seq), 0) + 1, 'token', $1, $2 FROM events";
        let token = AuditId::random();
        run(db, sql, values![token.to_string(), Timestamp::now().after(KEPT)]).await;
        token
    }

    /// The revocations that release 54fd64a reads after it has seen the event `seq`.
    async fn read_as_released(db: &Database, seq: i64) -> Vec<AuditId> {
        let events = read_from(&mut db.read().await.unwrap(), seq + 1).await.unwrap();
        let token = |stored: Stored| if let Event::Token(id, _) = stored.event { Some(id) } else { None };
        events.into_iter().filter_map(token).collect()
    }

    #[tokio::test]
    async fn revocations_survive_a_failover_that_loses_events_and_reuses_their_numbers() {
        on_each_database(async |db| {
            db.migrate("identity", MIGRATIONS).await.unwrap();
            revoke_as_released(&db).await;
            let lost = revoke_as_released(&db).await;
            let running = Events::open(&db).await.unwrap();
            run(&db, "DELETE FROM events WHERE seq = 2", values![]).await;
            let reused = revoke_as_released(&db).await;
            let epoch = running.epoch("user");
            catch_up_now(&running, &db).await;
            assert!(running.is_revoked(&lost) && running.is_revoked(&reused));
            assert_ne!(running.epoch("user"), epoch);

            running.restore(&db).await.unwrap();
            assert!(Events::open(&db).await.unwrap().is_revoked(&lost), "after a restart");
            assert_eq!(read_as_released(&db, 2).await, [reused, lost]);
            catch_up_now(&running, &db).await;
            assert!(running.lost.lock().is_empty(), "they are restored once");
        })
        .await;
    }

    #[tokio::test]
    async fn pruning_the_last_event_that_was_read_is_no_loss() {
        on_each_database(async |db| {
            db.migrate("identity", MIGRATIONS).await.unwrap();
            run(&db, "INSERT INTO events (seq, kind, about, ends_at) VALUES (1, 'user', 'u', 0)", values![])
                .await;
            let events = Events::open(&db).await.unwrap();
            let token = revoke_as_released(&db).await;
            events.forget(&db).await.unwrap();
            catch_up_now(&events, &db).await;
            assert!(events.is_revoked(&token) && events.lost.lock().is_empty());
        })
        .await;
    }

    #[tokio::test]
    async fn a_new_event_does_not_reuse_the_number_of_a_lost_one() {
        on_each_database(async |db| {
            db.migrate("identity", MIGRATIONS).await.unwrap();
            let revoke = async || {
                let (token, mut write) = (AuditId::random(), db.write().await.unwrap());
                Events::record(&mut write, &Event::Token(token, Timestamp::now().after(KEPT))).await.unwrap();
                write.commit().await.unwrap();
                token
            };
            revoke().await;
            let lost = read_from(&mut db.read().await.unwrap(), 0).await.unwrap()[0].seq;
            run(&db, "DELETE FROM events", values![]).await;
            let token = revoke().await;
            assert_eq!(read_as_released(&db, lost).await, [token]);
        })
        .await;
    }

    #[tokio::test]
    async fn another_instance_hears_of_events_in_time_and_forgets_what_it_may_have_missed() {
        on_each_database(async |db| {
            db.migrate("identity", MIGRATIONS).await.unwrap();
            let (here, there) = (Events::open(&db).await.unwrap(), Events::open(&db).await.unwrap());
            let token = AuditId::random();
            let (user, other) = (there.epoch("u"), there.epoch("another user"));
            let mut write = db.write().await.unwrap();
            let ends_at = Timestamp::now().after(KEPT);
            for event in [Event::User("u".into()), Event::Token(token, ends_at)] {
                Events::record(&mut write, &event).await.unwrap();
            }
            write.commit().await.unwrap();
            catch_up_now(&there, &db).await;
            assert!(there.is_revoked(&token) && there.epoch("u") != user);
            assert!(
                there.epoch("another user") == other
                    || there.number("u") as *const _ == there.number("another user")
            );
            assert!(!here.is_revoked(&token), "it was just here");
            // The first event is gone before the other instance has read any.
            let mut write = db.write().await.unwrap();
            execute(&mut write, "DELETE FROM events WHERE kind = 'user'", values![]).await.unwrap();
            write.commit().await.unwrap();
            let before = here.epoch("anybody").0;
            here.heard_at.store(0, Ordering::Release);
            here.catch_up(&db).await.unwrap();
            assert!(here.is_revoked(&token) && here.epoch("anybody").0 > before);
        })
        .await;
    }
}

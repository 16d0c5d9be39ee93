//! Wake-ups: in memory within a process, by `LISTEN` and `NOTIFY` between those that share a PostgreSQL.
//!
//! They save waiting and nothing rests on them: who listens also looks every second.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use uuid::Uuid;

use crate::db::{Database, row};
use crate::values;

const CHANNEL: &str = "kodiak_queue";
/// PostgreSQL takes 8,000 bytes.
const LONGEST_PAYLOAD: usize = 7_900;
/// Signals that wait to be sent; what is beyond is found by looking.
const MOST_WAITING: usize = 10_000;
/// Pause after the database did not answer.
const PAUSE: Duration = Duration::from_secs(1);

/// What is listened for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Signal {
    /// There is a new job of this topic.
    Topic(String),
    /// This job, for which somebody waits, has ended.
    Ended(String),
    /// Some job was cancelled.
    Cancelled,
}

impl Signal {
    fn write(&self) -> String {
        match self {
            Signal::Topic(topic) => format!("t{topic}"),
            Signal::Ended(id) => format!("e{id}"),
            Signal::Cancelled => "c".into(),
        }
    }

    fn read(text: &str) -> Option<Signal> {
        match text.split_at_checked(1)? {
            ("t", topic) => Some(Signal::Topic(topic.into())),
            ("e", id) => Some(Signal::Ended(id.into())),
            ("c", "") => Some(Signal::Cancelled),
            _ => None,
        }
    }
}

/// Who listens in this process, and what others are to be told.
pub struct Signals {
    listeners: Mutex<HashMap<Signal, watch::Sender<()>>>,
    /// Only with PostgreSQL.
    outgoing: Option<Mutex<BTreeSet<Signal>>>,
    waiting: Notify,
    /// So that a process does not heed itself twice.
    process: String,
}

impl Signals {
    pub fn new(between_processes: bool) -> Signals {
        Signals {
            listeners: Mutex::default(),
            outgoing: between_processes.then(Mutex::default),
            waiting: Notify::new(),
            process: Uuid::new_v4().simple().to_string(),
        }
    }

    /// Changes with each signal from now on.
    pub fn listen(&self, signal: Signal) -> watch::Receiver<()> {
        self.listeners.lock().entry(signal).or_insert_with(|| watch::channel(()).0).subscribe()
    }

    /// Tells all processes.
    pub fn send(&self, signal: Signal) {
        self.heard(&signal);
        let Some(outgoing) = &self.outgoing else { return };
        let mut outgoing = outgoing.lock();
        if outgoing.len() < MOST_WAITING && outgoing.insert(signal) {
            self.waiting.notify_one();
        }
    }

    /// Wakes the listeners of this process only.
    pub fn heard(&self, signal: &Signal) {
        if let Some(listeners) = self.listeners.lock().get(signal) {
            listeners.send_replace(());
        }
    }

    /// Forgets what nobody listens for any more.
    pub fn tidy(&self) {
        self.listeners.lock().retain(|_, listeners| listeners.receiver_count() > 0);
    }

    /// Carries signals between processes, for ever.
    pub async fn carry(&self, database: &Database) {
        tokio::join!(self.tell(database), self.hear(database));
    }

    async fn tell(&self, database: &Database) {
        loop {
            self.waiting.notified().await;
            for payload in self.payloads() {
                // In no transaction of anybody else's: commits that notify wait for each other.
                let told = async {
                    let mut db = database.read().await?;
                    row(&mut db, "SELECT pg_notify($1, $2)", values![CHANNEL, payload]).await
                };
                if let Err(error) = told.await {
                    tracing::debug!(%error, "failed to notify other processes of new jobs");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// All that waits to be sent, in as few messages as it takes.
    fn payloads(&self) -> Vec<String> {
        let signals = self.outgoing.as_ref().map(|signals| std::mem::take(&mut *signals.lock()));
        let mut payloads: Vec<String> = Vec::new();
        for signal in signals.unwrap_or_default() {
            let signal = signal.write();
            match payloads.last_mut() {
                Some(last) if last.len() + 1 + signal.len() <= LONGEST_PAYLOAD => {
                    last.push('\n');
                    last.push_str(&signal);
                }
                _ => payloads.push(format!("{}\n{signal}", self.process)),
            }
        }
        payloads
    }

    async fn hear(&self, database: &Database) {
        loop {
            if let Err(error) = self.hear_until_it_fails(database).await {
                tracing::debug!(%error, "failed to listen for job notifications");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn hear_until_it_fails(&self, database: &Database) -> Result<(), sqlx::Error> {
        // Without a connection for a while, something may have been missed; looking every second finds it.
        let mut listener = database.listen(CHANNEL).await?;
        loop {
            let notification = listener.next().await?;
            let mut lines = notification.payload().lines();
            if lines.next() != Some(&self.process) {
                lines.filter_map(Signal::read).for_each(|signal| self.heard(&signal));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{on_each_database, until};

    #[test]
    fn signals_are_sent_once_and_in_pieces_that_postgresql_takes() {
        let signals = Signals::new(true);
        let sent: Vec<Signal> = (0..500).map(|id| Signal::Ended(format!("{id:032}"))).collect();
        sent.iter().chain(&sent).cloned().for_each(|signal| signals.send(signal));
        let payloads = signals.payloads();
        assert!(payloads.iter().all(|payload| payload.len() <= LONGEST_PAYLOAD));
        let read = payloads.iter().flat_map(|payload| payload.lines().skip(1)).filter_map(Signal::read);
        assert_eq!(read.collect::<Vec<_>>(), sent);
        assert!(signals.payloads().is_empty());
    }
    #[tokio::test]
    async fn processes_that_share_a_postgresql_wake_each_other() {
        on_each_database(async |database| {
            if database.postgres().is_none() {
                return;
            }
            let (one, other) = (Signals::new(true), Signals::new(true));
            let mut heard = other.listen(Signal::Cancelled);
            // The other one may not listen yet.
            let tell = async || {
                one.send(Signal::Cancelled);
                tokio::time::timeout(Duration::from_millis(100), heard.changed()).await
            };
            tokio::select! {
                () = one.carry(&database) => {}
                () = other.carry(&database) => {}
                _ = until(tell, Result::is_ok) => {}
            }
        })
        .await;
    }
}

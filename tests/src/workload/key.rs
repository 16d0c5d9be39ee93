//! The clients of one key, and the history that they record.

use std::fmt::Write;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::choose::choose;
use super::session::{ATTEMPTS, Call, Lost, RETRY, Session};
use super::wire::Wire;
use super::{Bucket, Report};
use crate::Answer;
use crate::history::{
    Api, ClockRange, Condition, Content, Event, Name, Operation, Outcome, Target, Verdict, Versioning, check,
    shrink,
};

const CLIENTS: usize = 3;
const OPERATIONS_PER_CLIENT: usize = 15;
/// The clients leave a key after so many writes with an unknown outcome, each of which multiplies the checker's work.
const MAX_UNKNOWN: usize = 4;
/// The most states that the checker visits for one key.
const BUDGET: usize = 300_000;
/// The longest pause of a client in a bucket with lifecycle rules. A key must be in use for several one-second days.
const LIFECYCLE_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a failure, so that one fault does not use up a client's operations.
const BACKOFF: Duration = Duration::from_millis(200);

pub(super) struct Key {
    bucket: Bucket,
    record: Mutex<Record>,
}

struct Record {
    wire: Wire,
    random: StdRng,
    events: Vec<Event>,
    /// The source of event numbers and times.
    clock: u32,
    report: Report,
}

impl Record {
    fn tick(&mut self) -> u32 {
        self.clock += 1;
        self.clock
    }
}

impl Key {
    pub fn new(bucket: Bucket, wire: Wire, seed: u64) -> Key {
        let random = StdRng::seed_from_u64(seed);
        Key {
            bucket,
            record: Mutex::new(Record {
                wire,
                random,
                events: Vec::new(),
                clock: 0,
                report: Report::default(),
            }),
        }
    }

    /// Writes up to `most` objects. Returns whether all outcomes are known.
    pub async fn prefill(&self, session: &Session, versioning: Versioning, most: u32) -> bool {
        let count = self.record.lock().random.random_range(0..=most);
        for _ in 0..count {
            let put = |_: &mut Record, data| {
                (Api::S3, Operation::Put(Content { data, multipart: false }, Condition::None))
            };
            if self.perform(session, versioning, put).await == Outcome::Unknown {
                return false;
            }
        }
        true
    }

    pub async fn run(&self, session: &Session) {
        join_all((0..CLIENTS).map(|_| self.client(session))).await;
    }

    async fn client(&self, session: &Session) {
        for _ in 0..OPERATIONS_PER_CLIENT {
            if self.bucket.has_lifecycle() {
                let pause = LIFECYCLE_PAUSE.mul_f64(self.record.lock().random.random());
                sleep(pause).await;
            }
            if self.record.lock().events.iter().filter(|event| event.is_unknown()).count() >= MAX_UNKNOWN {
                return;
            }
            let next = |record: &mut Record, number| {
                choose(&self.bucket, &record.events, number, &mut record.random)
            };
            if self.perform(session, self.bucket.versioning, next).await == Outcome::Unknown {
                sleep(BACKOFF).await;
            }
        }
    }

    /// Reads everything that the key has. Without faults, each of these reads must succeed eventually.
    pub async fn read_back(&self, session: &Session) -> Result<(), String> {
        let mut reads = vec![Operation::List, Operation::Get(Target::Current), Operation::ListVersions];
        while let Some(read) = reads.pop() {
            let mut attempts = 0..ATTEMPTS;
            let outcome = loop {
                match self.perform(session, self.bucket.versioning, |_, _| (Api::S3, read)).await {
                    Outcome::Unknown if attempts.next().is_some() => sleep(RETRY).await,
                    Outcome::Unknown => {
                        let record = self.record.lock();
                        return Err(describe(
                            &record.wire,
                            &format!("`{read}` keeps failing"),
                            &record.events,
                        ));
                    }
                    outcome => break outcome,
                }
            };
            if let (Operation::ListVersions, Outcome::Listed(entries), true) =
                (read, outcome, self.bucket.is_versioned())
            {
                let objects = entries.iter().filter(|entry| entry.content.is_some());
                reads.extend(objects.map(|entry| Operation::Get(Target::Version(entry.name))));
            }
        }
        Ok(())
    }

    /// Sends one operation to a random node and records it.
    async fn perform(
        &self,
        session: &Session,
        versioning: Versioning,
        choose: impl FnOnce(&mut Record, u32) -> (Api, Operation),
    ) -> Outcome {
        let (number, node, (api, operation)) = {
            let record = &mut *self.record.lock();
            let number = record.tick();
            (number, record.random.random_range(0..session.transport.nodes()), choose(record, number))
        };
        let mut event = Event {
            number,
            api,
            node,
            versioning,
            operation,
            outcome: Outcome::Unknown,
            begun: number,
            ended: 0,
            clock: None,
        };
        let sent = match operation {
            Operation::Put(content, condition) if content.multipart => {
                self.upload_in_parts(session, &mut event, content, condition).await
            }
            _ => {
                let call = self.record.lock().wire.request(api, operation, number);
                self.send(session, &mut event, &call).await
            }
        };
        let outcome = event.outcome.clone();
        let record = &mut *self.record.lock();
        event.ended = record.tick();
        record.report.count(&outcome);
        if sent {
            record.events.extend(steps(event).filter(|step| !step.is_unknown() || step.may_have_effect()));
        }
        outcome
    }

    /// Sets the event's outcome, and returns whether the request may have arrived.
    async fn send(&self, session: &Session, event: &mut Event, call: &Call) -> bool {
        let before: Vec<_> =
            (0..session.transport.nodes()).map(|node| session.transport.clock(node)).collect();
        let answer = first_to_accept(session, &mut event.node, call).await;
        event.clock = None;
        if let Ok(answer) = &answer {
            let clocks = before.get(event.node).copied().flatten().zip(session.transport.clock(event.node));
            event.clock = clocks.map(|(before, after)| ClockRange::new(before.earliest, after.latest));
            self.note_server_error(event, answer);
            event.outcome = self.record.lock().wire.outcome(call.api, event.operation, answer);
        }
        !matches!(answer, Err(Lost::NotSent))
    }

    /// The event is the completion. As the SDKs do, the client repeats a completion that failed.
    async fn upload_in_parts(
        &self,
        session: &Session,
        event: &mut Event,
        content: Content,
        condition: Condition,
    ) -> bool {
        let create = self.record.lock().wire.create_upload(event.number);
        let Some(created) = self.prepare(session, event, &create).await else { return !event.is_unknown() };
        let Some([part, complete]) = self.record.lock().wire.finish_upload(&created, content, condition)
        else {
            event.outcome = Outcome::Invalid(super::session::describe(&created));
            return true;
        };
        if self.prepare(session, event, &part).await.is_none() {
            return !event.is_unknown();
        }
        event.begun = self.record.lock().tick();
        let sent = self.send(session, event, &complete).await;
        if sent && event.is_unknown() {
            event.node = (event.node + 1) % session.transport.nodes();
            let first = event.clock;
            self.send(session, event, &complete).await;
            event.clock = first.zip(event.clock).map(|(first, second)| first.union(second));
            // A refusal of the second attempt says nothing about the first.
            if !matches!(event.outcome, Outcome::Done(_)) {
                event.outcome = Outcome::Unknown;
            }
        }
        sent
    }

    /// Sends a request that does not change the key and may only fail with a 5xx or 409. Each step uses another node.
    async fn prepare(&self, session: &Session, event: &mut Event, call: &Call) -> Option<Answer> {
        let answer = first_to_accept(session, &mut event.node, call).await.ok()?;
        self.note_server_error(event, &answer);
        event.node = (event.node + 1) % session.transport.nodes();
        if answer.status.is_client_error() && answer.status != 409 {
            event.outcome = Outcome::Invalid(super::session::describe(&answer));
        }
        answer.status.is_success().then_some(answer)
    }

    fn note_server_error(&self, event: &Event, answer: &Answer) {
        if answer.status.is_server_error() {
            let text = format!(
                "`{}` in {}: {}",
                event.operation,
                self.bucket.name,
                super::session::describe(answer)
            );
            self.record.lock().report.server_errors.push(text);
        }
    }

    /// Checks the history.
    pub fn report(self) -> Report {
        let Record { wire, events, mut report, .. } = self.record.into_inner();
        let problem = match check(&events, self.bucket.rules, BUDGET) {
            Verdict::Valid => None,
            Verdict::Violation => Some("no order of these requests explains the last response"),
            Verdict::Undecided => Some("no likely order of these requests explains the last response"),
        };
        if let Some(problem) = problem {
            let mut text = describe(&wire, problem, &shrink(&events, self.bucket.rules));
            if std::env::var_os("HISTORY_FULL").is_some() {
                text += &describe(&wire, &format!("the full history, with the IDs {:?}", wire.ids), &events);
            }
            report.violations.push(text);
        }
        report.digest = Report::digest_of(&events);
        report
    }
}

/// Tries the next node if one refuses the connection.
async fn first_to_accept(session: &Session, node: &mut usize, call: &Call) -> Result<Answer, Lost> {
    for _ in 0..session.transport.nodes() {
        match session.send(*node, call).await {
            Err(Lost::NotSent) => *node = (*node + 1) % session.transport.nodes(),
            answer => return answer,
        }
    }
    Err(Lost::NotSent)
}

/// A copy is two steps: the read of its source, and a write.
fn steps(event: Event) -> impl Iterator<Item = Event> {
    let (read, write) = match (event.operation, &event.outcome) {
        (Operation::CopySource(_, source), Outcome::Done(_) | Outcome::Unknown | Outcome::Conflict) => {
            let operation = Operation::Put(Content { multipart: false, ..source }, Condition::None);
            let read = matches!(event.outcome, Outcome::Done(_))
                .then(|| Event { outcome: Outcome::Done(Name::Null), ..event.clone() });
            (read, Event { operation, ..event })
        }
        _ => (None, event),
    };
    read.into_iter().chain([write])
}

fn describe(wire: &Wire, problem: &str, events: &[Event]) -> String {
    let mut text = format!("{}/{}: {problem}\n", wire.bucket, wire.key);
    for event in events {
        let _ = writeln!(text, "  {event}");
    }
    text
}

//! A worker: one connection, one request at a time.
//!
//! An object belongs to one worker at a time, so that the worker knows what it has to read.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use super::connection::{Connection, Response};
use super::content::{Content, Object, Wrong};
use super::endpoint::{About, Requester};
use super::mix::{Mix, Operation};
use super::multipart::Upload;
use super::options::{Transfer, Verify};
use super::request::Request;
use super::tally::{Fault, Tally};
use crate::random::Random;

/// After so many failures to connect one after another, a worker gives up.
const MOST_REFUSALS: u32 = 50;

/// What all workers share for all runs.
#[derive(Debug)]
pub struct Plan {
    /// What objects hold.
    pub content: Content,
    /// How objects are uploaded and downloaded.
    pub transfer: Transfer,
    /// How long an answer may take.
    pub timeout: Duration,
    /// The number of the next new object.
    pub next_number: AtomicU64,
    /// The generation of the next write.
    pub next_generation: AtomicU64,
}

/// When a run counts, and when it ends.
#[derive(Debug)]
pub struct Window {
    /// Operations that begin earlier are warm-up.
    pub from: Instant,
    /// None begins later.
    pub until: Option<Instant>,
    /// So many are still to be begun after the warm-up.
    pub tickets: Option<AtomicU64>,
    /// Set when the run is to end at once.
    pub stop: AtomicBool,
}

impl Window {
    /// So many operations, counted at once.
    pub fn of_count(count: u64) -> Window {
        let (from, stop) = (Instant::now(), AtomicBool::new(false));
        Window { from, until: None, tickets: Some(AtomicU64::new(count)), stop }
    }

    /// Whether another operation may begin now.
    fn admits(&self, now: Instant) -> bool {
        if self.stop.load(Relaxed) || self.until.is_some_and(|until| now >= until) {
            return false;
        }
        match &self.tickets {
            Some(tickets) if now >= self.from => {
                tickets.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
            }
            _ => true,
        }
    }
}

/// One worker.
#[derive(Debug)]
pub struct Worker {
    plan: Arc<Plan>,
    mix: Arc<Mix>,
    requester: Requester,
    connection: Option<Connection>,
    random: Random,
    refusals: u32,
    /// Operations begun, counted for `Mix::passes`.
    visits: usize,
    /// Objects that are there.
    pub objects: Vec<Object>,
    /// Objects that may be there: a write or delete of them failed.
    pub doubtful: Vec<Object>,
    /// What it has counted.
    pub tally: Tally,
}

impl Worker {
    /// A worker that owns these objects.
    pub fn new(
        plan: Arc<Plan>,
        mix: Arc<Mix>,
        requester: Requester,
        seed: u64,
        objects: Vec<Object>,
    ) -> anyhow::Result<Worker> {
        Ok(Worker {
            plan,
            mix,
            requester,
            connection: None,
            random: Random::new(seed),
            refusals: 0,
            visits: 0,
            objects,
            doubtful: Vec::new(),
            tally: Tally::new()?,
        })
    }

    /// Works until the window closes or nothing is left to do.
    pub async fn run(mut self, window: Arc<Window>) -> Worker {
        // Connecting is no part of an operation.
        self.connection =
            tokio::time::timeout(self.plan.timeout, self.connect()).await.ok().and_then(Result::ok);
        while let Some((operation, index)) = self.choose() {
            let begun = Instant::now();
            if !window.admits(begun) {
                break;
            }
            let object = self.object(operation, index);
            let outcome = self.perform(operation, object).await;
            let ended = Instant::now();
            self.keep_book(operation, index, object, outcome.is_ok());
            if begun >= window.from {
                self.tally.ended = Some(ended);
                match &outcome {
                    Ok(bytes) => self.tally.success(operation, ended - begun, *bytes),
                    Err(fault) => self.tally.fault(operation, fault),
                }
            }
            if let Err(Fault::Connection(_)) = outcome
                && self.back_off().await
            {
                window.stop.store(true, Relaxed);
            }
        }
        self
    }

    /// The next operation, and the place of its object among this worker's.
    fn choose(&mut self) -> Option<(Operation, usize)> {
        let have = self.objects.len() as u64;
        let operation = self.mix.draw(&mut self.random);
        if let Some(passes) = self.mix.passes {
            return self.next_in_pass(passes).map(|index| (operation, index));
        }
        match operation {
            Operation::Put if self.mix.overwrite && have > 0 => {}
            Operation::Put => return Some((Operation::Put, usize::MAX)),
            _ if have > 0 => {}
            // Everything has been deleted: in a mix, that calls for more.
            _ if self.mix.is_only(operation) => return None,
            _ => return Some((Operation::Put, usize::MAX)),
        }
        let index = if operation == Operation::Delete && self.mix.is_only(operation) {
            have - 1
        } else {
            self.random.below(have)
        };
        Some((operation, index as usize))
    }

    /// Shuffles the objects one step at a time, so that each pass visits each object once.
    fn next_in_pass(&mut self, passes: usize) -> Option<usize> {
        let count = self.objects.len();
        if self.visits >= count.saturating_mul(passes) {
            return None;
        }
        let index = self.visits % count;
        self.objects.swap(index, index + self.random.below((count - index) as u64) as usize);
        self.visits += 1;
        Some(index)
    }

    fn object(&self, operation: Operation, index: usize) -> Object {
        let generation = || self.plan.next_generation.fetch_add(1, Relaxed);
        match (operation, self.objects.get(index)) {
            (Operation::Put, Some(old)) => Object { number: old.number, generation: generation() },
            (_, Some(object)) => *object,
            (_, None) => {
                Object { number: self.plan.next_number.fetch_add(1, Relaxed), generation: generation() }
            }
        }
    }

    fn keep_book(&mut self, operation: Operation, index: usize, object: Object, good: bool) {
        match (operation, good) {
            (Operation::Put, true) => match self.objects.get_mut(index) {
                Some(old) => *old = object,
                None => self.objects.push(object),
            },
            (Operation::Put | Operation::Delete, _) => {
                if index < self.objects.len() {
                    self.objects.swap_remove(index);
                }
                if !good {
                    self.doubtful.push(object);
                }
            }
            _ => {}
        }
    }

    async fn perform(&mut self, operation: Operation, object: Object) -> Result<u64, Fault> {
        let limit = self.plan.timeout;
        let attempt = async {
            let mut connection = self.connect().await?;
            let outcome = self.exchange(&mut connection, operation, object).await;
            self.connection = Some(connection);
            outcome
        };
        tokio::time::timeout(limit, attempt).await.unwrap_or(Err(Fault::Timeout))
    }

    async fn exchange(
        &mut self,
        connection: &mut Connection,
        operation: Operation,
        object: Object,
    ) -> Result<u64, Fault> {
        let size = self.plan.content.size(object.number);
        if let (Operation::Put, Some(part_size)) = (operation, self.plan.transfer.part_size) {
            let upload = Upload { requester: &mut self.requester, connection, object };
            upload.run(self.plan.content.payload(object), part_size).await?;
            self.refusals = 0;
            return Ok(size);
        }
        let range = if operation == Operation::Get { self.choose_range(size) } else { None };
        let mut request = self.request(operation, object, range.as_ref());
        self.requester.authorize(&mut request).map_err(|error| Fault::Request(format!("{error:#}")))?;
        let response = connection.send(&request).await?;
        if !response.is_success() {
            return Err(Fault::Status(response.status, connection.read_summary(&response).await));
        }
        self.refusals = 0;
        match operation {
            Operation::Get => self.read_object(connection, &response, object, range).await,
            Operation::List => read_page(connection, &response, object).await,
            _ => {
                connection.read_body(&response, |_| {}).await?;
                if operation == Operation::Head {
                    check_length(&response, size)?;
                }
                Ok(if operation == Operation::Put { size } else { 0 })
            }
        }
    }

    /// `None` means the whole object.
    fn choose_range(&mut self, size: u64) -> Option<Range<u64>> {
        let length = self.plan.transfer.range.filter(|&length| length < size)?;
        let start = self.random.below(size / length) * length;
        Some(start..start + length)
    }

    fn request(&self, operation: Operation, object: Object, range: Option<&Range<u64>>) -> Request {
        let mut request = match operation {
            Operation::Put => self.requester.request("PUT", About::Object(object)),
            Operation::Get => self.requester.request("GET", About::Object(object)),
            Operation::Head => self.requester.request("HEAD", About::Object(object)),
            Operation::Delete => self.requester.request("DELETE", About::Object(object)),
            Operation::List => self.requester.request("GET", About::PageFrom(object)),
        };
        let payload = || self.plan.content.payload(object);
        match (operation, self.plan.transfer.checksum) {
            (Operation::Put, None) => request.body = payload().take(u64::MAX),
            (Operation::Put, Some(_)) if self.requester.is_tls() => {
                request.set_body_with_crc32_trailer(payload())
            }
            (Operation::Put, Some(_)) => request.set_body_with_crc32(payload()),
            (Operation::Get, Some(_)) => request.add_header("x-amz-checksum-mode", "ENABLED"),
            _ => {}
        }
        if let Some(range) = range {
            request.add_header("range", format!("bytes={}-{}", range.start, range.end - 1));
        }
        request
    }

    /// Takes the worker's connection, or opens one if that cannot be reused.
    async fn connect(&mut self) -> Result<Connection, Fault> {
        match self.connection.take().filter(Connection::is_open) {
            Some(connection) => Ok(connection),
            None => self.requester.connect().await.map_err(|error| Fault::Connection(format!("{error:#}"))),
        }
    }

    /// Waits after a failure; says whether to give up.
    async fn back_off(&mut self) -> bool {
        self.refusals += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
        self.refusals >= MOST_REFUSALS
    }

    async fn read_object(
        &self,
        connection: &mut Connection,
        response: &Response,
        object: Object,
        range: Option<Range<u64>>,
    ) -> Result<u64, Fault> {
        let expected = if range.is_some() { 206 } else { 200 };
        if response.status != expected {
            return Err(Fault::Status(response.status, format!("expected status {expected}")));
        }
        let range = range.unwrap_or_else(|| 0..self.plan.content.size(object.number));
        let mut verifier = self.plan.content.range_verifier(object, &range);
        verifier.sampled = self.plan.transfer.verify == Verify::Sampled;
        connection.read_body(response, |data| verifier.feed(data)).await?;
        verifier.finish().map(|end| end - range.start).map_err(|wrong| {
            let name = Requester::name(object);
            match wrong {
                Wrong::Stale => {
                    Fault::Stale(format!("{name}: another generation than was acknowledged last"))
                }
                Wrong::Corrupt(how) => Fault::Corrupt(format!("{name}: {how}")),
            }
        })
    }
}

fn check_length(response: &Response, want: u64) -> Result<(), Fault> {
    match response.content_length {
        Some(length) if length == want => Ok(()),
        length => Err(Fault::Corrupt(format!("HEAD says {length:?} bytes in place of {want}"))),
    }
}

async fn read_page(connection: &mut Connection, response: &Response, object: Object) -> Result<u64, Fault> {
    // The page begins with this name: it is looked for near the beginning only.
    let mut head = Vec::new();
    let mut length = 0;
    let keep_head = |data: &[u8]| {
        head.extend_from_slice(&data[..data.len().min(4096 - head.len())]);
        length += data.len() as u64;
    };
    connection.read_body(response, keep_head).await?;
    let name = Requester::name(object);
    if !head.windows(name.len()).any(|window| window == name.as_bytes()) {
        return Err(Fault::Unlisted(format!("{name} is not on the page that begins with it")));
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_gives_out_its_tickets_once() {
        let window = Window::of_count(2);
        let now = Instant::now();
        assert_eq!([window.admits(now), window.admits(now), window.admits(now)], [true, true, false]);
    }

    #[test]
    fn a_window_ends() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let stop = AtomicBool::new(false);
        let window = Window { from: now, until: Some(now + second), tickets: None, stop };
        assert!(window.admits(now) && !window.admits(now + second));
        window.stop.store(true, Relaxed);
        assert!(!window.admits(now));
    }
}

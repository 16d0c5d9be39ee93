//! The bounds and expiry times. `tests/operator/test_trace.py` and its neighbours test the commands.

use std::net::Ipv4Addr;
use std::sync::Weak;
use std::time::{Duration, Instant};

use super::failures::KEPT;
use super::meters::{Counters, IDLE};
use super::record::{self, Draft, Recording, Start};
use super::sink::Sink;
use super::slowest::{MINUTES, PER_MINUTE, Slowest};
use super::tally::{MAX_NAMES, Order, Tally};
use super::trace::Buffer;
use super::watches::{EXPIRY, MAX_WATCHES, Reader, Watches};
use super::{Request, Traffic, printable};

fn start(at: Instant) -> Start<'static> {
    Start { at, id: "tx", api: "s3", method: "GET", address: Ipv4Addr::LOCALHOST.into() }
}

fn draft(millis: u64) -> Draft {
    let at = Instant::now();
    let mut draft = Draft::default();
    draft.reset(start(at));
    draft.finish(at + Duration::from_millis(millis));
    draft
}

fn keys_in(buffer: Buffer) -> Vec<String> {
    let array = buffer.into_array().unwrap();
    let requests: Vec<Request<'_>> = serde_json::from_str(array.get()).unwrap();
    requests.into_iter().map(|request| request.key.into_owned()).collect()
}

fn reader(id: usize) -> Reader {
    Reader { id: id as u64, last: false }
}

#[tokio::test]
async fn a_request_inherits_nothing_from_the_previous_one() {
    let sink = Sink::new(Weak::new(), 0);
    let poll = || sink.traces.poll(reader(1), Buffer::default(), Instant::now()).unwrap().content;
    (0..PER_MINUTE).for_each(|_| sink.submit(&mut draft(60_000), Instant::now()));
    poll();

    let first = Recording::begin(&sink, start(Instant::now()));
    first.run(async { record::describe(|names| names.key.set(&"한".repeat(1000))) }).await;
    let late = first.run(async { record::describe(|names| names.key.set("late")) });
    drop(first);

    let second = Recording::begin(&sink, start(Instant::now()));
    late.await;
    drop(second);

    assert_eq!(keys_in(poll()), ["한".repeat(341), String::new()]);
}

#[test]
fn a_full_buffer_counts_what_it_drops() {
    let mut buffer = Buffer::default();
    let draft = draft(1);
    (0..20_000).for_each(|_| buffer.add(&draft));
    assert!(buffer.dropped > 10_000);
    assert_eq!(buffer.dropped + keys_in(buffer).len() as u64, 20_000);
}

#[test]
fn readers_are_limited_and_expire() {
    let watches = Watches::<u32>::default();
    let now = Instant::now();
    (0..MAX_WATCHES).for_each(|id| assert!(watches.poll(reader(id), 0, now).is_ok()));
    assert!(watches.poll(reader(99), 0, now).is_err());

    let later = now + EXPIRY / 2;
    let sequences = [0, 99, 0, 1].map(|id| watches.poll(reader(id), 0, later).unwrap().sequence);
    assert_eq!(sequences, [1, 0, 2, 0]);

    watches.feed(later + EXPIRY, |_| panic!("an expired watch was fed"));
    assert!(!watches.is_active());
}

#[test]
fn each_minute_keeps_its_slowest_requests_for_an_hour() {
    let begun = Instant::now();
    let at = |minute: u64| begun + Duration::from_secs(60 * minute);
    let slowest = Slowest::new(begun);
    for (millis, minute) in (0..100).map(|number| (number * 37 % 100, 0)).chain([(2, 1), (1, 1)]) {
        let mut draft = draft(millis);
        if slowest.wants(&draft, at(minute)) {
            slowest.add(&mut draft, at(minute));
        }
    }

    let kept = |minute| {
        let mut kept = slowest.read(at(minute), |draft| Some(draft.took.as_millis()));
        kept.sort_unstable();
        kept
    };
    assert_eq!(kept(1), Vec::from_iter([1, 2].into_iter().chain(90..100)));
    assert_eq!(kept(MINUTES), [1, 2]);
}

#[test]
fn a_flood_of_denials_is_bounded_and_leaves_the_server_errors() {
    let sink = Sink::new(Weak::new(), 0);
    let statuses = [503, 200, 404].into_iter().chain([401; KEPT]).chain([403; KEPT]);
    for status in statuses {
        let mut draft = draft(1);
        draft.status = status;
        sink.submit(&mut draft, Instant::now());
    }

    let mut probe = draft(1);
    probe.names.operation.set("HEAD");
    probe.status = 401;
    sink.submit(&mut probe, Instant::now());

    let kept = sink.failures.read(|draft| Some(draft.status));
    assert_eq!(kept, [&[403; KEPT][..], &[503]].concat());
}

#[test]
fn a_busy_name_is_found_among_many_others() {
    let one = Traffic::of(&draft(1));
    let mut tally = Tally::default();
    for number in 0..40_000 {
        tally.add(&(number / 2).to_string(), one, Order::Requests);
        if number >= 20_000 && number % 100 == 0 {
            tally.add("busy", one, Order::Requests);
        }
    }

    assert!(tally.forgotten_rank.is_some());
    let counts: Vec<_> = tally.into_counts().collect();
    assert!(counts.len() <= MAX_NAMES);
    assert!(counts.iter().any(|(name, traffic)| name == "busy" && (195..=200).contains(&traffic.requests)));
}

#[test]
fn an_idle_bucket_gives_its_series_to_another() {
    let counters = Counters::new(1);
    let after = |bucket: &str, now| {
        let mut draft = draft(1);
        draft.names.bucket.set(bucket);
        draft.is_authorized = true;
        counters.count(&draft, now);
        let series = counters.series(now).into_iter();
        Vec::from_iter(series.map(|([_, (_, bucket)], traffic)| format!("{bucket} {}", traffic.requests)))
    };

    let now = Instant::now();
    assert_eq!(after("old", now), ["old 1", "other 0"]);
    assert_eq!(after("new", now + IDLE), ["other 1"]);
    assert_eq!(after("new", now + IDLE), ["new 1", "other 1"]);
}

#[test]
fn printable_text_keeps_letters_and_valid_json() {
    let name = "사진\u{1b}[2J\n\u{7f}\u{9b}\u{202e}\u{e0001}";
    assert_eq!(printable(name), r"사진\u001b[2J\u000a\u007f\u009b\u202e\udb40\udc01");
    let json = serde_json::to_string(name).unwrap();
    assert_eq!(serde_json::from_str::<String>(&printable(&json)).unwrap(), name);
}

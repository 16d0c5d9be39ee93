//! Hand-made histories. Event `n` writes `data(n)` and, in a versioned bucket, the version `v(n)`.

use kodiak_storage_api::Timestamp;

use super::Operation::{Delete, Get, GetTag, List, ListVersions, Put, Restore};
use super::Outcome::{Done, Listed, Locked, Unknown, Unmet};
use super::Target::Current;
use super::*;

const OK: Outcome = Done(Name::Null);

#[derive(Clone)]
struct History {
    events: Vec<Event>,
    versioning: Versioning,
    rules: Rules,
}

fn data(number: u32) -> Content {
    Content { data: number, multipart: false }
}

fn v(number: u32) -> Name {
    Name::Id(Id(number))
}

fn version(number: u32) -> Entry {
    Entry { name: v(number), content: Some(data(number)), write: None, latest: false }
}

fn marker(number: u32) -> Entry {
    Entry { content: None, ..version(number) }
}

fn null(number: u32) -> Entry {
    Entry { name: Name::Null, ..version(number) }
}

fn latest(entry: Entry) -> Entry {
    Entry { latest: true, ..entry }
}

fn clock(earliest: u32, latest: u32) -> ClockRange {
    ClockRange::new(Timestamp::from_micros(earliest.into(), 0), Timestamp::from_micros(latest.into(), 0))
}

fn remove(number: u32) -> Operation {
    Operation::DeleteVersion { name: v(number), bypass: false }
}

impl History {
    fn new(versioning: Versioning) -> History {
        History { events: Vec::new(), versioning, rules: Rules::None }
    }

    /// A versioned key with the versions 1 to `count`.
    fn of_versions(count: u32) -> History {
        (0..count).fold(History::new(Versioning::Enabled), |history, _| history.put())
    }

    fn number(&self) -> u32 {
        self.events.len() as u32 + 1
    }

    /// Adds an S3 request that begins after all others have ended.
    fn then(&self, operation: Operation, outcome: Outcome) -> History {
        let (number, versioning) = (self.number(), self.versioning);
        let (begun, ended) = (10 * number, 10 * number + 5);
        let mut next = self.clone();
        next.events.push(Event {
            number,
            api: Api::S3,
            node: 0,
            versioning,
            operation,
            outcome,
            begun,
            ended,
            clock: Some(clock(begun, ended)),
        });
        next
    }

    fn last(mut self, change: impl FnOnce(&mut Event)) -> History {
        change(self.events.last_mut().unwrap());
        self
    }

    fn by_swift(self) -> History {
        self.last(|event| event.api = Api::Swift)
    }

    /// Lets the last request overlap all later ones.
    fn slow(self) -> History {
        self.last(|event| event.ended += 1000)
    }

    fn put_if(&self, condition: Condition) -> History {
        let name = if self.versioning == Versioning::Enabled { v(self.number()) } else { Name::Null };
        self.then(Put(data(self.number()), condition), Done(name))
    }

    fn put(&self) -> History {
        self.put_if(Condition::None)
    }

    /// A put that gets no response.
    fn failed_put(&self) -> History {
        self.put_with_503().last(|event| event.clock = None)
    }

    fn put_with_503(&self) -> History {
        self.put().last(|event| event.outcome = Unknown)
    }

    fn get(&self, entry: Entry) -> History {
        let entry = Entry { write: entry.content.map(|content| content.data), ..entry };
        self.then(Get(Current), Outcome::Object(Seen { entry, metadata: 0, retention: 0, legal_hold: false }))
    }

    fn lists(&self, entries: &[Entry]) -> History {
        self.then(ListVersions, Listed(entries.to_vec()))
    }

    #[track_caller]
    fn is(&self, expected: Verdict) {
        let text: Vec<String> = self.events.iter().map(Event::to_string).collect();
        assert_eq!(check(&self.events, self.rules, 10_000), expected, "\n{}", text.join("\n"));
    }

    #[track_caller]
    fn valid(&self) {
        self.is(Verdict::Valid);
    }

    #[track_caller]
    fn invalid(&self) {
        self.is(Verdict::Violation);
    }
}

#[test]
fn a_read_sees_the_last_acknowledged_write() {
    let plain = History::new(Versioning::Never).put().put();
    plain.get(null(2)).valid();
    plain.get(null(1)).invalid();
    plain.then(Get(Current), Unmet).invalid();
    plain.clone().slow().get(null(1)).get(null(2)).valid();
    plain.slow().get(null(2)).get(null(1)).invalid();
}

#[test]
fn only_one_of_two_conditional_writes_wins() {
    let condition = Condition::Matches(data(1));
    let first = History::of_versions(1).put_if(condition).slow();
    first.then(Put(data(3), condition), Unmet).valid();
    first.put_if(condition).invalid();
    History::of_versions(0).put_if(Condition::Absent).slow().put_if(Condition::Absent).invalid();
    History::of_versions(1).then(Put(data(2), condition), Unmet).invalid();
}

#[test]
fn a_failed_write_takes_effect_late_or_never_but_only_once() {
    let failed = History::new(Versioning::Never).put().failed_put();
    failed.get(null(1)).valid();
    failed.get(null(1)).put().get(null(2)).valid();
    failed.get(null(2)).get(null(1)).invalid();
    failed.get(null(2)).put().get(null(2)).invalid();
    let twice = [latest(Entry { name: v(9), ..version(2) }), version(2), version(1)];
    History::of_versions(1).failed_put().lists(&twice[1..]).valid();
    History::of_versions(1).failed_put().lists(&twice).invalid();
}

#[test]
fn an_acknowledged_delete_supersedes_a_write_that_had_failed() {
    let delete = |history: &History| history.then(Delete(Condition::None), OK);
    let empty = History::new(Versioning::Never);
    let failed = empty.put_with_503();
    delete(&failed).get(null(1)).invalid();
    delete(&failed).then(Get(Current), Unmet).valid();
    delete(&failed.get(null(1))).then(Get(Current), Unmet).valid();
    let not_found = failed.then(Delete(Condition::None), Outcome::NothingToDelete(Name::Null)).by_swift();
    not_found.get(null(1)).invalid();

    // The put may still be running, the delete has failed too, or the delete's proxy has a slow clock.
    delete(&empty.failed_put()).get(null(1)).valid();
    delete(&failed.clone().slow()).get(null(1)).valid();
    failed.then(Delete(Condition::None), Unknown).get(null(1)).valid();
    delete(&failed).last(|event| event.clock = Some(clock(12, 17))).get(null(1)).valid();
}

#[test]
fn an_acknowledged_put_supersedes_a_write_that_had_failed() {
    let failed = History::of_versions(0).put_with_503();
    failed.put().get(version(1)).invalid();
    failed.put().lists(&[latest(version(2)), version(1)]).valid();
    failed.then(Get(Current), Unmet).get(version(1)).valid();
    History::of_versions(1).then(Delete(Condition::None), Unknown).put().then(Get(Current), Unmet).invalid();
}

#[test]
fn a_failed_write_can_hide_below_a_later_version() {
    let buried = History::of_versions(1).failed_put().put().get(version(3)).then(remove(3), OK);
    buried.then(Put(data(6), Condition::Matches(data(1))), Unmet).valid();
}

#[test]
fn a_refused_write_is_never_seen() {
    for refusal in [Unmet, Outcome::Conflict] {
        let refused = History::of_versions(1).then(Put(data(2), Condition::Absent), refusal).slow();
        refused.lists(&[latest(version(1))]).valid();
        refused.lists(&[version(2), latest(version(1))]).invalid();
        refused.get(version(2)).invalid();
    }
}

#[test]
fn s3_promotes_the_newest_remaining_version_and_swift_does_not() {
    let deleted = History::of_versions(3).then(remove(3), OK);
    deleted.get(version(2)).valid();
    deleted.get(version(1)).invalid();
    deleted.then(Get(Current), Unmet).invalid();
    deleted.clone().by_swift().then(Get(Current), Unmet).lists(&[version(2), version(1)]).valid();
    deleted.by_swift().get(version(2)).invalid();
    // The delete of an older version must not hide a concurrent write.
    History::of_versions(2).then(remove(2), OK).slow().put().get(version(1)).invalid();
}

#[test]
fn a_delete_marker_hides_the_key_until_it_is_removed() {
    let hidden = History::of_versions(1).then(Delete(Condition::None), Done(v(2)));
    hidden.then(Get(Current), Unmet).lists(&[latest(marker(2)), version(1)]).valid();
    hidden.get(version(1)).invalid();
    hidden.then(remove(2), OK).get(version(1)).valid();
    let failed = History::of_versions(1).then(Delete(Condition::None), Unknown);
    failed.lists(&[latest(marker(7)), version(1)]).then(remove(7), OK).get(version(1)).valid();
    failed.lists(&[latest(marker(8)), marker(7), version(1)]).invalid();
}

#[test]
fn a_restored_version_keeps_its_place() {
    let restored = History::of_versions(2).then(Restore(Id(1)), OK).by_swift();
    restored.get(version(1)).lists(&[version(2), latest(version(1))]).valid();
    restored.lists(&[latest(version(1)), version(2)]).invalid();
    restored.lists(&[latest(version(2)), version(1)]).invalid();
}

#[test]
fn a_version_listing_reflects_acknowledged_writes_in_commit_order() {
    let two = History::of_versions(2);
    two.lists(&[latest(version(2)), version(1)]).valid();
    two.lists(&[latest(version(2))]).invalid();
    two.lists(&[version(2), version(1)]).invalid();
    two.lists(&[version(1), latest(version(2))]).invalid();
    two.lists(&[latest(version(2)), latest(version(1))]).invalid();
    two.lists(&[latest(version(2)), version(1), version(1)]).invalid();
    two.then(remove(1), OK).lists(&[latest(version(2)), version(1)]).invalid();
    let concurrent = History::of_versions(1).slow().put();
    concurrent.lists(&[latest(version(1)), version(2)]).get(version(1)).valid();
    concurrent.lists(&[latest(version(1)), version(2)]).get(version(2)).invalid();
}

#[test]
fn a_listing_may_lag_behind_a_write_that_is_not_acknowledged() {
    let read = History::of_versions(1).failed_put().get(version(2));
    read.lists(&[latest(version(1))]).valid();
    read.then(List, Listed(vec![null(1)])).valid();
    read.put().then(List, Listed(vec![null(1)])).invalid();
    read.then(List, Listed(Vec::new())).invalid();
    let removed = History::of_versions(2).then(remove(1), Unknown).then(Get(Target::Version(v(1))), Unmet);
    removed.lists(&[latest(version(2)), version(1)]).valid();
}

#[test]
fn s3_keeps_one_null_version_in_a_suspended_bucket() {
    let old = History::new(Versioning::Never).put();
    let versioned = History { versioning: Versioning::Enabled, ..old }.put();
    versioned.lists(&[latest(version(2)), null(1)]).valid();
    let with_id = versioned.lists(&[latest(version(2)), version(1)]);
    with_id.invalid();
    with_id.by_swift().valid();
    let suspended = History { versioning: Versioning::Suspended, ..versioned }.put();
    suspended.lists(&[latest(null(3)), version(2)]).valid();
    suspended.lists(&[latest(null(3)), version(2), null(1)]).invalid();
    let by_swift = suspended.by_swift();
    by_swift.lists(&[latest(null(3)), version(2), version(1)]).valid();
    by_swift.lists(&[latest(null(3)), version(2), null(1)]).invalid();
}

#[test]
fn a_lock_protects_its_version() {
    let retain = |until, bypass| Operation::Edit(Current, Edit::Retention { until, bypass });
    let retained = History::of_versions(1).then(retain(5, false), Done(v(1)));
    retained.then(remove(1), Locked).then(retain(4, false), Locked).valid();
    retained.then(remove(1), OK).invalid();
    retained.then(retain(4, false), Done(v(1))).invalid();
    retained.then(retain(0, true), Done(v(1))).then(remove(1), OK).valid();
    let held = History::of_versions(1).then(Operation::Edit(Current, Edit::LegalHold(true)), Done(v(1)));
    held.slow().then(remove(1), OK).then(Get(Current), Unmet).invalid();
}

#[test]
fn a_tag_stays_with_its_version() {
    let tagged = History::of_versions(1).then(Operation::Edit(Current, Edit::Tag(7)), Done(v(1))).put();
    tagged.then(GetTag(Target::Version(v(1))), Outcome::Tag(v(1), 7)).valid();
    tagged.then(GetTag(Current), Outcome::Tag(v(3), 7)).invalid();
    tagged.then(Operation::Edit(Current, Edit::Tag(8)), Done(v(1))).invalid();
    tagged.then(GetTag(Current), Outcome::Tag(v(9), 0)).invalid();
    tagged.failed_put().then(GetTag(Current), Outcome::Tag(v(9), 0)).valid();
}

#[test]
fn lifecycle_removes_only_what_its_rule_allows() {
    let three = History { rules: Rules::Noncurrent, ..History::of_versions(3) };
    three.lists(&[latest(version(3))]).valid();
    three.then(remove(3), OK).get(version(1)).valid();
    three.lists(&[version(2), version(1)]).invalid();
    three.then(Get(Target::Version(v(2))), Unmet).then(remove(3), OK).get(version(2)).invalid();
    let held = three.then(Operation::Edit(Target::Version(v(1)), Edit::LegalHold(true)), Done(v(1)));
    held.lists(&[latest(version(3))]).invalid();
    three.then(Delete(Condition::None), Done(v(4))).lists(&[]).valid();
    three.then(Delete(Condition::None), Done(v(4))).lists(&[version(3)]).get(version(3)).invalid();

    let one = History { rules: Rules::OddTags, ..History::of_versions(1) };
    let tagged = |tag| one.then(Operation::Edit(Current, Edit::Tag(tag)), Done(v(1)));
    tagged(3).lists(&[latest(marker(9)), version(1)]).valid();
    tagged(4).then(Get(Current), Unmet).invalid();
    tagged(3).put().then(Get(Current), Unmet).invalid();
}

#[test]
fn shrinking_keeps_only_the_contradiction() {
    let condition = Condition::Matches(data(3));
    let noise =
        History::of_versions(3).get(version(3)).put_if(condition).then(Get(Target::Version(v(9))), Unmet);
    let history = noise.put_if(condition).put().get(version(8));
    let numbers: Vec<u32> = shrink(&history.events, Rules::None).iter().map(|event| event.number).collect();
    assert_eq!(numbers, [5, 7]);
}

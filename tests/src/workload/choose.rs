//! Chooses a client's next operation from what the key's clients have seen so far.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::Bucket;
use crate::history::Operation::{
    CopySource, Delete, DeleteVersion, Get, GetTag, List, ListVersions, Put, Restore,
};
use crate::history::{Api, Condition, Content, Edit, Event, Name, Operation, Outcome, Rules, Target};

/// Requests select among so many of the versions that were seen last, so that they often meet.
const RECENT: usize = 3;

/// Returns the operation of event `number`.
pub(super) fn choose(
    bucket: &Bucket,
    history: &[Event],
    number: u32,
    random: &mut StdRng,
) -> (Api, Operation) {
    use Api::{S3, Swift};
    let any = if random.random_ratio(1, 3) { Swift } else { S3 };
    let data = Content { data: number, multipart: false };
    let parts = Content { multipart: true, ..data };
    let seen = recent(history, S3).first().and_then(|(_, content)| *content).unwrap_or(data);
    let unchanged = Condition::Matches(seen);
    let (name, content) = pick(history, any, random);
    let source = match content {
        Some(content) if random.random() => CopySource(Target::Version(name), content),
        _ => CopySource(Target::Current, seen),
    };
    let in_s3 = pick(history, S3, random).0;
    let target =
        if bucket.is_versioned() && random.random() { Target::Version(in_s3) } else { Target::Current };
    let bypass = bucket.locked && random.random();
    let until = if random.random() { 0 } else { random.random_range(1..3600) };
    let [versioned, locked, tagged] =
        [bucket.is_versioned(), bucket.locked, bucket.rules == Rules::OddTags].map(u32::from);
    // Swift's `version-id=null` means what the key holds, which the model does not know.
    let named = u32::from(any == S3 || name != Name::Null);
    let mut choices = vec![
        (8, any, Put(data, Condition::None)),
        (3, any, Put(data, Condition::Absent)),
        (8, any, Put(data, unchanged)),
        // Even a small part has blocks, which can move.
        (2 + 12 * u32::from(bucket.moving), S3, Put(parts, Condition::None)),
        (2, S3, Put(parts, if random.random() { unchanged } else { Condition::Absent })),
        (4 * named, any, source),
        (3, any, Delete(Condition::None)),
        (3, any, Delete(unchanged)),
        ((1 + 9 * versioned) * named, any, DeleteVersion { name, bypass: bypass && any == S3 }),
        (4 + 12 * tagged, S3, Operation::Edit(target, Edit::Tag(number))),
        (3, Swift, Operation::Edit(Target::Current, Edit::Metadata(number))),
        (6 * locked, S3, Operation::Edit(target, Edit::Retention { until, bypass })),
        (5 * locked, S3, Operation::Edit(target, Edit::LegalHold(random.random_ratio(1, 3)))),
        (14, any, Get(Target::Current)),
        (5 * versioned * named, any, Get(Target::Version(name))),
        (4, S3, GetTag(target)),
        (4, any, List),
        (1 + 7 * versioned, any, ListVersions),
    ];
    if let (Name::Id(id), _) = pick(history, Swift, random) {
        choices.push((4, Swift, Restore(id)));
    }
    choices.choose_weighted(random, |choice| choice.0).map_or((S3, List), |choice| (choice.1, choice.2))
}

fn pick(history: &[Event], api: Api, random: &mut StdRng) -> (Name, Option<Content>) {
    let recent = recent(history, api);
    let among = if random.random_ratio(1, 4) { recent.len() } else { recent.len().min(RECENT) };
    recent[..among].choose(random).copied().unwrap_or((Name::Null, None))
}

/// The versions that responses have shown, most recent first, by the names that this API knows.
fn recent(history: &[Event], api: Api) -> Vec<(Name, Option<Content>)> {
    let mut found: Vec<(Name, Option<Content>)> = Vec::new();
    for event in history.iter().rev().filter(|event| event.operation != List) {
        let written = match (event.operation, &event.outcome) {
            (Put(content, _), Outcome::Done(name)) => Some((*name, Some(content))),
            (Delete(_), Outcome::Done(name) | Outcome::NothingToDelete(name)) => Some((*name, None)),
            _ => None,
        };
        // An ID from Swift may be that of a null version. The model can tell which only for objects.
        let shown = event
            .entries()
            .iter()
            .filter(|entry| event.api == Api::S3 || api == Api::Swift && entry.write.is_some());
        for version in written.into_iter().chain(shown.map(|entry| (entry.name, entry.content))) {
            if found.iter().all(|(name, _)| *name != version.0) {
                found.push(version);
            }
        }
    }
    found
}

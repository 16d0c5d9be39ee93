//! Reduces an invalid history to the events that a reader needs.

use super::{Event, Outcome, Rules, Verdict, check};

/// States for each of the many checks.
const BUDGET: usize = 10_000;

/// Returns the first response that cannot be explained, last, after the events that lead to it. Writes that ended
/// before the contradiction began are left out, and so are reads and refusals that are no part of it.
pub(crate) fn shrink(events: &[Event], rules: Rules) -> Vec<Event> {
    let is_valid = |events: &[Event]| check(events, rules, BUDGET) == Verdict::Valid;
    let mut ends: Vec<u32> = events.iter().map(|event| event.ended).collect();
    ends.sort_unstable();
    let first_invalid = ends.partition_point(|end| is_valid(&until(events, *end)));
    let Some(&end) = ends.get(first_invalid) else { return events.to_vec() };
    let mut kept = until(events, end);
    kept.sort_by_key(|event| (event.ended == end, event.begun));
    for index in (0..kept.len() - 1).rev() {
        let mut without = kept.clone();
        if !without.remove(index).may_have_effect() && !is_valid(&without) {
            kept = without;
        }
    }
    // A write is part of the contradiction if the history is valid once that write is optional.
    let is_needed = |index: &usize| {
        let mut optional = kept.clone();
        optional[*index].outcome = Outcome::Unknown;
        optional[*index].clock = None;
        !kept[*index].may_have_effect() || is_valid(&optional)
    };
    let needed = (0..kept.len() - 1).filter(is_needed).chain([kept.len() - 1]);
    let since = needed.map(|index| kept[index].begun).min().unwrap_or(0);
    // Requests that were in progress are shown with the responses that they got later.
    let original = |kept: &Event| {
        events.iter().find(|event| (event.number, event.operation) == (kept.number, kept.operation))
    };
    kept.iter()
        .filter_map(original)
        .filter(|event| event.is_unknown() || event.ended > since)
        .cloned()
        .collect()
}

/// The history as it was known at a time.
fn until(events: &[Event], time: u32) -> Vec<Event> {
    let known = |event: &Event| match event.ended <= time {
        true => Some(event.clone()),
        false if event.operation.is_read() => None,
        false => Some(Event { outcome: Outcome::Unknown, clock: None, ..event.clone() }),
    };
    events.iter().filter(|event| event.begun < time).filter_map(known).collect()
}

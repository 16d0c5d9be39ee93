//! Searches for an order of the events that respects real time and explains every response.
//!
//! This is Wing and Gong's algorithm with Lowe's memory of visited states. A write with an unknown outcome may take
//! effect at any time after it began and before it is [superseded](Event::supersedes), or never. Trying every place for
//! each would take too long, so the search prefers the orders that assume least. It tries the others before it reports a
//! violation.

use std::collections::{BTreeMap, HashSet};

use super::listing::{Claims, Listing};
use super::model::{Ids, Key};
use super::{Edit, Event, Operation, Outcome, Rules};

/// The cost of an unknown write or an expiry without which the next event could not have its response.
const NEEDED: u32 = 1;
/// The cost of an unknown write for which there is no evidence yet.
const GUESSED: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Valid,
    Violation,
    /// None of the most likely orders explains the history, and the others were not tried.
    Undecided,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    /// A bit for each event that has its place in the order.
    done: u128,
    key: Key,
    /// By listing. Zero once the listing is done.
    claims: Vec<Claims>,
}

struct Search<'a> {
    events: &'a [Event],
    rules: Rules,
    ids: Ids,
    /// Each with the index of its event.
    listings: Vec<(usize, Listing<'a>)>,
    /// By event: a bit for each event that supersedes it.
    superseded_by: Vec<u128>,
}

/// Checks the history of one key, which starts empty. Visits at most `budget` states.
pub(crate) fn check(events: &[Event], rules: Rules, budget: usize) -> Verdict {
    assert!(events.len() <= 128, "a history has at most 128 events");
    let listings =
        events.iter().enumerate().filter_map(|(index, event)| Some((index, Listing::of(event, events)?)));
    let superseded_by = events.iter().map(|failed| superseding(events, failed)).collect();
    let search = Search { events, rules, ids: Ids::of(events), listings: listings.collect(), superseded_by };
    let claims = search.listings.iter().map(|(_, listing)| listing.initial()).collect();
    // A stack for each cost: depth first among the cheapest states.
    let mut open = BTreeMap::from([(0, vec![State { done: 0, key: Key::default(), claims }])]);
    let mut visited = HashSet::new();
    while let Some(mut cheapest) = open.first_entry() {
        let cost = *cheapest.key();
        let Some(state) = cheapest.get_mut().pop() else {
            cheapest.remove();
            continue;
        };
        if !visited.insert(state.clone()) {
            continue;
        }
        let Some(ready) = search.ready(&state) else { return Verdict::Valid };
        if visited.len() > budget {
            return Verdict::Undecided;
        }
        for (more, next) in search.successors(&state, &ready).into_iter().rev() {
            open.entry(cost + more).or_default().push(next);
        }
    }
    Verdict::Violation
}

fn superseding(events: &[Event], failed: &Event) -> u128 {
    events.iter().enumerate().map(|(index, event)| u128::from(event.supersedes(failed)) << index).sum()
}

impl Search<'_> {
    /// The events that can come next, or `None` if every response is explained.
    fn ready(&self, state: &State) -> Option<Vec<usize>> {
        let waiting = || self.events.iter().enumerate().filter(|(index, _)| state.done >> index & 1 == 0);
        let first_end =
            waiting().filter(|(_, event)| !event.is_unknown()).map(|(_, event)| event.ended).min()?;
        let begun = waiting().filter(|(_, event)| event.begun < first_end).map(|(index, _)| index);
        Some(begun.filter(|index| state.done & self.superseded_by[*index] == 0).collect())
    }

    /// The next states with their costs, the most likely first.
    fn successors(&self, state: &State, ready: &[usize]) -> Vec<(u32, State)> {
        let (unknown, known): (Vec<usize>, Vec<usize>) =
            ready.iter().partition(|index| self.events[**index].is_unknown());
        let (mut found, mut blocked) = (Vec::new(), Vec::new());
        for index in known {
            let next = self.step(state, index);
            if next.is_empty() {
                blocked.push(index);
            } else if !self.events[index].may_have_effect() {
                // An event that changes nothing loses nothing by coming as early as it can.
                return next.into_iter().map(|next| (0, next)).collect();
            }
            let cost = if next.is_empty() { 0 } else { NEEDED };
            found.extend(next.into_iter().map(|next| (0, next)));
            found.extend(self.step_after_expiry(state, index).into_iter().map(|next| (cost, next)));
        }
        let cost = |next: &State| {
            let is_needed = blocked.iter().any(|index| !self.step(next, *index).is_empty());
            if self.has_new_id(state, next) {
                0
            } else if is_needed {
                NEEDED
            } else {
                GUESSED
            }
        };
        for index in unknown {
            let is_evident = self.is_evident(&self.events[index]);
            let steps = self.step(state, index).into_iter().chain(self.step_after_expiry(state, index));
            let effective = steps.filter(|next| next.key != state.key);
            found.extend(effective.map(|next| (if is_evident { 0 } else { cost(&next) }, next)));
        }
        if self.rules == Rules::OddTags {
            let versioning = self.events[ready[0]].versioning;
            let expired = state.key.expire_current(versioning, &self.ids).into_iter();
            let expired = expired.filter_map(|key| self.change(state, key, None));
            found.extend(expired.map(|next| (cost(&next).saturating_sub(NEEDED), next)));
        }
        found
    }

    /// Whether the step created a version that a listing shows.
    fn has_new_id(&self, state: &State, next: &State) -> bool {
        let is_new = |write| state.key.versions.iter().all(|old| old.write != write);
        next.key.versions.last().is_some_and(|newest| newest.id.is_some() && is_new(newest.write))
    }

    /// Whether some response shows what this write with an unknown outcome has written.
    fn is_evident(&self, write: &Event) -> bool {
        self.events.iter().any(|other| match (write.operation, &other.outcome) {
            (Operation::Put(content, _), _) => other.entries().iter().any(|entry| {
                entry.write.map_or(entry.content == Some(content), |number| number == write.number)
            }),
            (Operation::Edit(_, Edit::Tag(tag)), Outcome::Tag(_, seen)) => tag == *seen,
            (Operation::Edit(_, Edit::Metadata(metadata)), Outcome::Object(seen)) => {
                metadata == seen.metadata
            }
            _ => false,
        })
    }

    fn step(&self, state: &State, index: usize) -> Vec<State> {
        let event = &self.events[index];
        let listing = self.listings.iter().position(|(of, _)| *of == index);
        if listing.is_some_and(|at| !self.listings[at].1.accepts(state.claims[at], &state.key, &self.ids)) {
            return Vec::new();
        }
        let finish = |key| {
            let mut next = self.change(state, key, Some(event))?;
            next.done |= 1 << index;
            if let Some(at) = listing {
                next.claims[at] = 0;
            }
            Some(next)
        };
        state.key.apply(event, &self.ids).into_iter().filter_map(finish).collect()
    }

    /// The steps that become possible if noncurrent versions expire just before the event.
    fn step_after_expiry(&self, state: &State, index: usize) -> Vec<State> {
        if self.rules != Rules::Noncurrent {
            return Vec::new();
        }
        let (key, ids) = (&state.key, &self.ids);
        let expired = match self.listings.iter().find(|(of, _)| *of == index) {
            Some((_, listing)) => Vec::from_iter(key.expire_versions(|version| listing.omits(version, ids))),
            None => key.expire_before(&self.events[index], ids),
        };
        let expired = expired.into_iter().filter_map(|key| self.change(state, key, None));
        expired.flat_map(|state| self.step(&state, index)).collect()
    }

    fn change(&self, state: &State, key: Key, by: Option<&Event>) -> Option<State> {
        let mut claims = state.claims.clone();
        if key != state.key {
            for ((index, listing), claims) in self.listings.iter().zip(&mut claims) {
                if state.done >> index & 1 == 0 {
                    *claims = listing.follow(*claims, (&state.key, &key), by, &self.ids)?;
                }
            }
        }
        Some(State { done: state.done, key, claims })
    }
}

//! Chooses the node that sends.
//!
//! It needs no majority, because the last node that runs has the most urgent news. A sender stays for as long as it
//! responds, so a node that keeps restarting cannot interrupt it. If two senders meet, the lower name stays.
//! A sender whose deliveries fail hands over, and gets its next turn after all other nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A node's part in the election.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Standing {
    /// It has a destination, and is neither starting nor stopping.
    pub can_send: bool,
    /// The node itself, or a sender that it has just heard from directly. Hearsay is not passed on, so it dies out.
    pub sender: Option<String>,
    /// The lowest takes a vacant place. It rises above all others when the node hands over.
    pub turn: u64,
}

impl Standing {
    pub fn names(&self, node: &str) -> bool {
        self.sender.as_deref() == Some(node)
    }

    /// Gives up the sender's place if another node can take it. Returns whether it has.
    pub fn hand_over(&mut self, others: &BTreeMap<String, Standing>) -> bool {
        let Some(last) = others.values().filter(|it| it.can_send).map(|it| it.turn).max() else {
            return false;
        };
        self.turn = last.max(self.turn).saturating_add(1);
        self.sender = None;
        true
    }
}

/// The next [`Standing::sender`] of `node`. `others` are the nodes that have responded.
pub(super) fn elect(node: &str, own: &Standing, others: &BTreeMap<String, Standing>) -> Option<String> {
    // A sender that only a third node reaches counts too, or one broken link would make two senders.
    let named = others.values().filter_map(|it| it.sender.as_deref()).filter(|name| *name != node);
    let sitting = named.chain(own.names(node).then_some(node)).min();

    let able = others.iter().filter(|(_, it)| it.can_send).map(|(name, it)| (it.turn, name.as_str()));
    let winner = sitting.or_else(|| able.chain([(own.turn, node)]).min().map(|(_, name)| name))?;
    let is_confirmed = winner == node || others.get(winner).is_some_and(|it| it.names(winner));
    is_confirmed.then(|| winner.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standing(sender: Option<&str>) -> Standing {
        Standing { can_send: true, sender: sender.map(str::to_owned), turn: 0 }
    }

    fn choice(node: &str, own: Option<&str>, others: &[(&str, Option<&str>)]) -> Option<String> {
        let others = others.iter().map(|(name, sender)| ((*name).to_owned(), standing(*sender))).collect();
        elect(node, &standing(own), &others)
    }

    #[test]
    fn the_lowest_name_takes_a_vacant_place_even_alone() {
        assert_eq!(choice("n2", Some("n1"), &[("n3", None)]).as_deref(), Some("n2"));
        assert_eq!(choice("n3", Some("n1"), &[("n2", None)]), None);
        assert_eq!(choice("n3", Some("n1"), &[]).as_deref(), Some("n3"));

        let unable = [("n1".to_owned(), Standing::default())].into();
        assert_eq!(elect("n2", &standing(None), &unable).as_deref(), Some("n2"));
    }

    #[test]
    fn a_sender_yields_only_to_another_sender() {
        assert_eq!(choice("n1", None, &[("n2", Some("n2"))]).as_deref(), Some("n2"));
        assert_eq!(choice("n2", Some("n2"), &[("n1", None)]).as_deref(), Some("n2"));
        assert_eq!(choice("n2", Some("n2"), &[("n1", Some("n1"))]).as_deref(), Some("n1"));
        assert_eq!(choice("n1", Some("n1"), &[("n2", Some("n2"))]).as_deref(), Some("n1"));
    }

    #[test]
    fn senders_that_hand_over_take_turns() {
        let mut all: BTreeMap<_, _> = ["n1", "n2", "n3"].map(|name| (name.to_owned(), standing(None))).into();
        for expected in ["n1", "n2", "n3", "n1"] {
            let mut own = all.remove(expected).unwrap();
            own.sender = elect(expected, &own, &all);
            assert!(own.names(expected));
            assert!(!own.hand_over(&BTreeMap::new()) && own.hand_over(&all));
            assert_eq!(elect(expected, &own, &all), None);
            all.insert(expected.to_owned(), own);
        }
    }

    #[test]
    fn one_broken_link_makes_no_second_sender() {
        assert_eq!(choice("n2", Some("n1"), &[("n3", Some("n1"))]), None);
        assert_eq!(choice("n2", Some("n2"), &[("n3", Some("n1"))]), None);
    }
}

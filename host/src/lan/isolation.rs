//! Keeps a node that returns from a network partition from responding to ARP for addresses that have moved meanwhile.
//!
//! A node that reaches neither the database nor the LAN mutes its ARP. When it hears the LAN again, it first sends ARP probes
//! (RFC 5227) for its addresses. A node that has taken one over announces it in response, which silences this one for that address.
//! An outage of the database alone mutes nothing, because the gateway or another node still responds.

use super::claims::SECOND;

/// Longer than the pause between two announcements of the routers' address.
const SILENCE: u64 = 7 * SECOND;
/// How long other nodes have to respond to the probes. A link can receive for a second or two before it can send.
const PROBING: u64 = 5 * SECOND;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Connected,
    CutOff,
    Probing {
        until: u64,
    },
}

/// The work of one tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Precautions {
    pub is_muted: bool,
    /// Whether to send a probe that shows if the LAN is there.
    pub probes_lan: bool,
    /// Whether to ask if another node has this node's addresses.
    pub probes_addresses: bool,
}

/// Counts time in the ticks of `claims`.
#[derive(Debug, Default)]
pub(super) struct Isolation {
    now: u64,
    /// When the database or the LAN was last reached.
    heard: u64,
    /// Probes continue until this tick, because the database may return before the last of them was sent.
    doubt_ends: u64,
    phase: Phase,
}

impl Isolation {
    /// Notes a packet that has crossed the LAN.
    pub fn hear_lan(&mut self) {
        self.heard = self.now;
    }

    pub fn tick(&mut self, is_in_contact: bool) -> Precautions {
        self.now += 1;
        match is_in_contact {
            true => self.heard = self.now,
            false => self.doubt_ends = self.now + PROBING,
        }

        self.phase = match self.phase {
            _ if self.now - self.heard > SILENCE => Phase::CutOff,
            Phase::CutOff => Phase::Probing { until: self.now + PROBING },
            Phase::Probing { until } if self.now >= until => Phase::Connected,
            unchanged => unchanged,
        };

        let is_due = self.now < self.doubt_ends && self.now.is_multiple_of(SECOND);
        let probes_addresses = match self.phase {
            Phase::Connected => is_due,
            Phase::CutOff => false,
            Phase::Probing { .. } => self.now.is_multiple_of(2),
        };
        Precautions { is_muted: self.phase != Phase::Connected, probes_lan: is_due, probes_addresses }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs on a LAN whose gateway responds to each probe, or on none.
    fn run(isolation: &mut Isolation, ticks: u64, is_in_contact: bool, has_lan: bool) -> Vec<Precautions> {
        let tick = |_| {
            let precautions = isolation.tick(is_in_contact);
            if precautions.probes_lan && has_lan {
                isolation.hear_lan();
            }
            precautions
        };
        (0..ticks).map(tick).collect()
    }

    #[test]
    fn a_node_with_a_database_sends_no_probes() {
        let ticks = run(&mut Isolation::default(), 60 * SECOND, true, false);
        assert!(ticks.iter().all(|it| *it == Precautions::default()));
    }

    #[test]
    fn an_outage_of_the_database_mutes_nothing() {
        let ticks = run(&mut Isolation::default(), 60 * SECOND, false, true);
        assert!(ticks.iter().all(|it| !it.is_muted));
        assert_eq!(ticks.iter().filter(|it| it.probes_addresses).count(), 60);
    }

    #[test]
    fn a_node_that_was_cut_off_probes_its_addresses_before_it_responds_again() {
        for (is_in_contact, has_lan) in [(false, true), (true, false)] {
            let mut isolation = Isolation::default();
            run(&mut isolation, SILENCE, false, false);
            assert!(run(&mut isolation, 60 * SECOND, false, false).iter().all(|it| it.is_muted));

            let back = run(&mut isolation, 7 * SECOND, is_in_contact, has_lan);
            let muted = back.iter().take_while(|it| it.is_muted);
            assert!((12..=13).contains(&muted.filter(|it| it.probes_addresses).count()));
            assert!(!back.last().unwrap().is_muted);
        }
    }
}

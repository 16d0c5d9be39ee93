//! Decides which of the LAN's addresses a node serves, and when it announces them.
//!
//! OVN responds to ARP for an address only on the chassis that handles its packets. So the node probes its own OVN, which
//! works without any database. Time is counted in ticks, so that a starved process does not give its addresses up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

pub(super) const TICK: Duration = Duration::from_millis(200);
pub(super) const SECOND: u64 = 5;
/// The interval between the probes for an address that is served, or was served recently.
const PROBE_INTERVAL: u64 = 2 * SECOND;
/// An address is given up after this many probes in a row without a response.
const MAX_MISSES: u64 = 3 * SECOND;
/// The same for an address that another node has used.
const MAX_CONTESTED_MISSES: u64 = 2;
/// OVN has this long to learn of a move, before the node takes an address back from another.
const CONTEST_DELAY: u64 = 2 * SECOND;
/// The same for the routers' address on a standby, which is more likely to be wrong than the node that runs OVN.
const STANDBY_CONTEST_DELAY: u64 = 10 * SECOND;
/// OVN's flows are in doubt if they still respond this long after another node has used an address.
const DOUBT_AFTER_CONTEST: u64 = 3;
/// The same if an expected address has not appeared after this long.
const DOUBT_AFTER_ARRIVAL: u64 = 3 * SECOND;
/// A former address is probed for this long, in case the switch was only slow.
const MEMORY: u64 = 120 * SECOND;
/// For this long, a node announces a new address even if its view of the cloud may be outdated.
const NEW_CLAIM: u64 = 60 * SECOND;
/// A standby that reaches the database again needs up to this long to learn which of its addresses have moved.
const CATCH_UP: u64 = 30 * SECOND;
/// The pauses after the first announcements of an address.
const FIRST_PAUSES: [u64; 2] = [SECOND, 2 * SECOND];
/// A node of release 0.4.0 needs an announcement of the routers' address every 20 seconds to stay silent.
const ROUTER_PAUSE: u64 = 5 * SECOND;
const FLOATING_PAUSE: u64 = 20 * SECOND;
/// Addresses to probe in each tick at first, and while one is expected. Otherwise the search probes one a second.
const FAST_BATCH: usize = 128;
/// A switch that has just restarted may lack its flows for this long, and announces nothing when they are back.
const WARM_UP: u64 = 60 * SECOND;
/// A new process that has not reached the database after this long may have started during a partition.
const FIRST_CONTACT: u64 = 12 * SECOND;
/// The first tick. An adopted address dates from tick 0, so it is not new.
const START: u64 = NEW_CLAIM;

/// What a node knows about its place in the cloud.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Standing {
    /// It runs the built-in OVN.
    pub has_lease: bool,
    /// It has recently read who does.
    pub is_in_contact: bool,
    /// A guest has just arrived.
    pub expects_address: bool,
    /// It is cut off from the LAN, or has just returned and does not know yet which addresses have moved.
    pub is_muted: bool,
}

/// The work of one tick.
#[derive(Debug, Default)]
pub(super) struct Actions {
    pub probe: BTreeSet<Ipv4Addr>,
    /// Addresses for which the kernel must stop yielding to another node.
    pub take: Vec<Ipv4Addr>,
    pub announce: Vec<Ipv4Addr>,
    /// Whether ovn-controller should compute its flows afresh. When a port moves, that of OVN 23.03 can keep the old ones.
    pub recompute: bool,
}

#[derive(Debug, Default)]
struct Claim {
    since: u64,
    /// The last probe, or response.
    checked: u64,
    misses: u64,
    /// When another node first used the address.
    contested: Option<u64>,
    announcements: usize,
    next_announcement: u64,
}

/// The last time without contact to the database, in which the cloud may have restarted this node's servers elsewhere.
#[derive(Clone, Copy, Debug, Default)]
struct Outage {
    began: u64,
    /// The latest tick without contact.
    ended: u64,
}

#[derive(Debug)]
pub(super) struct Claims {
    /// The routers' address, which the floating IPs follow.
    first: Ipv4Addr,
    last: Ipv4Addr,
    now: u64,
    served: BTreeMap<Ipv4Addr, Claim>,
    /// With the time at which each was given up.
    former: BTreeMap<Ipv4Addr, u64>,
    /// How many addresses the passes over the range have probed.
    swept: u64,
    /// For how long an address has been expected.
    waited: u64,
    /// When the last address appeared.
    gained: u64,
    had_contact: bool,
    outage: Option<Outage>,
}

impl Claims {
    /// `adopted` has the addresses that an earlier process served. They are announced only once OVN confirms them.
    pub fn new(first: Ipv4Addr, last: Ipv4Addr, adopted: impl IntoIterator<Item = Ipv4Addr>) -> Claims {
        let adopted = adopted.into_iter().filter(|address| (first..=last).contains(address));
        let served = adopted.map(|address| (address, Claim { misses: 1, ..Claim::default() })).collect();
        Claims {
            first,
            last,
            now: START,
            served,
            former: BTreeMap::new(),
            swept: 0,
            waited: 0,
            gained: 0,
            had_contact: false,
            outage: None,
        }
    }

    pub fn served(&self) -> BTreeSet<Ipv4Addr> {
        self.served.keys().copied().collect()
    }

    /// Notes that the local OVN handles an address.
    pub fn confirm(&mut self, address: Ipv4Addr) {
        if (self.first..=self.last).contains(&address) {
            let since = if self.lapsed_in_outage(address) { 0 } else { self.now };
            if !self.served.contains_key(&address) {
                self.gained = self.now;
            }
            let claim = self.served.entry(address).or_insert_with(|| Claim { since, ..Claim::default() });
            (claim.checked, claim.misses) = (self.now, 0);
            self.former.remove(&address);
        }
    }

    /// Whether OVN stopped responding for a floating IP during an outage. If it resumes, its server may still have moved.
    fn lapsed_in_outage(&self, address: Ipv4Addr) -> bool {
        let (Some(lost), Some(outage)) = (self.former.get(&address), self.outage) else { return false };
        address != self.first && (!self.had_contact || (outage.began..=outage.ended).contains(lost))
    }

    /// Notes that another node has used an address on the LAN.
    pub fn contest(&mut self, address: Ipv4Addr) {
        if let Some(claim) = self.served.get_mut(&address) {
            claim.contested.get_or_insert(self.now);
        }
    }

    /// Notes that another node has asked whether an address is in use.
    pub fn defend(&mut self, address: Ipv4Addr) {
        if let Some(claim) = self.served.get_mut(&address) {
            claim.next_announcement = self.now;
        }
    }

    pub fn tick(&mut self, standing: Standing) -> Actions {
        self.now += 1;
        self.follow_contact(standing.is_in_contact);
        self.give_up_silent();

        let mut actions = Actions { probe: self.search(standing.expects_address), ..Actions::default() };
        self.waited = if standing.expects_address { self.waited + 1 } else { 0 };
        actions.recompute = self.waited == DOUBT_AFTER_ARRIVAL && self.now - self.gained > self.waited;

        for (&address, claim) in &mut self.served {
            actions.recompute |= claim.contested.is_some_and(|since| self.now - since == DOUBT_AFTER_CONTEST);
            let is_router = address == self.first;
            let delay = if is_router && !standing.has_lease { STANDBY_CONTEST_DELAY } else { CONTEST_DELAY };
            let outage = self.outage.filter(|outage| claim.since < outage.began);
            let has_caught_up = standing.has_lease || outage.is_none_or(|it| self.now - it.ended > CATCH_UP);
            // The routers' address fails over when the database's machine dies, which is before the outage is noticed.
            let is_new = self.now - claim.since < NEW_CLAIM && (is_router || outage.is_none());
            let is_current = standing.is_in_contact && has_caught_up || is_new;
            if claim.misses == 0 && is_current && !standing.is_muted {
                let pause = if is_router { ROUTER_PAUSE } else { FLOATING_PAUSE };
                claim.announce_if_due(address, self.now, (delay, pause), &mut actions);
            }

            let is_in_doubt =
                claim.misses > 0 || claim.contested.is_some_and(|since| self.now - since <= delay);
            if is_in_doubt || self.now - claim.checked >= PROBE_INTERVAL {
                claim.checked = self.now;
                claim.misses += 1;
                actions.probe.insert(address);
            }
        }
        actions
    }

    fn follow_contact(&mut self, is_in_contact: bool) {
        let had_contact = std::mem::replace(&mut self.had_contact, is_in_contact);
        if is_in_contact {
            return;
        }
        if had_contact || self.outage.is_none() && self.now - START > FIRST_CONTACT {
            self.outage = Some(Outage { began: self.now, ended: self.now });
        }
        if let Some(outage) = &mut self.outage {
            outage.ended = self.now;
        }
    }

    fn give_up_silent(&mut self) {
        let now = self.now;
        let silent = self.served.extract_if(.., |_, claim| {
            claim.misses >= if claim.contested.is_some() { MAX_CONTESTED_MISSES } else { MAX_MISSES }
        });
        self.former.extend(silent.map(|(address, _)| (address, now)));
        self.former.retain(|_, since| now - *since < MEMORY);
    }

    /// The addresses to probe among those that are not served. OVN announces a new one by itself, but only after a second.
    fn search(&mut self, is_urgent: bool) -> BTreeSet<Ipv4Addr> {
        let size = u64::from(self.last.to_bits() - self.first.to_bits()) + 1;
        let is_whole_second = self.now.is_multiple_of(SECOND);
        let is_new = self.now - START < WARM_UP;
        let count = match is_urgent || self.swept < size || is_new && is_whole_second {
            true => FAST_BATCH,
            false => usize::from(is_whole_second),
        };
        let mut found = BTreeSet::from([self.first]);
        for _ in 0..count {
            let offset = u32::try_from(self.swept % size).unwrap_or_default();
            found.insert(Ipv4Addr::from_bits(self.first.to_bits() + offset));
            self.swept += 1;
        }
        if self.now.is_multiple_of(PROBE_INTERVAL) {
            found.extend(self.former.keys());
        }
        found.retain(|address| !self.served.contains_key(address));
        found
    }
}

impl Claim {
    fn announce_if_due(
        &mut self,
        address: Ipv4Addr,
        now: u64,
        (delay, pause): (u64, u64),
        actions: &mut Actions,
    ) {
        match self.contested {
            Some(since) if now - since < delay && self.announcements > 0 => return,
            Some(_) => self.contested = None,
            None if self.announcements == 0 => {}
            None if now < self.next_announcement => return,
            None => return self.announce(address, now, pause, actions),
        }
        actions.take.push(address);
        self.announce(address, now, pause, actions);
    }

    fn announce(&mut self, address: Ipv4Addr, now: u64, pause: u64, actions: &mut Actions) {
        self.next_announcement = now + FIRST_PAUSES.get(self.announcements).copied().unwrap_or(pause);
        self.announcements += 1;
        actions.announce.push(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);
    const FLOATING: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 200);
    const LAST: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 250);
    const STANDBY: Standing = Standing { is_in_contact: true, ..CUT_OFF };
    const CUT_OFF: Standing =
        Standing { has_lease: false, is_in_contact: false, expects_address: false, is_muted: false };

    /// Runs beside an OVN that handles `local`. Returns the addresses that were taken, and those that were announced.
    fn run(claims: &mut Claims, ticks: u64, standing: Standing, local: &[Ipv4Addr]) -> [Vec<Ipv4Addr>; 2] {
        let [mut taken, mut announced] = [Vec::new(), Vec::new()];
        for _ in 0..ticks {
            let actions = claims.tick(standing);
            actions.probe.iter().filter(|it| local.contains(it)).for_each(|it| claims.confirm(*it));
            taken.extend(actions.take);
            announced.extend(actions.announce);
        }
        [taken, announced]
    }

    fn serving(local: &[Ipv4Addr]) -> Claims {
        let mut claims = Claims::new(ROUTER, LAST, []);
        run(&mut claims, 2 * NEW_CLAIM, STANDBY, local);
        assert_eq!(claims.served(), local.iter().copied().collect());
        claims
    }

    #[test]
    fn a_new_process_finds_its_addresses_and_drops_the_others_unannounced() {
        let mut claims = Claims::new(ROUTER, LAST, [LAST, Ipv4Addr::new(10, 2, 0, 1)]);
        assert_eq!(claims.served(), [LAST].into());
        let [taken, announced] = run(&mut claims, 4 * SECOND, STANDBY, &[FLOATING]);
        assert_eq!((taken, announced), (vec![FLOATING], vec![FLOATING; 3]));
        assert_eq!(claims.served(), [FLOATING].into());
    }

    #[test]
    fn the_routers_address_is_taken_at_once_without_a_database() {
        let mut claims = serving(&[]);
        assert_eq!(run(&mut claims, 2, CUT_OFF, &[ROUTER]), [[ROUTER], [ROUTER]]);
    }

    #[test]
    fn the_address_of_an_arriving_guest_is_found_without_an_announcement() {
        let expecting = Standing { expects_address: true, ..STANDBY };
        assert_eq!(run(&mut serving(&[]), 3, expecting, &[FLOATING])[0], [FLOATING]);
    }

    #[test]
    fn an_address_that_has_moved_is_given_up_silently() {
        let mut claims = serving(&[FLOATING]);
        claims.contest(FLOATING);
        assert_eq!(run(&mut claims, 3, STANDBY, &[]), [Vec::<Ipv4Addr>::new(), Vec::new()]);
        assert!(claims.served().is_empty());
    }

    #[test]
    fn flows_are_recomputed_once_if_an_address_does_not_leave_or_arrive() {
        let recomputations = |claims: &mut Claims, standing: Standing, local: &[Ipv4Addr]| {
            let ticks = (0..10 * SECOND).filter(|_| {
                let actions = claims.tick(standing);
                actions.probe.iter().filter(|it| local.contains(it)).for_each(|it| claims.confirm(*it));
                actions.recompute
            });
            ticks.count()
        };
        let expecting = Standing { expects_address: true, ..STANDBY };
        assert_eq!(recomputations(&mut serving(&[]), expecting, &[FLOATING]), 0);
        assert_eq!(recomputations(&mut serving(&[]), expecting, &[]), 1);
        for (local, expected) in [(&[FLOATING][..], 1), (&[], 0)] {
            let mut claims = serving(&[FLOATING]);
            claims.contest(FLOATING);
            assert_eq!(recomputations(&mut claims, STANDBY, local), expected);
        }
    }

    #[test]
    fn only_a_node_with_a_current_view_takes_an_address_back() {
        let local = [ROUTER, FLOATING];
        let mut claims = serving(&local);
        local.into_iter().for_each(|address| claims.contest(address));
        assert_eq!(run(&mut claims, NEW_CLAIM, CUT_OFF, &local), [Vec::<Ipv4Addr>::new(), Vec::new()]);
        assert_eq!(run(&mut claims, CATCH_UP, STANDBY, &local), [Vec::<Ipv4Addr>::new(), Vec::new()]);
        assert_eq!(run(&mut claims, SECOND, STANDBY, &local)[0], local);
    }

    #[test]
    fn a_node_that_was_cut_off_does_not_announce_a_server_that_had_just_arrived() {
        let mut claims = serving(&[]);
        let expecting = Standing { expects_address: true, ..STANDBY };
        assert_eq!(run(&mut claims, 5 * SECOND, expecting, &[FLOATING])[0], [FLOATING]);
        assert!(run(&mut claims, 30 * SECOND, CUT_OFF, &[FLOATING])[1].is_empty());
        assert!(run(&mut claims, 20 * SECOND, STANDBY, &[FLOATING])[1].is_empty());
    }

    #[test]
    fn an_address_that_lapsed_during_an_outage_is_not_announced_as_new() {
        for on_return in [CUT_OFF, STANDBY] {
            let mut claims = serving(&[FLOATING]);
            run(&mut claims, 10 * SECOND, CUT_OFF, &[]);
            assert!(claims.served().is_empty());
            assert!(run(&mut claims, 20 * SECOND, on_return, &[FLOATING])[1].is_empty());
            assert_eq!(claims.served(), [FLOATING].into());
        }
    }

    #[test]
    fn a_process_that_started_during_an_outage_catches_up_before_it_announces() {
        let mut claims = Claims::new(ROUTER, LAST, [FLOATING]);
        assert!(run(&mut claims, 20 * SECOND, CUT_OFF, &[FLOATING])[1].is_empty());
        assert!(run(&mut claims, CATCH_UP, STANDBY, &[FLOATING])[1].is_empty());
        assert_eq!(run(&mut claims, SECOND, STANDBY, &[FLOATING])[0], [FLOATING]);
    }

    #[test]
    fn a_muted_node_announces_nothing() {
        let mut claims = serving(&[]);
        let muted = Standing { is_muted: true, ..STANDBY };
        assert!(run(&mut claims, 5 * SECOND, muted, &[ROUTER])[1].is_empty());
        assert_eq!(run(&mut claims, 2, STANDBY, &[ROUTER])[0], [ROUTER]);
    }

    #[test]
    fn a_server_that_was_recovered_after_an_outage_is_defended_at_once() {
        let mut claims = serving(&[]);
        run(&mut claims, 10 * SECOND, CUT_OFF, &[]);
        claims.confirm(FLOATING);
        assert_eq!(run(&mut claims, SECOND, STANDBY, &[FLOATING])[0], [FLOATING]);
        claims.contest(FLOATING);
        assert_eq!(run(&mut claims, 3 * SECOND, STANDBY, &[FLOATING])[0], [FLOATING]);
    }

    #[test]
    fn only_a_node_with_a_current_view_responds_to_a_probe() {
        for (standing, expected) in [(STANDBY, vec![FLOATING]), (CUT_OFF, Vec::new())] {
            let mut claims = serving(&[FLOATING]);
            assert!(run(&mut claims, 2, STANDBY, &[FLOATING])[1].is_empty());
            claims.defend(FLOATING);
            assert_eq!(run(&mut claims, 2, standing, &[FLOATING])[1], expected);
        }
    }

    #[test]
    fn the_node_that_runs_ovn_takes_the_routers_address_back_before_a_standby() {
        for (has_lease, expected) in [(true, vec![ROUTER]), (false, Vec::new())] {
            let mut claims = serving(&[ROUTER]);
            claims.contest(ROUTER);
            assert_eq!(
                run(&mut claims, 4 * SECOND, Standing { has_lease, ..STANDBY }, &[ROUTER])[0],
                expected
            );
        }
    }

    #[test]
    fn an_address_is_found_soon_after_a_new_switch_has_its_flows() {
        let mut claims = Claims::new(ROUTER, LAST, []);
        run(&mut claims, 20 * SECOND, STANDBY, &[]);
        assert_eq!(run(&mut claims, 3 * SECOND, STANDBY, &[FLOATING])[0], [FLOATING]);
    }

    #[test]
    fn an_address_returns_soon_after_the_switch_has_hung() {
        let mut claims = serving(&[FLOATING]);
        run(&mut claims, 2 * SECOND, STANDBY, &[]);
        assert_eq!(claims.served(), [FLOATING].into());
        run(&mut claims, 30 * SECOND, STANDBY, &[]);
        assert!(claims.served().is_empty());
        assert_eq!(run(&mut claims, PROBE_INTERVAL + 1, STANDBY, &[FLOATING])[0], [FLOATING]);
    }
}

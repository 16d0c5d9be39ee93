//! Runs elections on a simulated network.

use std::collections::BTreeSet;

use super::*;

const STEP: Duration = Duration::from_millis(250);

struct Node {
    voter: Voter,
    candidate: Candidate,
    rank: Option<Rank>,
    is_running: bool,
}

struct Network {
    now: Instant,
    nodes: Vec<Node>,
    /// The requests from the first node to the second are lost.
    lost_requests: BTreeSet<(usize, usize)>,
    /// Those requests arrive, but their responses are lost.
    lost_responses: BTreeSet<(usize, usize)>,
}

fn new_node(index: usize, count: usize, now: Instant) -> Node {
    let mut candidate = Candidate::new(index.to_string());
    candidate.set_voters((0..count).map(|index| index.to_string()).collect());
    Node { voter: Voter::new(now), candidate, rank: Some(1), is_running: true }
}

impl Network {
    /// Nodes that have elected node 0.
    fn new(count: usize) -> Network {
        let now = Instant::now();
        let nodes = (0..count).map(|index| new_node(index, count, now)).collect();
        let mut network =
            Network { now, nodes, lost_requests: BTreeSet::new(), lost_responses: BTreeSet::new() };
        network.run(4);
        assert_eq!(network.holder(), Some(0));
        network
    }

    fn restart(&mut self, index: usize) {
        self.nodes[index] = new_node(index, self.nodes.len(), self.now);
    }

    /// Also checks that no two nodes have the lease.
    fn holder(&self) -> Option<usize> {
        let has_lease = |index: &usize| self.nodes[*index].candidate.lease(self.now).is_some();
        let holders: Vec<usize> = (0..self.nodes.len()).filter(has_lease).collect();
        assert!(holders.len() <= 1, "nodes {holders:?} have the lease");
        holders.first().copied()
    }

    fn exchange(&mut self, from: usize, to: usize, request: VoteRequest) {
        if !self.nodes[to].is_running || self.lost_requests.contains(&(from, to)) {
            return;
        }
        let response = self.nodes[to].voter.respond(self.now, &from.to_string(), request);
        if !self.lost_responses.contains(&(from, to)) {
            self.nodes[from].candidate.record(&to.to_string(), self.now, response);
        }
        self.holder();
    }

    /// All nodes decide at once, and each voter hears them in another order. That provokes split votes.
    fn step(&mut self) {
        self.now += STEP;
        let now = self.now;
        let decide = |node: &mut Node| node.is_running.then(|| node.candidate.decide(now, node.rank));
        let requests: Vec<_> = self.nodes.iter_mut().map(decide).collect();
        for offset in 0..requests.len() {
            for (from, request) in requests.iter().enumerate() {
                if let Some(request) = request {
                    self.exchange(from, (from + offset) % requests.len(), *request);
                }
            }
        }
    }

    /// Returns the holders that it has seen, in order.
    fn run(&mut self, seconds: u32) -> Vec<Option<usize>> {
        let mut holders = Vec::new();
        for _ in 0..seconds * 4 {
            self.step();
            holders.push(self.holder());
        }
        holders.dedup();
        holders
    }
}

#[test]
fn a_single_node_elects_itself() {
    assert_eq!(Network::new(1).run(10), [Some(0)]);
}

#[test]
fn a_dead_holder_is_replaced_and_does_not_take_the_address_back() {
    let mut network = Network::new(3);

    network.nodes[0].is_running = false;
    assert_eq!(network.run(4), [Some(0), None, Some(1)]);

    network.restart(0);
    assert_eq!(network.run(60), [Some(1)]);
}

#[test]
fn a_paused_holder_has_no_lease_when_it_continues() {
    let mut network = Network::new(3);
    network.nodes[0].is_running = false;
    network.run(4);

    network.nodes[0].is_running = true;
    assert_eq!(network.run(10), [Some(1)]);
}

#[test]
fn a_holder_that_resigns_is_replaced_before_its_votes_expire() {
    let mut network = Network::new(3);
    assert!(!network.nodes[0].candidate.has_resigned(network.now));

    network.nodes[0].rank = None;
    assert_eq!(network.run(1), [None, Some(1)]);
    assert!(network.nodes[0].candidate.has_resigned(network.now));
}

#[test]
fn restarts_of_the_other_voters_do_not_move_the_address() {
    let mut network = Network::new(3);
    network.restart(1);
    network.restart(2);
    assert_eq!(network.run(10), [Some(0)]);
}

#[test]
fn a_restarted_voter_does_not_elect_a_second_holder() {
    let mut network = Network::new(3);
    network.lost_requests.insert((0, 2));
    network.run(5);

    network.lost_requests.insert((0, 1));
    network.restart(1);
    assert_eq!(network.run(10), [Some(0), None, Some(1)]);
}

#[test]
fn a_minority_has_no_holder() {
    let mut network = Network::new(3);
    network.nodes[1].is_running = false;
    network.nodes[2].is_running = false;
    assert_eq!(network.run(10), [Some(0), None]);
}

#[test]
fn a_holder_that_gets_no_responses_gives_its_votes_back() {
    let mut network = Network::new(3);
    network.lost_responses.extend([(0, 1), (0, 2)]);
    assert_eq!(network.run(10), [Some(0), None, Some(1)]);
}

#[test]
fn a_node_that_cannot_reach_the_holder_does_not_disturb_it() {
    let mut network = Network::new(3);
    network.lost_requests.extend([(0, 1), (1, 0)]);
    assert_eq!(network.run(30), [Some(0)]);
}

#[test]
fn the_holder_yields_only_to_a_rank_that_stays_higher() {
    let mut network = Network::new(3);
    for _ in 0..3 {
        network.nodes[2].rank = Some(2);
        assert_eq!(network.run(10), [Some(0)]);
        network.nodes[2].rank = Some(1);
        assert_eq!(network.run(1), [Some(0)]);
    }

    network.nodes[2].rank = Some(2);
    assert_eq!(network.run(20), [Some(0), None, Some(2)]);
}

/// A fixed sequence of choices for each seed.
fn choose(state: &mut u64, count: usize) -> usize {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) as usize % count
}

#[test]
fn random_faults_never_give_two_leases_and_end_with_one_stable_holder() {
    for seed in 0..100 {
        let mut state = seed;
        let count = 2 + choose(&mut state, 4);
        let mut network = Network::new(count);
        for _ in 0..30 {
            let node = choose(&mut state, count);
            let link = (node, choose(&mut state, count));
            match choose(&mut state, 7) {
                0 => network.restart(node),
                1 => network.nodes[node].is_running ^= true,
                2 => network.nodes[node].rank = choose(&mut state, 3).checked_sub(1),
                3 | 4 => _ = network.lost_requests.insert(link),
                5 => _ = network.lost_responses.insert(link),
                _ => {
                    network.lost_requests.clear();
                    network.lost_responses.clear();
                }
            }
            for _ in 0..choose(&mut state, 16) {
                network.step();
            }
        }

        // The faults stay. One node that is able to serve and reaches a majority is enough.
        network.run(30);
        let reaches = |from: usize, to: usize| {
            let is_lost = network.lost_requests.contains(&(from, to));
            network.nodes[to].is_running && !is_lost && !network.lost_responses.contains(&(from, to))
        };
        let can_win = network.nodes.iter().enumerate().any(|(from, node)| {
            let reached = (0..count).filter(|to| reaches(from, *to)).count();
            node.is_running && node.rank.is_some() && reached > count / 2
        });
        let holders = network.run(20);
        assert_eq!(holders.len(), 1, "seed {seed}: {holders:?}");
        assert_eq!(holders[0].is_some(), can_win, "seed {seed}");
    }
}

use serde_json::json;

use super::*;
use crate::config;
use crate::view::{Candidates, EtcdMember, Stream};
use crate::{Node, Standing};

fn node(id: u32) -> Node {
    Node::new(id, format!("n{id}"), ([10, 0, 0, id as u8], 8081).into(), Standing::Eligible)
}

fn label(id: u32) -> String {
    node(id).member().label()
}

fn membership(ids: &[u32]) -> Membership {
    Membership { members: ids.iter().map(|id| node(*id).member()).collect(), version: 15, source: None }
}

fn etcd_member(id: u32) -> EtcdMember {
    EtcdMember {
        id: id.to_string(),
        name: label(id),
        peer_urls: vec![node(id).peer_url()],
        is_learner: false,
    }
}

fn stream(id: u32) -> Stream {
    Stream {
        application_name: Some(label(id)),
        state: Some("streaming".into()),
        sync_state: Some("sync".into()),
    }
}

/// As node `own` of four sees it: n1 is the primary, n2 and n3 are its standbys, and n4 is no member.
fn healthy(own: u32) -> Facts {
    let is_member = own <= 3;
    let view = View {
        membership: Some(membership(&[1, 2, 3])),
        etcd_members: (1..=3).map(etcd_member).collect(),
        config: Some(config::shared(Commits::Replicated)),
        leader: Some(label(1)),
        candidates: Some(Candidates { leader: Some(label(1)), sync_standby: Some("n2-2,n3-3".into()) }),
        system_id: Some(7),
        ..View::default()
    };
    Facts {
        roster: Roster::new(node(own), (1..=4).filter(|id| *id != own).map(node).collect(), 5),
        membership: membership(&[1, 2, 3]),
        view: Some(view),
        primary: Some(Server { replication: vec![stream(2), stream(3)], ..Server::default() }),
        own_server: None,
        own_etcd_responds: is_member,
        local: Local {
            runs_etcd: is_member,
            runs_patroni: is_member,
            runs_postgres: is_member,
            has_etcd_state: is_member,
            data: is_member.then_some(Data { system_id: Some(7), version: Some(15) }),
            ..Local::default()
        },
        durations: Durations::default(),
    }
}

impl Facts {
    fn shared(&mut self) -> &mut View {
        self.view.as_mut().unwrap()
    }

    fn set_members(&mut self, ids: &[u32]) {
        self.membership = membership(ids);
        self.shared().membership = Some(membership(ids));
        self.shared().etcd_members = ids.iter().copied().map(etcd_member).collect();
    }

    fn set_candidates(&mut self, leader: u32, standbys: &str) {
        self.shared().candidates =
            Some(Candidates { leader: Some(label(leader)), sync_standby: Some(standbys.into()) });
    }

    fn stop_postgres(&mut self) {
        self.local.runs_patroni = false;
        self.local.runs_postgres = false;
    }
}

#[test]
fn a_healthy_database_needs_no_step() {
    for own in 1..=4 {
        assert_eq!(plan(&healthy(own)), [], "node {own}");
    }
}

#[test]
fn a_spare_node_takes_the_place_of_a_removed_member() {
    let mut facts = healthy(4);
    facts.roster.others.retain(|node| node.id != 3);
    assert_eq!(plan(&facts), [Step::SetMembership(membership(&[1, 2]))]);

    facts.set_members(&[1, 2]);
    assert_eq!(plan(&facts), [Step::SetMembership(membership(&[1, 2, 4]))]);

    facts.local.obstacle = Some("etcd is not installed".into());
    assert_eq!(plan(&facts), [Step::Report("etcd is not installed".into())]);
}

#[test]
fn an_outdated_roster_removes_no_new_member() {
    let mut facts = healthy(1);
    facts.roster = Roster::new(node(1), vec![node(2)], 3);
    facts.shared().etcd_members[2].name.clear();
    assert_eq!(plan(&facts), []);
}

#[test]
fn etcd_resumes_with_its_old_state_only_if_the_others_lack_a_quorum() {
    let mut facts = healthy(2);
    facts.local.runs_etcd = false;
    assert_eq!(plan(&facts), [Step::JoinEtcd]);

    facts.view = None;
    assert_eq!(plan(&facts), [], "the others may be electing a leader");

    facts.durations.without_quorum = etcd::QUORUM_WAIT;
    assert_eq!(plan(&facts), [Step::ResumeEtcd]);
}

#[test]
fn a_lost_etcd_folder_founds_a_cluster_only_on_a_lone_node() {
    let mut facts = healthy(1);
    facts.view = None;
    facts.local.runs_etcd = false;
    facts.local.has_etcd_state = false;
    facts.membership = Membership::default();
    assert_eq!(plan(&facts), []);

    facts.roster.others.clear();
    assert_eq!(plan(&facts), [Step::FoundEtcd]);
}

#[test]
fn a_leftover_marker_founds_no_second_cluster() {
    let mut facts = healthy(1);
    facts.local.is_founding = true;
    facts.local.runs_etcd = false;
    assert_eq!(plan(&facts), [Step::EndFounding]);
}

#[test]
fn a_restarted_primary_lets_its_standbys_go_first() {
    let mut facts = healthy(1);
    facts.local.runs_patroni = false;
    assert_eq!(plan(&facts), [Step::StopPostgres]);

    facts.stop_postgres();
    assert_eq!(plan(&facts), [Step::ReleaseLeadership]);

    facts.shared().leader = None;
    assert_eq!(plan(&facts), []);

    facts.durations.without_leader = postgres::STANDBYS_FIRST;
    assert_eq!(plan(&facts), [Step::StartPatroni]);
}

#[test]
fn the_first_standby_starts_only_when_it_cannot_be_promoted_too_early() {
    let mut facts = healthy(2);
    facts.set_members(&[1, 2]);
    facts.stop_postgres();
    facts.shared().config = Some(config::shared(Commits::Local));
    facts.shared().candidates = None;
    assert_eq!(plan(&facts), [Step::SetCommits(Commits::AwaitingStandby)]);

    facts.shared().config = Some(config::shared(Commits::AwaitingStandby));
    assert_eq!(plan(&facts), [Step::SetCandidate(label(1))]);

    facts.set_candidates(1, "");
    assert_eq!(plan(&facts), [Step::StartPatroni]);
}

#[test]
fn commits_keep_waiting_for_a_standby_when_all_standbys_are_down() {
    let mut facts = healthy(1);
    facts.shared().config = Some(config::shared(Commits::AwaitingStandby));
    assert_eq!(plan(&facts), [Step::SetCommits(Commits::Replicated)]);

    facts.shared().config = Some(config::shared(Commits::Replicated));
    facts.set_candidates(1, "");
    assert_eq!(plan(&facts), []);
}

#[test]
fn a_last_member_that_lacks_commits_is_not_promoted() {
    let mut facts = healthy(2);
    facts.set_members(&[2]);
    facts.shared().leader = None;
    facts.set_candidates(1, "");
    assert_eq!(plan(&facts), []);

    facts.set_candidates(2, "");
    assert_eq!(plan(&facts), [Step::SetCommits(Commits::Local)]);
}

#[test]
fn only_the_primary_changes_other_shared_settings() {
    for (own, expected) in [(1, vec![Step::SetCommits(Commits::Replicated)]), (2, vec![])] {
        let mut facts = healthy(own);
        facts.shared().config.as_mut().unwrap()["ttl"] = json!(30);
        assert_eq!(plan(&facts), expected);
    }
}

#[test]
fn a_leaving_primary_hands_over_before_it_leaves() {
    let mut facts = healthy(1);
    facts.roster.own.standing = Standing::Leaving;
    assert_eq!(plan(&facts), [Step::Switchover]);

    facts.set_candidates(1, "");
    assert_eq!(plan(&facts), []);

    facts.shared().leader = Some(label(2));
    assert_eq!(plan(&facts), [Step::SetMembership(membership(&[2, 3]))]);
}

#[test]
fn a_stuck_copy_is_replaced_only_while_a_primary_has_every_commit() {
    let mut stuck = healthy(3);
    stuck.durations.standby_stuck = postgres::MAX_STUCK;
    assert_eq!(plan(&stuck), [], "it is still a candidate");

    stuck.set_candidates(1, "n2-2");
    assert_eq!(plan(&stuck), [Step::RetireData]);

    let without_primary = Facts { primary: None, ..stuck.clone() };
    assert_eq!(plan(&without_primary), []);

    stuck.local.data = Some(Data { system_id: Some(8), version: Some(15) });
    assert!(matches!(&plan(&stuck)[..], [Step::Report(problem)] if problem.contains("another database")));
}

#[test]
fn a_hung_etcd_is_stopped() {
    let mut facts = healthy(2);
    facts.durations.etcd_stuck = etcd::MAX_STUCK;
    assert_eq!(plan(&facts), [Step::StopEtcd]);
}

#[test]
fn standbys_stop_for_an_upgrade_and_keep_their_data_until_the_new_primary_runs() {
    let mut facts = healthy(2);
    facts.membership.source = Some(1);
    assert_eq!(plan(&facts), [Step::StopPostgres]);

    facts.stop_postgres();
    assert_eq!(plan(&facts), []);

    facts.membership = Membership { version: 17, ..membership(&[1, 2, 3]) };
    facts.shared().system_id = Some(8);
    assert_eq!(plan(&Facts { primary: None, ..facts.clone() }), []);
    assert_eq!(plan(&facts), [Step::RetireData]);
}

#[test]
fn a_leaving_standby_stays_while_it_alone_confirms_commits() {
    let mut facts = healthy(2);
    facts.roster.own.standing = Standing::Leaving;
    assert_eq!(plan(&facts), [Step::SetMembership(membership(&[1, 3]))]);

    facts.primary.as_mut().unwrap().replication = vec![stream(2)];
    assert_eq!(plan(&facts), []);

    facts.set_members(&[1, 2]);
    assert_eq!(plan(&facts), [Step::SetMembership(membership(&[1]))]);
}

#[test]
fn a_primary_that_no_standby_reaches_resigns() {
    let mut facts = healthy(1);
    facts.durations.abandoned = postgres::MAX_ABANDONED;
    assert_eq!(plan(&facts), [Step::Resign]);
}

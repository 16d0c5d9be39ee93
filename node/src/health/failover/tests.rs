use kodiak_postgres::{Role, Status};

use super::*;
use crate::report::{AddressState, DatabaseState, Replication, RouterState, Standby};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// The codes of the findings, the nodes that may not stop, and how many nodes may fail without an outage.
fn verdict(reports: &[Report]) -> (Vec<String>, Vec<&'static str>, usize) {
    let failover = Failover::of_reports(&NAMES.into_iter().zip(reports).collect());
    let needed = NAMES.into_iter().filter(|node| failover.reasons_to_keep(node).next().is_some());
    let nodes = failover.verdicts().filter_map(|(_, it)| it.without_outage).map(|it| it.nodes).min();
    (failover.findings().map(|it| it.code).collect(), needed.collect(), nodes.unwrap_or(usize::MAX))
}

fn assert_verdict(reports: &[Report], codes: &[&str], needed: &[&str], may_fail: usize) {
    let found = verdict(reports);
    assert_eq!(found.0, codes);
    assert_eq!(found.1, needed);
    assert_eq!(found.2, may_fail);
}

/// n1 is the primary of `count` members.
fn managed(count: usize, change: impl Fn(&str, &mut Status)) -> Vec<Report> {
    let members: Vec<String> = NAMES[..count].iter().map(|it| (*it).to_owned()).collect();
    let report = |node: &String| {
        let mut status = Status::default();
        status.has_quorum = true;
        status.members = members.clone();
        status.primary = Some("n1".into());
        status.standbys = members[1..].to_vec();
        status.synchronous = members[1..].to_vec();
        status.needs_standby = count > 1;
        status.votes = true;
        status.role = if node == "n1" { Role::Primary } else { Role::Standby };
        change(node, &mut status);
        Report { database: Some(DatabaseState::Managed(status)), ..Report::default() }
    };
    members.iter().map(report).collect()
}

#[test]
fn only_three_working_members_survive_a_failure() {
    assert_verdict(&managed(3, |_, _| {}), &[], &[], 1);
    assert_verdict(&managed(2, |_, _| {}), &["no-failover"], &["n1", "n2"], 0);
    assert_verdict(&managed(1, |_, _| {}), &["database-unprotected"], &["n1"], 0);
}

#[test]
fn a_member_without_a_vote_a_current_copy_or_a_report_makes_the_others_needed() {
    let no_vote = managed(3, |node, status| status.votes = node != "n3");
    assert_verdict(&no_vote, &["standby-unready"], &["n1", "n2"], 0);

    let behind = managed(3, |_, status| status.synchronous = vec!["n2".into()]);
    assert_verdict(&behind, &["standby-unready"], &["n1", "n2"], 0);

    assert_verdict(&managed(3, |_, _| {})[..2], &[], &["n1", "n2"], 0);
}

#[test]
fn a_primary_without_any_standby_is_down() {
    let alone = managed(3, |_, status| {
        status.standbys.clear();
        status.synchronous.clear();
    });
    assert_verdict(&alone, &["database-down"], &[], 0);
}

/// The primary is on n1, and the standbys are on the following nodes.
fn external(synchronous: &[bool], is_hidden: bool) -> Vec<Report> {
    let ip = |number: u8| Some([10, 0, 0, number].into());
    let standbys =
        synchronous.iter().zip(2..).map(|(it, number)| Standby { address: ip(number), is_synchronous: *it });
    let replication = Replication { primary: ip(1), standbys: standbys.collect(), is_hidden };
    let database = Some(DatabaseState::External(Some(replication)));
    (1..=3).map(|number| Report { ip: ip(number), database: database.clone(), ..Report::default() }).collect()
}

#[test]
fn an_external_database_needs_two_standbys_and_synchronous_commits() {
    assert_verdict(&external(&[true, false], false), &[], &[], 1);
    assert_verdict(&external(&[true], false), &["no-failover"], &["n1", "n2"], 0);
    assert_verdict(&external(&[false, false], false), &["database-unprotected"], &["n1"], 0);
    assert_verdict(&external(&[], false), &["database-unprotected"], &["n1"], 0);
    assert_verdict(&external(&[false, false], true), &["database-unprotected"], &["n1"], 0);
}

#[test]
fn the_address_and_the_routers_need_an_able_standby() {
    let address = |is_holder, obstacle: Option<&str>| Report {
        address: Some(AddressState {
            ip: [10, 0, 0, 9].into(),
            is_holder,
            obstacle: obstacle.map(Into::into),
        }),
        ..Report::default()
    };
    assert_verdict(&[address(true, None), address(false, None)], &[], &[], 1);
    assert_verdict(
        &[address(true, None), address(false, Some("no helper"))],
        &["standby-unready"],
        &["n1"],
        0,
    );
    assert_verdict(&[address(false, None), address(false, None)], &["address-down"], &[], 0);

    let routers = Some(RouterState { is_active: true, ..RouterState::default() });
    assert_verdict(
        &[Report::default(), Report { routers, ..Report::default() }],
        &["no-failover"],
        &["n2"],
        0,
    );
}

#[test]
fn routers_need_the_lan_that_another_node_has() {
    let routers = |is_active, has_lan: bool| {
        let lan = has_lan.then(|| "10.0.0.200-10.0.0.209".to_owned());
        Report {
            routers: Some(RouterState { has_failover: true, is_active, lan, ..RouterState::default() }),
            ..Report::default()
        }
    };
    assert_verdict(&[routers(true, true), routers(false, true)], &[], &[], 1);
    assert_verdict(&[routers(true, true), routers(false, false)], &["standby-unready"], &["n1"], 0);

    let mut other = routers(false, true);
    other.routers.as_mut().unwrap().lan = Some("10.0.0.200-10.0.0.219".to_owned());
    assert_verdict(&[routers(true, true), other], &["standby-unready"], &["n1"], 0);
    assert_verdict(
        &[routers(true, false), routers(false, true)],
        &["standby-unready", "routers-down"],
        &[],
        0,
    );
}

#[test]
fn the_routers_line_names_the_gateway_unless_it_is_the_active_node() {
    let line = |gateway: &str| {
        let report = |node: &str| {
            let state = RouterState {
                is_active: node == "n1",
                carries_snat: node == gateway,
                ..RouterState::default()
            };
            Report { routers: Some(state), ..Report::default() }
        };
        let [first, second] = ["n1", "n2"].map(report);
        Failover::of_reports(&[("n1", &first), ("n2", &second)].into()).lines().next().unwrap().1
    };
    assert_eq!(line("n1"), "on n1, standby on n2");
    assert_eq!(line("n2"), "on n1, standby on n2, SNAT on n2");
}

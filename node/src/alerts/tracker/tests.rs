use super::*;
use crate::alerts::ledger::MAX_ENTRIES;
use crate::alerts::subject::problems;
use crate::finding::{Code, Finding};

const STEP: Duration = Duration::from_secs(15);
const MAIL: &str = "mail";

/// A sender with the default settings, whose clock the test moves.
struct Site {
    tracker: Tracker,
    ledger: Ledger,
    start: Instant,
    elapsed: Duration,
    view: View,
    can_deliver: bool,
}

impl Site {
    fn new() -> Site {
        Site {
            tracker: Tracker::default(),
            ledger: Ledger::default(),
            start: Instant::now(),
            elapsed: Duration::ZERO,
            view: View::Complete,
            can_deliver: true,
        }
    }

    fn successor(&self) -> Site {
        Site { ledger: self.ledger.clone(), elapsed: self.elapsed, ..Site::new() }
    }

    fn time(&self) -> Time {
        Time(1_800_000_000_000 + self.elapsed.as_millis() as u64)
    }

    /// Sees `findings` for some seconds, and returns the alerts. `+` marks a beginning and `-` an end.
    fn sees(&mut self, seconds: u64, findings: &[Finding]) -> Vec<String> {
        let rules = Rules { severity: Severity::Degraded, delay: STEP * 4, unused: BTreeSet::new() };
        let mut alerts = Vec::new();
        for _ in 0..seconds / STEP.as_secs() {
            self.elapsed += STEP;
            let at = self.start + self.elapsed;
            let seen = Observation { problems: problems(findings), view: self.view, at, time: self.time() };
            self.tracker.advance(&mut self.ledger, &seen, &rules);
            self.ledger.merge(Ledger::default(), seen.time);

            let mut changes = Vec::new();
            for (key, entry) in
                self.ledger.news(MAIL, &seen.problems).into_iter().filter(|_| self.can_deliver)
            {
                self.ledger.note_delivery(&key, MAIL);
                changes.push(format!("{}{}", if entry.ended.is_some() { '-' } else { '+' }, key.trim_end()));
            }
            alerts.extend((!changes.is_empty()).then(|| changes.join(", ")));
        }
        alerts
    }
}

const NONE: [&str; 0] = [];

fn down(node: &str) -> Finding {
    Code::NODE_DOWN.finding(format!("Node {node} is down (no response). Start it.")).of_node(node)
}

fn full(percent: u64) -> Finding {
    Code::DEVICE_FULL
        .finding(format!("Device d1 of node n2 is {percent}% full. Delete objects."))
        .of_node("n2")
        .about("d1")
}

#[test]
fn a_finding_is_sent_once_at_its_beginning_and_once_at_its_end() {
    let mut site = Site::new();
    assert_eq!(site.sees(60, &[full(91)]), NONE);
    assert_eq!(site.sees(600, &[full(92)]), ["+device-full d1 n2"]);
    assert_eq!(site.sees(600, &[full(99)]), NONE);
    assert_eq!(site.sees(60, &[]), NONE);
    assert_eq!(site.sees(600, &[]), ["-device-full d1 n2"]);
}

#[test]
fn brief_and_mild_findings_are_not_sent() {
    let mut site = Site::new();
    for _ in 0..3 {
        assert_eq!(site.sees(45, &[down("n2")]), NONE);
        assert_eq!(site.sees(600, &[Code::NO_REDUNDANCY.finding("One replica.")]), NONE);
    }
}

#[test]
fn flapping_at_any_pace_is_reported_but_makes_few_alerts_in_a_day() {
    for period in [15, 45, 90, 300, 900, 1800] {
        let mut site = Site::new();
        let mut alerts = Vec::new();
        for _ in 0..86_400 / (2 * period) {
            alerts.extend(site.sees(period, &[down("n2")]));
            alerts.extend(site.sees(period, &[]));
        }
        alerts.extend(site.sees(3700, &[]));

        assert!((2..=8).contains(&alerts.len()), "{period}: {alerts:?}");
        assert!(alerts.chunks(2).all(|pair| pair == ["+node-down n2", "-node-down n2"]), "{alerts:?}");
    }
}

#[test]
fn a_finding_does_not_end_because_its_source_is_gone() {
    let backend =
        Code::BACKEND_DOWN.finding("Backend fast is down, so its 1 volume cannot be used.").about("fast");
    let unknown =
        Code::STATE_UNKNOWN.finding("whether volumes and servers are protected is unknown").on_node("n1");
    let mut site = Site::new();
    assert_eq!(site.sees(600, &[full(91), backend]), ["+backend-down fast, +device-full d1 n2"]);
    assert_eq!(site.sees(600, &[down("n2"), unknown]), ["+node-down n2, +state-unknown n1"]);

    site.view = View::Nothing;
    assert_eq!(site.sees(600, &[]), NONE);

    site.view = View::Complete;
    assert_eq!(site.sees(600, &[full(91)]), ["-backend-down fast, -node-down n2, -state-unknown n1"]);
}

#[test]
fn findings_of_the_store_end_while_the_database_is_down() {
    let outage = [
        Code::CONTROL_PLANE_DOWN.finding("the control plane is down: no database").on_node("n2"),
        Code::STATE_UNKNOWN.finding("whether volumes and servers are protected is unknown").on_node("n2"),
    ];
    let mut site = Site::new();
    site.sees(600, &[&outage[..], &[full(91), Code::REPAIR_PENDING.finding("Wait.")]].concat());
    assert_eq!(site.sees(600, &outage), ["-device-full d1 n2, -repair-pending"]);
}

#[test]
fn a_successor_repeats_nothing_and_sends_the_end() {
    let mut first = Site::new();
    first.sees(600, &[full(91)]);

    let mut second = first.successor();
    assert_eq!(second.sees(600, &[full(91), down("n1")]), ["+node-down n1"]);
    assert_eq!(second.sees(600, &[down("n1")]), ["-device-full d1 n2"]);

    // The first returns with its outdated copy.
    second.ledger.merge(first.ledger, second.time());
    assert_eq!(second.sees(600, &[]), ["-node-down n1"]);
}

#[test]
fn the_findings_of_both_sides_of_a_partition_end() {
    let mut alone = Site { view: View::Minority, ..Site::new() };
    let mut majority = Site::new();
    assert_eq!(alone.sees(600, &[down("n2"), down("n3")]), ["+node-down n2, +node-down n3"]);
    assert_eq!(majority.sees(600, &[down("n1")]), ["+node-down n1"]);

    majority.ledger.merge(alone.ledger, majority.time());
    assert_eq!(majority.sees(600, &[]), ["-node-down n1, -node-down n2, -node-down n3"]);
}

#[test]
fn a_finding_that_ends_while_deliveries_fail_is_still_reported() {
    let mut site = Site { can_deliver: false, ..Site::new() };
    site.sees(600, &[down("n2"), down("n3")]);
    site.sees(600, &[down("n3")]);

    site.can_deliver = true;
    assert_eq!(site.sees(600, &[down("n3")]), ["+node-down n3, -node-down n2"]);
}

#[test]
fn a_crowd_of_findings_makes_one_alert_and_hides_no_other_kind() {
    let mut findings = Vec::from_iter((0..2 * MAX_ENTRIES).map(|number| down(&format!("x{number}"))));
    let mut site = Site::new();
    assert_eq!(site.sees(120, &findings).len(), 1);
    assert_eq!(site.ledger.open().count(), MAX_ENTRIES);

    findings.push(full(91));
    assert_eq!(site.sees(120, &findings), ["+device-full d1 n2"]);
    let ends = site.sees(120, &[]);
    assert_eq!((ends.len(), ends[0].split(", ").count()), (1, MAX_ENTRIES + 1));
}

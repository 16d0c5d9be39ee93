//! `kodiak cluster dispersion`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use kodiak_cluster::message::NodeStatus;
use serde::Serialize;
use serde_json::json;

use crate::command::{Command, Context, Effect, Outcome};
use crate::config::data;
use crate::config::settings::Settings;
use crate::dispersion::{Assessment, Found, assess, wanted};
use crate::operator::Operator;
use crate::output::say;
use crate::placement;
use crate::report::Losses;

const EXAMPLES: &str = "Examples:
  kodiak cluster dispersion --data /srv/kodiak
  kodiak cluster dispersion --data /srv/kodiak --json
Queries every device. Exit codes:
  0  every replica is in place
  1  the command failed, for example because no node responded
  2  some replicas are missing, but every partition is available
  3  some partitions are unavailable, or objects are lost";

/// Partitions that are named, of each ring.
const NAMED: usize = 10;
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Check that every replica is on its assigned device.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct DispersionReport {}

impl Command for DispersionReport {
    const NAME: &'static str = "cluster dispersion";

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        report(context.folder())
    }
}

/// Prints which replicas are where the rings want them.
fn report(folder: &Path) -> Result<Outcome> {
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let losses = losses(&operator);
    let map = operator.map().clone();
    let answers = operator.holdings();
    let failed = failed_devices(&operator);
    let (mut found, mut silent, mut behind) = (Found::new(), Vec::new(), Vec::new());
    for (member, answer) in map.members.iter().zip(&answers) {
        match answer {
            Ok((placed, holdings)) => {
                if *placed != map.epoch {
                    behind.push(format!("{} goes by map {placed}", member.name));
                }
                let has_failed =
                    |device: &str| failed.iter().any(|it| it.node == member.name && it.device == device);
                for holding in holdings.iter().filter(|holding| !has_failed(&holding.device)) {
                    found.entry((&member.name, &holding.device)).or_default().push(holding);
                }
            }
            Err(problem) => silent.push((member.name.as_str(), problem.as_str())),
        }
    }
    let wanted = wanted(&map.placement(placement::key(&Settings::load(&folder.join(data::CONFIG))?)?)?);
    let rings: Vec<Assessment> = wanted.iter().map(|wanted| assess(wanted, &found)).collect();
    let verdict = Verdict::of(&rings);
    say!("map {}: {} of {} nodes responded", map.epoch, answers.len() - silent.len(), answers.len());
    silent.iter().for_each(|(node, problem)| say!("  {node} is unavailable: {problem}"));
    failed.iter().for_each(|it| say!("  device {} of {} has FAILED", it.device, it.node));
    behind.iter().for_each(|who| say!("  {who}: retry shortly"));
    rings.iter().for_each(|ring| say!("{}", describe(ring)));
    if verdict.missing > 0 || losses.lost == 0 && !losses.check_pending {
        say!("{}", verdict.text());
    }
    let pending = losses.check_pending.then(|| "Objects may be lost: the check has not finished.".to_owned());
    losses.alarm().or(pending).inspect(|text| say!("{text}"));

    let exit_code = match verdict {
        Verdict { unavailable: 1.., .. } => 3,
        _ if losses.lost > 0 => 3,
        _ if losses.check_pending => 2,
        Verdict { missing: 1.., .. } => 2,
        Verdict { .. } => 0,
    };
    let silent =
        Vec::from_iter(silent.iter().map(|(node, problem)| json!({ "node": node, "problem": problem })));
    let value = json!({
        "epoch": map.epoch.0, "silent": silent, "failed": failed, "behind": behind, "rings": rings,
        "missing": verdict.missing, "unavailable": verdict.unavailable, "objects": losses,
    });
    Outcome::with_code(exit_code, value)
}

/// Gives a pending check a moment, unless it has to wait for a device.
fn losses(operator: &Operator) -> Losses {
    let begun = Instant::now();
    loop {
        let losses = Losses::of(&operator.reports());
        let is_complete =
            |status: &NodeStatus| status.devices.iter().all(|device| !device.failed && device.missing == 0);
        let can_run = || operator.statuses().iter().all(|status| status.as_ref().is_ok_and(is_complete));
        if !losses.check_pending || begun.elapsed() > CHECK_TIMEOUT || !can_run() {
            return losses;
        }
        std::thread::sleep(Duration::from_millis(250));
    }
}

/// A failed device. Its index may still list replicas, but they do not count.
#[derive(Serialize)]
struct Failed {
    node: String,
    device: String,
}

fn failed_devices(operator: &Operator) -> Vec<Failed> {
    let mut failed = Vec::new();
    for status in operator.statuses().into_iter().flatten() {
        let devices = status.devices.into_iter().filter(|device| device.failed);
        failed.extend(devices.map(|device| Failed { node: status.name.clone(), device: device.name }));
    }
    failed
}

/// A line for `kodiak cluster status`, or nothing if every partition has a quorum.
pub fn describe_lost_quorum(partitions: usize) -> String {
    match partitions {
        0 => String::new(),
        _ => format!(
            "\nNO QUORUM for {partitions} partitions: their requests return 503 until the replicas are back \
             or backfilled"
        ),
    }
}

/// What all rings come to.
struct Verdict {
    missing: u64,
    unavailable: usize,
}

impl Verdict {
    fn of(rings: &[Assessment]) -> Verdict {
        let missing = |ring: &Assessment| {
            let counts = ring.missing.iter().enumerate();
            counts.map(|(missing, partitions)| missing as u64 * u64::from(*partitions)).sum::<u64>()
        };
        Verdict {
            missing: rings.iter().map(missing).sum(),
            unavailable: rings.iter().map(|ring| ring.unavailable.len()).sum(),
        }
    }

    fn text(&self) -> String {
        match self {
            Verdict { unavailable: 0, missing: 0 } => "Every replica is in place.".into(),
            Verdict { unavailable: 0, missing } => {
                format!("{missing} replicas are missing; every partition is still available.")
            }
            Verdict { unavailable, missing } => format!(
                "{unavailable} partitions are unavailable and {missing} replicas are missing: restart the \
                 nodes that are down, replace failed devices and wait for backfill (`kodiak cluster status --jobs`)."
            ),
        }
    }
}

fn describe(ring: &Assessment) -> String {
    let counts = ring.missing.iter().enumerate().skip(1).filter(|(_, partitions)| **partitions > 0);
    let missing: String =
        counts.map(|(missing, partitions)| format!(", {partitions} missing {missing} replica(s)")).collect();
    let mut text = format!(
        "{:24} {} partitions, {} each: {} complete{missing}",
        ring.ring,
        ring.partitions,
        crate::text::count(ring.replicas, "replica"),
        ring.missing[0]
    );
    for (count, what) in [
        (u64::from(ring.differing), "currently out of sync"),
        (u64::from(ring.same_machine), "with two replicas on one node"),
        (u64::from(ring.same_zone), "with two replicas in one zone"),
        (ring.held_for_others, "handoff replicas"),
    ] {
        if count > 0 {
            text += &format!("; {count} {what}");
        }
    }
    if !ring.unavailable.is_empty() {
        let named: Vec<String> = ring.unavailable.iter().take(NAMED).map(u32::to_string).collect();
        let more = ring.unavailable.len().saturating_sub(NAMED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        text += &format!("\n    fewer than {} replicas: partitions {}{more}", ring.needed, named.join(", "));
    }
    text
}

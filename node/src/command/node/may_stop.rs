//! `kodiak node may-stop`: whether reads and writes go on without a node.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use serde::Serialize;

use crate::command::cluster::watch::parse_timeout;
use crate::command::context::own_node;
use crate::command::{Command, Context, Effect, Needs, Outcome};
use crate::config::layers::salvage;
use crate::config::settings::Settings;
use crate::health::gather;
use crate::health::stop::{StopVerdict, may_stop_with_servers};
use crate::maintenance::{Duties, NodeStatus, Question};
use crate::operator::Operator;
use crate::output::redirect::pause;
use crate::output::{complain, say};
use crate::report::Phase;

const EXAMPLES: &str = "Examples:
  kodiak node may-stop n2
  kodiak node may-stop --wait 10m && systemctl restart kodiak

The answer reserves nothing, so ask for one node at a time. A yes names what would pause or fail over. A node in
maintenance may stop only once it serves none of that.

Exit codes:
  0  the node may stop
  1  the command failed
  2  the node may not stop";

const RETRY: Duration = Duration::from_secs(1);
/// How long the question may delay `kodiak down`. A peer that hangs takes up to 5 s of it.
const WARNING_TIMEOUT: Duration = Duration::from_secs(10);

/// Check whether reads and writes would go on without a node.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct MayStop {
    /// Node name. Default: the local node.
    name: Option<String>,
    /// Keep asking for this long, such as `10m`, until the node may stop.
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    wait: Option<Duration>,
}

impl Command for MayStop {
    const NAME: &'static str = "node may-stop";
    const NEEDS: Needs = Needs::Settings;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        let name =
            self.name.as_deref().map_or_else(|| own_node(&settings, "`kodiak node may-stop NAME`"), Ok)?;

        // Nothing can take over from a standalone node.
        let wait = self.wait.filter(|_| settings.cluster.folder.is_some()).unwrap_or_default();
        let begun = Instant::now();
        let mut shown = Vec::new();
        let (verdict, serves) = loop {
            let asked = Instant::now();
            let mut verdict = assess(context.folder(), &settings, name)?;
            let status = maintenance_status(&settings, name);
            if let Some(status) =
                status.as_ref().filter(|it| it.maintenance.is_away() && !it.serves.is_nothing())
            {
                verdict.may_stop = false;
                verdict.reasons.push(format!(
                    "It is {}, but still serves {}.",
                    Phase::Maintenance,
                    status.serves
                ));
            }
            if verdict.may_stop || begun.elapsed() >= wait {
                break (
                    verdict,
                    status.map(|status| status.serves).filter(|serves| !serves.list().is_empty()),
                );
            }
            if verdict.reasons != shown {
                complain(format_args!("Waiting:{}", list(&verdict)));
                shown = verdict.reasons;
            }
            // The assessment competes with the repair.
            pause(RETRY.max(asked.elapsed()))?;
        };

        if verdict.may_stop {
            say!("Node {name} may stop.");
        } else {
            say!("Node {name} may not stop:{}", list(&verdict));
        }
        if let Some(serves) = serves.as_ref().filter(|_| verdict.may_stop) {
            complain(format_args!(
                "It serves {serves}. To avoid a pause, first run: kodiak maintenance start {name}"
            ));
        }
        Outcome::with_code(if verdict.may_stop { 0 } else { 2 }, Answer { verdict, serves })
    }
}

#[derive(Serialize)]
struct Answer {
    #[serde(flatten)]
    verdict: StopVerdict,
    /// What would pause or fail over.
    #[serde(skip_serializing_if = "Option::is_none")]
    serves: Option<Duties>,
}

/// `None` for a standalone node, and for a member that does not say.
fn maintenance_status(settings: &Settings, name: &str) -> Option<NodeStatus> {
    let operator = Operator::at(settings.cluster.folder.as_deref()?, &settings.cluster, None).ok()?;
    operator.query(operator.map().member(name)?, Question::Status.query())
}

/// Warns if the cluster cannot spare the member in `folder`. Stopping a standalone node is an obvious outage.
pub fn warn_before_stop(folder: &Path) {
    let settings = salvage::settings(folder);
    let Some(settings) = settings.filter(|settings| settings.cluster.folder.is_some()) else { return };

    let folder = folder.to_owned();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || _ = sender.send(assess(&folder, &settings, &settings.cluster.node)));

    match receiver.recv_timeout(WARNING_TIMEOUT) {
        Ok(Ok(verdict)) if verdict.may_stop => {}
        Ok(Ok(verdict)) => {
            complain(format_args!("Warning: requests can fail while this node is down:{}", list(&verdict)));
        }
        Ok(Err(error)) => {
            complain(format_args!("Warning: cannot tell whether the cluster can spare this node: {error:#}"));
        }
        Err(_) => complain(format_args!(
            "Warning: cannot tell within {} s whether the cluster can spare this node. Check `kodiak status`.",
            WARNING_TIMEOUT.as_secs()
        )),
    }
}

fn assess(folder: &Path, settings: &Settings, name: &str) -> Result<StopVerdict> {
    let (placement, nodes) = gather(folder, settings)?;
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    ensure!(names.contains(&name), "there is no node {name}. The nodes are: {}", names.join(", "));
    may_stop_with_servers(settings, &placement, &nodes, name)
}

fn list(verdict: &StopVerdict) -> String {
    verdict.reasons.iter().flat_map(|reason| ["\n  ", reason.as_str()]).collect()
}

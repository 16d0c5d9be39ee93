//! `kodiak cluster restart`. It runs in the caller's process, because no node outlasts it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use kodiak_node::command::cluster::watch::parse_timeout;
use kodiak_node::command::{Request, client, maintenance};
use kodiak_node::destination::{Choice, Destination};
use kodiak_node::maintenance::NodeStatus;
use kodiak_node::output::{say, with_causes};
use serde::Deserialize;
use serde_json::json;

const POLL: Duration = Duration::from_secs(1);

pub const EXAMPLES: &str = "Example: kodiak cluster restart
Each node checks its program file and its settings, waits until the cluster can spare it, and starts that file again.
The next node follows once it is ready and has no new problem. Guests keep running, and their disks pause while
their own node restarts. If the command is interrupted, no further node restarts.";

/// See `kodiak cluster restart --help`.
#[derive(Args, Debug)]
pub struct Restart {
    /// How long to wait for each node, before and after its restart.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    choice: Choice,
}

#[derive(Deserialize)]
struct Cluster {
    responding_node: String,
    nodes: Vec<NodeStatus>,
}

fn look(destination: &Destination) -> Result<Cluster> {
    client::ask(destination, &Request::new::<maintenance::Status>(json!({})))
}

pub fn run(arguments: Restart) -> Result<()> {
    let destination = arguments.choice.resolve()?;
    let Cluster { responding_node, mut nodes } = look(&destination)?;
    if let Some(NodeStatus { node, unready, .. }) = nodes.iter().find(|it| it.process.is_none()) {
        bail!("no node was restarted, because of {node}: {}", unready.as_deref().unwrap_or("it is down"));
    }
    // If the new version is broken, the node that tells the operator so is still there.
    nodes.sort_by_key(|it| it.node == responding_node);

    for (position, before) in nodes.iter().enumerate() {
        let after = restart(&destination, before, arguments.timeout).with_context(|| {
            let waiting: Vec<&str> = nodes[position + 1..].iter().map(|it| it.node.as_str()).collect();
            match waiting.as_slice() {
                [] => format!("stopped at {}, the last node", before.node),
                waiting => format!("stopped at {}, before {}", before.node, waiting.join(", ")),
            }
        })?;
        say!("{} is ready, and runs Kodiak {}.", after.node, after.version);
    }
    say!("Every node has restarted.");
    Ok(())
}

fn restart(destination: &Destination, before: &NodeStatus, timeout: Duration) -> Result<NodeStatus> {
    say!("Restarting {}...", before.node);
    let parameters = json!({ "node": before.node, "wait": timeout.as_secs().to_string() });
    client::ask::<serde_json::Value>(destination, &Request::new::<maintenance::Restart>(parameters))?;

    let begun = Instant::now();
    loop {
        sleep(POLL);
        let problem = match look(destination).and_then(|cluster| restarted(cluster, before)) {
            Ok(after) => return Ok(after),
            Err(error) => with_causes(&error),
        };
        ensure!(
            begun.elapsed() < timeout,
            "after {} s, {problem}. See `kodiak logs` there",
            timeout.as_secs()
        );
    }
}

/// Fails unless the node has a new process that is ready, and has no problem that it did not have before.
fn restarted(cluster: Cluster, before: &NodeStatus) -> Result<NodeStatus> {
    let after =
        cluster.nodes.into_iter().find(|it| it.node == before.node).context("it has left the cluster")?;
    ensure!(after.process != before.process, "its old process still runs");
    let new_problem = after.problems.iter().find(|problem| !before.problems.contains(problem));
    if let Some(problem) = after.unready.as_ref().or(new_problem) {
        bail!("it is not ready: {problem}");
    }
    Ok(after)
}

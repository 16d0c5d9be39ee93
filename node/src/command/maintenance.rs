//! `kodiak maintenance`, and a node's part in `kodiak cluster restart` and `kodiak cluster shutdown`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kodiak_compute::Compute;
use serde_json::json;

use super::cluster::watch::parse_timeout;
use super::context::own_node;
use super::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::maintenance::{Maintenance, NodeStatus, describe_remaining};
use crate::output::redirect::{pause, until_cancelled};
use crate::output::{complain, say, with_causes};
use crate::text::{printable, table};
use crate::{audit, process};

const START: &str = "Example: kodiak maintenance start n2
Guests are live-migrated, and stopped servers stay. The node keeps storing objects. It stays in maintenance across
reboots, until `kodiak maintenance end`. The exit status is 1 if something stays, or if the node may not stop.
If the command is interrupted, the node continues.";
const END: &str = "Example: kodiak maintenance end n2
This also enables a host that `kodiak host drain` has disabled. The exit status is 1 if a server has not returned.";
const RESTART: &str = "Example: kodiak node restart --node n2
The node starts its program file again, so it gets a new version and new settings. Guests keep running. The command
returns before the restart. To restart all nodes in turn, use `kodiak cluster restart`.";
const SHUTDOWN: &str = "Example: kodiak cluster shutdown --yes && sudo poweroff
The servers that were running start again with their nodes. The exit status is 1 if something may still run.";

fn tell(line: String) {
    complain(format_args!("{line}"));
}

fn until_done<T>(context: &Context, work: impl Future<Output = Result<T>>) -> Result<T> {
    context.block_on(async {
        tokio::select! {
            result = Box::pin(work) => result,
            cancelled = until_cancelled() => Err(cancelled),
        }
    })
}

/// The machine that a command names.
enum Machine {
    ThisNode(Arc<Maintenance>),
    JoinedHost(Compute),
}

impl Machine {
    /// The runner has passed a command for another member on.
    fn find(context: &Context, name: Option<&str>, command: &str) -> Result<(String, Machine)> {
        let maintenance = context.runner()?.maintenance()?;
        let settings = context.settings()?;
        let name =
            name.map_or_else(|| own_node(&settings, &format!("`kodiak {command} NAME`")), Ok)?.to_owned();
        if name == maintenance.name() {
            return Ok((name, Machine::ThisNode(maintenance)));
        }

        let compute = maintenance.services()?.compute;
        match compute {
            Some(compute)
                if context.block_on(async { Ok(compute.joined_hosts().await?) })?.contains(&name) =>
            {
                Ok((name, Machine::JoinedHost(compute)))
            }
            _ => bail!("there is no machine {name:?}. See `kodiak cluster status` and `kodiak host list`"),
        }
    }
}

fn list(heading: &str, lines: &[String]) {
    if !lines.is_empty() {
        say!("{heading}\n  {}", lines.join("\n  "));
    }
}

/// Move everything off a machine, so that it can stop without an outage.
#[derive(Args, Debug)]
#[command(after_help = START)]
pub struct Start {
    /// A node or a joined host. Default: the local node.
    name: Option<String>,
}

impl Command for Start {
    const NAME: &'static str = "maintenance start";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::MovesServers
    }

    fn own_machine(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let (name, machine) = Machine::find(context, self.name.as_deref(), Self::NAME)?;
        let started = until_done(context, async {
            Ok(match machine {
                Machine::ThisNode(maintenance) => {
                    let (remaining, verdict) = maintenance.start(&mut tell).await?;
                    (remaining, verdict.reasons)
                }
                Machine::JoinedHost(compute) => {
                    let mut progress = |event| tell(printable(&format!("Server {event}")));
                    (describe_remaining(&compute.begin_maintenance(&name, &mut progress).await?), Vec::new())
                }
            })
        });
        let (remaining, reasons) = audit::report(&context.settings()?, "StartMaintenance", &name, started)?;

        let may_stop = remaining.is_empty() && reasons.is_empty();
        if may_stop {
            say!("{name} is in maintenance, and may stop. Afterwards, run: kodiak maintenance end {name}");
        } else {
            say!("{name} is in maintenance, but may not stop yet.");
            list("These have not moved:", &remaining);
            list("The cluster cannot spare it:", &reasons);
            say!("Correct that and run this command again, or run: kodiak maintenance end {name}");
        }
        let value = json!({ "may_stop": may_stop, "remaining": remaining, "reasons": reasons });
        Outcome::with_code((!may_stop).into(), value)
    }
}

/// Put a machine back into service, and bring its guests back.
#[derive(Args, Debug)]
#[command(after_help = END)]
pub struct End {
    /// A node or a joined host. Default: the local node.
    name: Option<String>,
}

impl Command for End {
    const NAME: &'static str = "maintenance end";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::MovesServers
    }

    fn own_machine(&self) -> Option<&str> {
        self.name.as_deref()
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let (name, machine) = Machine::find(context, self.name.as_deref(), Self::NAME)?;
        let ended = until_done(context, async {
            match machine {
                Machine::ThisNode(maintenance) => maintenance.end(&mut tell).await,
                Machine::JoinedHost(compute) => {
                    ensure!(compute.is_host_up(&name).await?, "host {name} is down. Start it first");
                    compute.end_drain(&name).await?;
                    let mut progress = |event| tell(printable(&format!("Server {event}")));
                    Ok(describe_remaining(&compute.end_maintenance(&name, &mut progress).await?))
                }
            }
        });
        let remaining = audit::report(&context.settings()?, "EndMaintenance", &name, ended)?;

        say!("{name} is in service.");
        list("These have not returned, and keep running where they are:", &remaining);
        Outcome::with_code((!remaining.is_empty()).into(), json!({ "remaining": remaining }))
    }
}

/// Move everything off this machine before it shuts down. The package's systemd unit runs this.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak maintenance before-reboot; kodiak down; sudo reboot
It gives up if the cluster cannot spare the node, or if another node is stopping too. The node's next start brings the
guests back.")]
pub struct BeforeReboot {
    /// Give up after this long.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_timeout)]
    timeout: Duration,
}

impl Command for BeforeReboot {
    const NAME: &'static str = "maintenance before-reboot";
    const NEEDS: Needs = Needs::Node;
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::MovesServers
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let maintenance = context.runner()?.maintenance()?;
        let name = maintenance.name();
        // The machine shuts down in any case, so giving up is no failure.
        let remaining = match until_done(context, maintenance.prepare_reboot(self.timeout, &mut tell)) {
            Ok(remaining) => remaining,
            Err(error) => {
                let reason = with_causes(&error);
                say!("Whatever {name} still serves stops with it: {}.", reason.trim_end_matches('.'));
                return Outcome::of(json!({ "gave_up": reason }));
            }
        };
        if remaining.is_empty() {
            say!("{name} may reboot.");
        }
        list(&format!("These stop with {name}:"), &remaining);
        Outcome::of(json!({ "remaining": remaining }))
    }
}

/// Show which nodes are in maintenance, and what each one serves.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak maintenance status")]
pub struct Status {}

impl Command for Status {
    const NAME: &'static str = "maintenance status";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let maintenance = context.runner()?.maintenance()?;
        let mut nodes = context.block_on(async { Ok(maintenance.statuses().await) })?;
        nodes.sort_by(|a, b| a.node.cmp(&b.node));

        let row = |it: &NodeStatus| {
            let state = match (it.process, it.maintenance.phase, &it.unready) {
                (None, ..) => return [it.node.clone(), "no response".into(), "-".into()],
                (_, Some(phase), _) => phase.to_string(),
                (_, None, Some(_)) => "not ready".into(),
                (_, None, None) => "in service".into(),
            };
            [it.node.clone(), state, it.serves.to_string()]
        };
        say!("{}", table(["NODE", "STATE", "SERVES"], nodes.iter().map(row)));
        for NodeStatus { node, maintenance, .. } in &nodes {
            list(&format!("{node} is working on:"), maintenance.step.as_slice());
            list(&format!("{node} could not move:"), &maintenance.remaining);
        }
        Outcome::of(json!({ "responding_node": maintenance.name(), "nodes": nodes }))
    }
}

/// Restart one node's process, once the cluster can spare it.
#[derive(Args, Debug)]
#[command(after_help = RESTART)]
pub struct Restart {
    /// How long to wait until the cluster can spare the node.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_timeout)]
    wait: Duration,
}

impl Command for Restart {
    const NAME: &'static str = "node restart";
    const NEEDS: Needs = Needs::Node;
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let maintenance = context.runner()?.maintenance()?;
        let name = maintenance.name();
        ensure!(!maintenance.is_shutting_down(), "the cloud is shutting down");
        process::check_next_start(&context.config)
            .with_context(|| format!("{name} would not start again"))?;

        let begun = Instant::now();
        let mut shown = Vec::new();
        while context.settings()?.cluster.folder.is_some() {
            let verdict = context.block_on(maintenance.verdict_without(Vec::new()))?;
            if verdict.may_stop {
                break;
            }
            let reasons = verdict.reasons.join("\n  ");
            ensure!(begun.elapsed() < self.wait, "the cluster cannot spare {name}:\n  {reasons}");
            if std::mem::replace(&mut shown, verdict.reasons) != shown {
                complain(format_args!("Waiting until the cluster can spare {name}:\n  {reasons}"));
            }
            pause(Duration::from_secs(1))?;
        }

        audit::report(&context.settings()?, "RestartNode", name, anyhow::Ok(()))?;
        process::restart_after_stop();
        let _in_runtime = context.runner()?.runtime.enter();
        maintenance.stop_soon();
        say!("{name} is restarting.");
        Ok(Outcome::default())
    }
}

/// Shut down all guests, services, databases and nodes in order, without any failover.
#[derive(Args, Debug)]
#[command(after_help = SHUTDOWN)]
pub struct Shutdown {
    /// Do not ask for confirmation. Required without a terminal.
    #[arg(long, short)]
    yes: bool,
}

impl Command for Shutdown {
    const NAME: &'static str = "cluster shutdown";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::MovesServers
    }

    fn own_machine(&self) -> Option<&str> {
        // No member has this name. It only keeps a profile from using the shared address.
        Some("")
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        ensure!(self.yes, "nothing was changed: add --yes to confirm");
        let maintenance = context.runner()?.maintenance()?;
        audit::report(&context.settings()?, "ShutDownCloud", "", anyhow::Ok(()))?;
        let problems =
            context.block_on(async { Ok(Box::pin(maintenance.shut_down_cloud(&mut tell)).await) })?;

        if problems.is_empty() {
            say!("The cloud is shut down. Its machines can be powered off.");
        }
        list("The shutdown is incomplete:", &problems);
        Outcome::with_code((!problems.is_empty()).into(), json!({ "problems": problems }))
    }
}

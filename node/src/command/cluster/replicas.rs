//! `kodiak cluster set-replicas`.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kodiak_cluster::change::{RecordCount, ReplicaCount};
use kodiak_cluster::message::CallError;
use kodiak_cluster::{ClusterMap, Home, Peer, Response, TlsPeers};
use kodiak_storage_api::{PolicyIndex, Protection};

use super::{protect, records};
use crate::command::device::change_running;
use crate::command::{Command, Context, Effect, Outcome};
use crate::config::data;
use crate::config::settings::Settings;
use crate::local::DeviceChange;
use crate::operator::{self, Operator};
use crate::output::say;
use crate::review::Review;
use crate::review::raise::Raise;

const EXAMPLES: &str = "Examples:
  kodiak cluster set-replicas 3 --data /srv/kodiak
  kodiak cluster set-replicas 3 --policy Policy-0
  kodiak cluster set-replicas 5 --records --policy Policy-0
Safe to run under load. To grow from one replica, join the new nodes, run this command, then start the nodes.
They receive the new replicas, and the existing ones stay in place. A finished raise cannot be taken back.";

/// Increase the replica count of accounts, containers and objects.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct SetReplicas {
    /// New replica count, 1 to 16. Limited to the number of devices until more are added.
    #[arg(value_parser = clap::value_parser!(u16).range(1..=16))]
    replicas: u16,
    /// Storage policy to change along with accounts and containers. Repeatable. Default: all replicated
    /// policies.
    #[arg(long, value_name = "NAME")]
    policy: Vec<String>,
    /// Raise only the records and small objects of these policies, which may be erasure-coded. Version 0.3.0 cannot
    /// read the rings afterwards.
    #[arg(long, requires = "policy")]
    records: bool,
    /// Raise the count even if the further replicas may not fit.
    #[arg(long)]
    force: bool,
}

impl Command for SetReplicas {
    const NAME: &'static str = "cluster set-replicas";

    fn effect(&self) -> Effect {
        Effect::MovesData
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        raise(context.folder(), self).map(Outcome::from)
    }
}

/// Records the count in the map. The cluster then grows the rings by itself.
fn raise(folder: &Path, arguments: SetReplicas) -> Result<()> {
    let SetReplicas { replicas, policy: policies, records, force } = arguments;
    if records {
        return set_records(folder, RecordCount::new(replicas, policies), force);
    }
    let review = Review::gather(folder)?;
    let is_replicated = |name: &String| {
        review.placement.find_policy(name).is_some_and(|(_, it)| it.protection == Protection::Replicated)
    };
    // The first policy follows the strongest one.
    let is_selected = |index: PolicyIndex, name: &str| {
        index.0 == 0 && policies.iter().any(is_replicated)
            || policies.is_empty()
            || policies.iter().any(|it| it.eq_ignore_ascii_case(name))
    };
    let whole = review.placement.policies().filter(|(index, it)| {
        it.protection == Protection::Replicated
            && it.ring.replicas() <= replicas.into()
            && is_selected(*index, &it.name)
    });
    let raise = Raise { replicas, whole: whole.map(|(index, _)| index).collect(), records: Vec::new() };
    records::check_raise(&review, &raise, force)?;

    set(folder, ReplicaCount { replicas, policies })?;
    protect::report(folder)
}

fn set_records(folder: &Path, count: RecordCount, force: bool) -> Result<()> {
    let review = Review::gather(folder)?;
    let raise = records::plan(&review, &count)?;
    records::check_raise(&review, &raise, force)?;
    records::raise(folder, count)?;
    protect::report(folder)
}

/// Like [`set`], but prints nothing to standard output.
pub(super) fn request(folder: &Path, count: ReplicaCount) -> Result<()> {
    if Settings::load(&folder.join(data::CONFIG))?.cluster.folder.is_none() {
        return set(folder, count);
    }
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    propose(folder, &operator, &count)
}

/// On a standalone node, this returns when the replicas have been backfilled.
pub(super) fn set(folder: &Path, count: ReplicaCount) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    if settings.cluster.folder.is_none() {
        ensure!(
            change_running(folder, &settings, DeviceChange::SetReplicas(count))?,
            crate::local::NOT_RUNNING
        );
        return Ok(());
    }
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    if count.apply(operator.map())?.is_some() {
        propose(folder, &operator, &count)?;
        operator.refresh()?;
    }
    // The node that responded may not have learned the new map yet.
    let expected = count.apply(operator.map())?;
    let map = expected.as_ref().unwrap_or(operator.map());
    say!("Map {}:", map.epoch);
    for (name, file, wanted) in map.rings() {
        match file.ring()?.replicas() {
            current if current < usize::from(wanted) => say!("  {name} ring: {current} -> {wanted} replicas"),
            current => say!("  {name} ring: {}", crate::text::count(current, "replica")),
        }
    }
    if let Some(note) = shortage(map, usize::from(count.replicas)) {
        say!("{note}");
    }

    Ok(())
}

/// Sends the count to the first voter that can take it, starting with this node.
fn propose(folder: &Path, operator: &Operator, count: &ReplicaCount) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let home = settings.cluster.folder.context("cluster.folder is missing in the configuration")?;
    let credentials = Home::new(&home).open(&operator.node)?.credentials;
    let (peers, runtime) = (
        TlsPeers::with_addresses(operator.map().cluster, credentials.client()?, settings.cluster.peers),
        operator::runtime()?,
    );
    let mut voters: Vec<_> = operator.map().voters().collect();
    voters.sort_by_key(|voter| voter.name != operator.node);
    let mut failures = Vec::new();
    for voter in voters {
        let peer = Peer { name: voter.name.clone(), address: voter.address, key: Some(voter.key) };
        match runtime.block_on(peers.set_replicas(&peer, count.clone())) {
            Ok(Response::Done(_)) => return Ok(()),
            Ok(Response::Refused(refusal)) => return Err(refusal.into()),
            Ok(_) => failures.push(format!("{}: unexpected response", peer.name)),
            Err(CallError(error)) => failures.push(format!("{}: {error}", peer.name)),
        }
    }
    bail!("no voting node accepted the replica count ({})", failures.join("; "))
}

/// Explains why the replicas cannot have a node each yet.
fn shortage(map: &ClusterMap, replicas: usize) -> Option<String> {
    let devices: Vec<usize> =
        map.active().map(|member| member.devices.iter().filter(|device| device.weight > 0).count()).collect();
    let (nodes, devices) =
        (devices.iter().filter(|count| **count > 0).count(), devices.iter().sum::<usize>());
    let waiting = map.members.iter().filter(|member| !member.has_started());
    let waiting = waiting.map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    if nodes >= replicas {
        None
    } else if !waiting.is_empty() {
        Some(format!("The new replicas wait for {waiting}. Run `kodiak up -d` there."))
    } else if devices < replicas {
        let replicas = crate::text::count(devices, "replica");
        Some(format!("The rings stop at {replicas}, one per device, until more devices are added."))
    } else {
        Some(format!("Some replicas share a node until the cluster has {replicas} nodes. It has {nodes}."))
    }
}

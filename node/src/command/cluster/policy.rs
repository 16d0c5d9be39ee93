//! `kodiak cluster policy`.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kodiak_cluster::{Change, ClusterMap, NewPolicy, Policy, PolicyUpdate};
use kodiak_storage_api::{ErasureCode, Mode, Protection};
use serde_json::{Value, json};

use super::protect;
use super::rings::Rings;
use crate::command::{Command, Context, Effect, Outcome};
use crate::config::data;
use crate::config::settings::Settings;
use crate::operator::Operator;
use crate::output::{complain, say};

const LIST: &str = "Examples:
  kodiak cluster policy list --data /srv/kodiak
  kodiak cluster policy list --data /srv/kodiak --json";
const ADD: &str = "Examples:
  kodiak cluster policy add two --replicas 2 --data /srv/kodiak
  kodiak cluster policy add cold --erasure 4+2 --data /srv/kodiak      needs six devices
  kodiak cluster policy add gold --replicas 3 --default --data /srv/kodiak
Accounts, containers and the policies with internal data get as many replicas as match the new policy: five for 4+2.
Of an erasure-coded policy with internal data, only the records and small objects get them.
If the node stops before `policy list` shows the policy, run the command again.
A container's policy is set at creation, by X-Storage-Policy or the S3 storage class. `kodiak bucket move` changes it.";
const SET: &str = "Examples:
  kodiak cluster policy set gold --default --data /srv/kodiak
  kodiak cluster policy set Policy-0 --deprecated true --data /srv/kodiak    allow no new containers
  kodiak cluster policy set gold --name fast --data /srv/kodiak
A policy's erasure code and mode cannot change. Add another policy, and use `kodiak bucket move` instead.";

/// List the storage policies.
#[derive(Args, Debug)]
#[command(after_help = LIST)]
pub struct List {}

/// Add a storage policy with its own ring.
#[derive(Args, Debug)]
#[command(after_help = ADD)]
pub struct Add {
    /// Policy name: letters, digits and '-'.
    name: String,
    /// Replica count.
    #[arg(long, required_unless_present = "erasure", conflicts_with = "erasure")]
    replicas: Option<u16>,
    /// Erasure code as DATA+PARITY fragments, such as 4+2. Small objects are replicated instead.
    #[arg(long)]
    erasure: Option<ErasureCode>,
    /// Keep the policy on the devices of this class. Default: on all devices.
    #[arg(long)]
    class: Option<String>,
    /// Behavior when an object's devices have no quorum: `strict` fails the request; `available` uses handoff
    /// devices, with weaker consistency. Cannot be changed later.
    #[arg(long, default_value = "strict", value_parser = mode)]
    mode: Mode,
    /// Make this the default policy for new containers.
    #[arg(long)]
    default: bool,
    /// Partition power: the ring has 2^N partitions. Default: that of the first policy.
    #[arg(long)]
    part_power: Option<u8>,
    /// Add the policy even if the further replicas may not fit.
    #[arg(long)]
    force: bool,
}

/// Rename a policy, deprecate it, or make it the default.
#[derive(Args, Debug)]
#[command(after_help = SET)]
pub struct Set {
    /// Policy name.
    name: String,
    /// New name for the policy.
    #[arg(long = "name")]
    rename: Option<String>,
    /// Whether the policy is deprecated. New containers cannot use a deprecated policy.
    #[arg(long)]
    deprecated: Option<bool>,
    /// Make this the default policy for new containers.
    #[arg(long)]
    default: bool,
}

fn mode(text: &str) -> Result<Mode, String> {
    match text {
        "strict" => Ok(Mode::Strict),
        "available" => Ok(Mode::Available),
        _ => Err("expected strict or available".into()),
    }
}

impl Command for List {
    const NAME: &'static str = "cluster policy list";

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        list(context.folder())
    }
}

impl Command for Add {
    const NAME: &'static str = "cluster policy add";

    fn effect(&self) -> Effect {
        Effect::MovesData
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        add(context.folder(), self).map(Outcome::from)
    }
}

impl Command for Set {
    const NAME: &'static str = "cluster policy set";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        set(context.folder(), self).map(Outcome::from)
    }
}

fn list(folder: &Path) -> Result<Outcome> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let listing = if settings.cluster.folder.is_some() {
        let mut operator = Operator::open(folder)?;
        // With everybody down the map of this machine's disk has to do.
        let _ = operator.refresh();
        Listing::of(operator.map())
    } else {
        Listing {
            epoch: 0,
            policies: Rings::load(&settings)?.policies(&settings),
            default: settings.default_policy()?,
        }
    };
    let indexes = (0..listing.policies.len()).filter(|index| listing.policies[*index].records_of().is_none());
    let mut policies = Vec::new();
    for index in indexes {
        say!("{}", describe(&listing, index)?);
        policies.push(describe_json(&listing, index)?);
    }
    Outcome::of(json!({ "epoch": listing.epoch, "policies": policies }))
}

/// The policies of a cluster or of a standalone node.
struct Listing {
    epoch: u64,
    policies: Vec<Policy>,
    default: u16,
}

impl Listing {
    fn of(map: &ClusterMap) -> Listing {
        Listing { epoch: map.epoch.0, policies: map.policies.clone(), default: map.default_policy }
    }

    fn record_ring(&self, index: usize) -> Option<&Policy> {
        self.policies.iter().find(|entry| entry.records_of() == Some(index))
    }
}

/// Copies or fragments that a policy's ring has now.
fn replicas(policy: &Policy) -> Result<usize> {
    Ok(policy.ring.ring()?.replicas())
}

fn marks(map: &Listing, index: usize) -> (bool, bool) {
    (usize::from(map.default) == index, map.policies[index].deprecated)
}

fn describe(map: &Listing, index: usize) -> Result<String> {
    let policy = &map.policies[index];
    let kept = match policy.protection {
        Protection::Replicated if replicas(policy)? < usize::from(policy.replicas) => {
            let current = crate::text::count(replicas(policy)?, "replica");
            format!("{current} ({} once there are enough devices)", policy.replicas)
        }
        Protection::Replicated => crate::text::count(policy.replicas.into(), "replica"),
        Protection::Erasure(code) => format!("erasure code {code}"),
    };
    let mark = match marks(map, index) {
        (true, _) => ", the default",
        (_, true) => ", deprecated: takes no new containers",
        (false, false) => "",
    };
    let mode = if policy.mode == Mode::Available { ", available" } else { "" };
    let class = policy.ring.ring()?.classes().limit().map(|class| format!(" on {class}")).unwrap_or_default();
    let records = match map.record_ring(index) {
        Some(entry) if replicas(entry)? < usize::from(entry.replicas) => {
            format!(", records growing from {} to {} replicas", replicas(entry)?, entry.replicas)
        }
        Some(entry) => format!(", records in {} replicas", replicas(entry)?),
        None => String::new(),
    };
    Ok(format!("{index:2} {:16} {kept}{class}{records}{mode}{mark}", policy.name))
}

fn describe_json(map: &Listing, index: usize) -> Result<Value> {
    let policy = &map.policies[index];
    let (default, deprecated) = marks(map, index);
    let erasure = match policy.protection {
        Protection::Replicated => None,
        Protection::Erasure(code) => Some(code.to_string()),
    };
    let record_replicas = match (map.record_ring(index), policy.protection) {
        (Some(entry), _) => replicas(entry)?,
        (None, Protection::Replicated) => replicas(policy)?,
        (None, Protection::Erasure(code)) => code.record_replicas().min(replicas(policy)?),
    };
    Ok(json!({
        "index": index, "name": policy.name, "default": default, "deprecated": deprecated, "erasure": erasure,
        "replicas": replicas(policy)?, "wanted_replicas": policy.replicas, "record_replicas": record_replicas,
        "mode": policy.mode, "class": policy.ring.ring()?.classes().limit(),
    }))
}

fn add(folder: &Path, arguments: Add) -> Result<()> {
    let Add { name, replicas, erasure, class, mode, default, part_power, force } = arguments;
    kodiak_storage_api::check_policy_name(&name).map_err(anyhow::Error::msg)?;
    warn_of_archive_class(&name);
    let protection = erasure.map_or(Protection::Replicated, Protection::Erasure);
    let new =
        NewPolicy { name, protection, replicas: replicas.unwrap_or_default(), part_power, default, mode };
    protect::add_policy(folder, new, class.as_deref(), force)?;
    if replicas.is_some_and(|replicas| replicas < 3) && mode == Mode::Strict {
        say!(
            "Writes need all devices of their partition. To keep writing while one is down, use at least 3 replicas."
        );
    }
    Ok(())
}

fn set(folder: &Path, arguments: Set) -> Result<()> {
    let Set { name, rename, deprecated, default } = arguments;
    ensure!(
        rename.is_some() || deprecated.is_some() || default,
        "nothing to change: specify --name, --deprecated or --default"
    );
    if let Some(name) = &rename {
        warn_of_archive_class(name);
    }
    let mut operator = Operator::open(folder)?;
    let update = PolicyUpdate { name: rename.clone(), deprecated, default };
    operator.change(Change::SetPolicy { name: name.clone(), update })?;
    show(&operator, &rename.unwrap_or(name))
}

fn warn_of_archive_class(name: &str) {
    if let Some(warning) = crate::layout::archive_class_warning(name) {
        complain(format_args!("Warning: {warning}"));
    }
}

pub(super) fn show(operator: &Operator, name: &str) -> Result<()> {
    let map = operator.map();
    let found = map.policies.iter().position(|policy| policy.name.eq_ignore_ascii_case(name));
    say!(
        "Map {}:{}",
        map.epoch,
        describe(&Listing::of(map), found.context("the policy is not in the newest map")?)?
    );
    Ok(())
}

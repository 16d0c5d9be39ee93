//! `kodiak cluster class`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytesize::ByteSize;
use clap::Args;
use kodiak_cluster::change::ClassChange;
use kodiak_ring::{ANY_CLASS, Ring};
use kodiak_storage_api::Placement;
use serde_json::json;

use crate::classes::{self, METADATA_RINGS, parse_assignment};
use crate::command::context::own_node;
use crate::command::device::change_running;
use crate::command::node::watch_hint;
use crate::command::{Command, Context, Effect, Outcome};
use crate::config::endpoints::data_option;
use crate::local::DeviceChange;
use crate::operator::Operator;
use crate::output::say;
use crate::placement;
use crate::review::Review;
use crate::{health, local};

const LIST: &str = "Example: kodiak cluster class list --data /srv/kodiak";
const SET: &str = "Examples:
  kodiak cluster class set --metadata ssd --policy Policy-0=hdd --dry-run
  kodiak cluster class set --device n2/d1=ssd      correct what the kernel reports
  kodiak cluster class set --policy Policy-0=any   use all devices again
Devices that have no class yet get the one that `class list` proposes. Data moves one replica at a time, and is served
meanwhile. A change is refused if it would not fit, or if any policy would survive fewer failures.";
const CLEAR: &str = "Example: kodiak cluster class clear --data /srv/kodiak
Version 0.3.0 cannot read rings with classes, so run this before a downgrade.";

/// Show the class of each device, of the metadata and of each policy.
#[derive(Args, Debug)]
#[command(after_help = LIST)]
pub struct List {}

/// Assign classes, and move the data to them.
#[derive(Args, Debug)]
#[command(after_help = SET)]
pub struct Set {
    /// Class of a device. NODE defaults to this node. Repeatable.
    #[arg(long, value_name = "[NODE/]NAME=CLASS", value_parser = parse_assignment, num_args = 1..)]
    device: Vec<(String, String)>,
    /// Class for accounts, buckets and listings, or `any`.
    #[arg(long, value_name = "CLASS")]
    metadata: Option<String>,
    /// Class for a storage policy, or `any`. Repeatable.
    #[arg(long, value_name = "NAME=CLASS", value_parser = parse_assignment)]
    policy: Vec<(String, String)>,
    #[command(flatten)]
    common: Common,
}

/// Remove all classes, and spread the data over all devices.
#[derive(Args, Debug)]
#[command(after_help = CLEAR)]
pub struct Clear {
    #[command(flatten)]
    common: Common,
}

/// The options of the commands that move data.
#[derive(Args, Debug)]
struct Common {
    /// Check the change and show its result, but do not make it.
    #[arg(long)]
    dry_run: bool,
    /// Skip the check of free space, which needs every node and device to be up and backfilled.
    #[arg(long)]
    force: bool,
}

impl Common {
    fn effect(&self) -> Effect {
        if self.dry_run { Effect::Reads } else { Effect::MovesData }
    }
}

impl Command for List {
    const NAME: &'static str = "cluster class list";

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        list(context.folder())
    }
}

impl Command for Set {
    const NAME: &'static str = "cluster class set";

    fn effect(&self) -> Effect {
        self.common.effect()
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        change(context.folder(), &self.common, |review| assignment(review, &self)).map(Outcome::from)
    }
}

impl Command for Clear {
    const NAME: &'static str = "cluster class clear";

    fn effect(&self) -> Effect {
        self.common.effect()
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        change(context.folder(), &self.common, removal).map(Outcome::from)
    }
}

/// By node and name.
fn devices(placement: &Placement) -> BTreeSet<(&str, &str)> {
    placement.rings().flat_map(Ring::devices).map(|it| (it.node.as_str(), it.name.as_str())).collect()
}

fn list(folder: &Path) -> Result<Outcome> {
    let review = Review::gather(folder)?;
    let placement = &review.placement;
    show(&review, placement);

    let assigned = classes::assigned(placement);
    let devices = devices(placement).into_iter().map(|(node, name)| {
        let class = assigned.get(&(node, name));
        json!({ "node": node, "name": name, "class": class, "proposed": review.proposed_class(node, name) })
    });
    let policies =
        placement.policies().map(|(_, it)| json!({ "name": it.name, "class": it.ring.classes().limit() }));
    let listing = json!({
        "devices": Vec::from_iter(devices),
        "metadata": placement.containers.classes().limit(),
        "policies": Vec::from_iter(policies),
    });
    Outcome::of(listing)
}

fn show(review: &Review, placement: &Placement) {
    let line = |subject: String, class: &str| say!("{subject:24} {class}");
    let assigned = classes::assigned(placement);
    for (node, name) in devices(placement) {
        let class = match (assigned.get(&(node, name)), review.proposed_class(node, name)) {
            (Some(class), _) => (*class).to_owned(),
            (None, Some(proposed)) => format!("none (proposed: {proposed})"),
            (None, None) => "none".to_owned(),
        };
        line(format!("Device {node}/{name}"), &class);
    }
    line("Metadata".to_owned(), placement.containers.classes().limit().unwrap_or(ANY_CLASS));
    for (_, policy) in placement.policies() {
        line(format!("Policy {}", policy.name), policy.ring.classes().limit().unwrap_or(ANY_CLASS));
    }
}

/// It names every device, so that repeating an interrupted command makes all ring files agree.
fn assignment(review: &Review, arguments: &Set) -> Result<ClassChange> {
    let placement = &review.placement;
    let known = devices(placement);
    let mut assigned = classes::assigned(placement);
    let mut named = BTreeSet::new();
    for (name, class) in &arguments.device {
        kodiak_ring::check_class(class)?;
        let device = match name.split_once('/') {
            Some(device) => device,
            None => (own_node(&review.settings, "--device NODE/NAME=CLASS")?, name.as_str()),
        };
        ensure!(known.contains(&device), "there is no device {name}; `kodiak cluster class list` lists them");
        ensure!(named.insert(device), "--device names {name} twice");
        assigned.insert(device, class);
    }

    let mut change = ClassChange::default();
    for (node, name) in known {
        let class = assigned.get(&(node, name)).copied().or_else(|| review.proposed_class(node, name));
        let class = class.with_context(|| {
            format!("the kind of device {name} of node {node} is unknown. Add --device {node}/{name}=CLASS")
        })?;
        change.devices.entry(node.to_owned()).or_default().insert(name.to_owned(), Some(class.to_owned()));
    }

    let limit = |class: &str| (class != ANY_CLASS).then(|| class.to_owned());
    if let Some(class) = &arguments.metadata {
        change.rings.extend(METADATA_RINGS.map(|position| (position, limit(class))));
    }
    for (name, class) in &arguments.policy {
        let index = placement.find_policy(name).map(|(index, _)| usize::from(index.0));
        let index = index.with_context(|| {
            format!("there is no policy {name:?}; `kodiak cluster policy list` lists them")
        })?;
        let earlier = change.rings.insert(METADATA_RINGS.end + index, limit(class));
        ensure!(earlier.is_none(), "--policy names {name} twice");
    }
    Ok(change)
}

fn removal(review: &Review) -> Result<ClassChange> {
    ensure!(
        review.settings.cluster.folder.is_none() || review.settings.volume_storage_policy.is_empty(),
        "in a cluster, [volume_storage_policy] needs device classes. Remove that section from every node first"
    );
    let mut change = ClassChange::default();
    change.rings.extend((0..review.placement.rings().count()).map(|position| (position, None)));
    for (node, name) in devices(&review.placement) {
        change.devices.entry(node.to_owned()).or_default().insert(name.to_owned(), None);
    }
    Ok(change)
}

fn change(folder: &Path, options: &Common, build: impl FnOnce(&Review) -> Result<ClassChange>) -> Result<()> {
    let review = Review::gather(folder)?;
    if !options.force {
        review.check_nodes()?;
    }
    let change = build(&review)?;
    let after = review.forecast(&change)?;
    let incoming = review.incoming(&after);
    review.check_tolerance(&after)?;
    // Repeating the command only follows the move that it has begun.
    if classes_differ(&review.placement, &after) && !options.force {
        review.check_space(&incoming)?;
    }

    show(&review, &after);
    for layout in health::layouts(&after, &review.nodes) {
        say!("{layout}");
    }
    say!("Data to move: about {}.", ByteSize(incoming.into_values().fold(0, u64::saturating_add)));
    if options.dry_run {
        say!("This was a dry run. Nothing has changed.");
        return Ok(());
    }
    commit(folder, &review, change)
}

/// Adds the command that restores the classes of `review`, if they have changed.
fn with_way_back(error: anyhow::Error, folder: &Path, review: &Review) -> anyhow::Error {
    let before = &review.placement;
    let now = placement::placement(&review.settings);
    if !now.is_ok_and(|now| classes_differ(before, &now)) {
        return error;
    }

    let mut arguments = "clear".to_owned();
    if before.has_classes() {
        let limit = |ring: &Ring| ring.classes().limit().unwrap_or(ANY_CLASS).to_owned();
        let policies = before.policies().map(|(_, it)| format!(" --policy {}={}", it.name, limit(&it.ring)));
        let devices = classes::assigned(before).into_iter();
        let devices = devices.map(|((_, name), class)| format!(" --device {name}={class}"));
        arguments = format!("set --metadata {}", limit(&before.containers));
        arguments.extend(policies.chain(devices));
    }
    anyhow!(
        "{error:#}. To take the change back, run `kodiak cluster class {arguments} --force{}`",
        data_option(folder)
    )
}

fn classes_differ(one: &Placement, other: &Placement) -> bool {
    one.rings().zip(other.rings()).any(|(one, other)| one.classes() != other.classes())
}

fn commit(folder: &Path, review: &Review, change: ClassChange) -> Result<()> {
    if review.settings.cluster.folder.is_some() {
        Operator::open(folder)?.set_classes(&change)?;
    } else {
        let is_running = change_running(folder, &review.settings, DeviceChange::SetClasses(change))
            .map_err(|error| with_way_back(error, folder, review))?;
        ensure!(is_running, local::NOT_RUNNING);
    }
    say!("{}", watch_hint(folder));
    Ok(())
}

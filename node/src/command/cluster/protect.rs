//! Adds a storage policy, and makes the store's own data as safe as it.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kodiak_cluster::change::{self, RecordCount, ReplicaCount};
use kodiak_cluster::{Change, NewPolicy};
use kodiak_storage_api::{Placement, Policy, Protection};

use super::{policy, records, replicas, seconds};
use crate::classes;
use crate::command::device::change_running;
use crate::command::node::watch_hint;
use crate::config::data;
use crate::config::settings::Settings;
use crate::health;
use crate::local::{self, Contents, DeviceChange, Request};
use crate::operator::Operator;
use crate::output::{complain, say};
use crate::placement;
use crate::review::Review;
use crate::review::raise::Raise;

/// A bound on the ring changes that a forecast follows.
const MAX_STEPS: usize = 64;

pub fn add_policy(folder: &Path, mut new: NewPolicy, class: Option<&str>, force: bool) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let (before, name) = (placement::placement(&settings)?, new.name.clone());
    if let Some(class) = class {
        ensure!(
            classes::assigned(&before).values().any(|it| *it == class),
            "no device has the class {class}. Assign classes with `kodiak cluster class set` first"
        );
        new = new.on_class(class);
    }
    let needed = new.protection.equivalent_replicas(new.replicas.into());
    let contents = local::ask::<Contents>(&settings, &Request::Contents)?;
    let nodes = BTreeSet::from_iter(before.containers.devices().map(|device| &device.node)).len();
    ensure!(
        !matches!(new.protection, Protection::Erasure(code) if code.fragments() > nodes)
            || contents.as_ref().is_some_and(|contents| contents.is_upgraded),
        "an erasure code with more fragments than nodes needs this node to be running, and all to have version 0.3.0"
    );
    let internal = contents.as_ref().map_or([0].into(), |contents| contents.internal_policies.clone());
    let weaker = internal
        .iter()
        .filter_map(|index| before.objects.get(*index))
        .filter(|it| it.equivalent_replicas() < needed);
    let (raised, mut fixed): (Vec<&Policy>, Vec<&Policy>) = weaker.partition(|it| {
        it.protection == Protection::Replicated
            && new.protection.outlasts_blocks(new.replicas.into(), it.ring.replicas())
    });
    let coded = check_replicas(folder, &new, &raised, &fixed, force)?;
    if let CodedRecords::Raised(count) = &coded {
        for weaker in &count.policies {
            say!("{weaker} holds internal data, so with {name} its records need {needed} replicas.");
        }
    }
    for Policy { name: weaker, .. } in &raised {
        say!(
            "{weaker} holds internal data, so with {name} it needs {needed} replicas, like accounts and containers."
        );
    }
    if settings.cluster.folder.is_some() {
        let mut operator = Operator::open(folder)?;
        operator.change(Change::AddPolicy(new))?;
        policy::show(&operator, &name)?;
    } else {
        ensure!(change_running(folder, &settings, DeviceChange::AddPolicy(new))?, local::NOT_RUNNING);
    }
    for policy in raised {
        // The first policy has been raised with the addition.
        if policy.name != before.objects[0].name {
            let count = ReplicaCount { replicas: needed.try_into()?, policies: vec![policy.name.clone()] };
            replicas::set(folder, count)
                .with_context(|| format!("added {name}, but could not raise {}", policy.name))?;
        }
    }
    raise_records(folder, &name, coded)?;
    fixed.retain(|it| it.protection != Protection::Replicated);
    for Policy { name: weaker, .. } in fixed {
        complain(format_args!(
            "Warning: large internal objects, such as images and volumes, stay in {weaker}, whose erasure code \
             survives less than {name}. Move them with `kodiak bucket move --internal --to {name}`."
        ));
    }
    report(folder)
}

/// What happens to the records of the policies that hold internal data, and whose blocks get no further replicas.
enum CodedRecords {
    Sufficient,
    Raised(RecordCount),
    /// The policy is added all the same, and `kodiak status` reports the shortfall.
    Blocked(anyhow::Error),
}

fn plan_records(review: &Review, coded: &[&Policy], replicas: u16) -> CodedRecords {
    let weaker =
        coded.iter().filter(|it| review.placement.record_holder(it).record_replicas() < replicas.into());
    let count = RecordCount::new(replicas, weaker.map(|policy| policy.name.clone()).collect());
    if count.policies.is_empty() {
        return CodedRecords::Sufficient;
    }

    match records::plan(review, &count) {
        Ok(_) => CodedRecords::Raised(count),
        Err(obstacle) => CodedRecords::Blocked(obstacle),
    }
}

/// Checks all the replicas that come with the new policy together, because they share the free space.
fn check_replicas(
    folder: &Path,
    new: &NewPolicy,
    raised: &[&Policy],
    fixed: &[&Policy],
    force: bool,
) -> Result<CodedRecords> {
    let replicas = new.protection.equivalent_replicas(new.replicas.into()).try_into()?;
    let mut review = Review::gather(folder)?;
    review.assume(&Change::AddPolicy(new.clone()))?;
    let coded = match plan_records(&review, fixed, replicas) {
        // The addition itself raises the records of a replicated first policy.
        CodedRecords::Blocked(obstacle) if fixed.iter().any(|it| it.protection == Protection::Replicated) => {
            return Err(obstacle);
        }
        coded => coded,
    };

    let index = |name: &String| records::find(&review.placement, name).map(|(index, _)| index);
    let whole = raised.iter().map(|policy| index(&policy.name)).collect::<Result<_>>()?;
    let mut raise = Raise { replicas, whole, records: Vec::new() };
    if let CodedRecords::Raised(count) = &coded {
        raise.records = count.policies.iter().map(index).collect::<Result<_>>()?;
    }
    records::check_raise(&review, &raise, force)?;
    Ok(coded)
}

fn raise_records(folder: &Path, added: &str, coded: CodedRecords) -> Result<()> {
    match coded {
        CodedRecords::Sufficient => {}
        CodedRecords::Blocked(obstacle) => complain(format_args!(
            "Warning: the records of internal data keep too few replicas for {added}: {obstacle:#}. `kodiak status` \
             prints the command that raises them."
        )),
        CodedRecords::Raised(count) => {
            records::raise(folder, count).with_context(|| {
                format!("added {added}, but could not raise the records. See `kodiak status`")
            })?;
        }
    }
    Ok(())
}

/// Prints what each policy survives and holds, once the cluster has made its pending moves.
pub fn report(folder: &Path) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let (current, nodes) = health::gather(folder, &settings)?;
    let placement = if settings.cluster.folder.is_some() { forecast(folder, &settings)? } else { current };
    if settings.cluster.folder.is_some() {
        say!("{}\nWhen that has ended, with the nodes that have started:", watch_hint(folder));
    }
    for layout in health::layouts(&placement, &nodes) {
        say!("{layout}");
    }
    Ok(())
}

/// The rings after the pending moves, or the newest rings if the last move has just been made.
fn forecast(folder: &Path, settings: &Settings) -> Result<Placement> {
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let step = |map: &_| change::apply(map, &Change::Settle, seconds()).ok().flatten();
    let last = std::iter::successors(step(operator.map()), step).take(MAX_STEPS).last();
    Ok(last.as_ref().unwrap_or(operator.map().as_ref()).placement(placement::key(settings)?)?)
}

//! Raises the replicas of policies' records, without those of their blocks.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kodiak_cluster::change::RecordCount;
use kodiak_storage_api::{Placement, Policy, PolicyIndex};

use crate::command::device::change_running;
use crate::config::data;
use crate::config::settings::Settings;
use crate::local::DeviceChange;
use crate::operator::Operator;
use crate::review::Review;
use crate::review::raise::Raise;
use crate::{health, local};

pub(super) fn find<'p>(placement: &'p Placement, name: &str) -> Result<(PolicyIndex, &'p Policy)> {
    placement
        .find_policy(name)
        .with_context(|| format!("there is no policy {name:?}; `kodiak cluster policy list` lists them"))
}

/// Refuses to copy an only replica that has lost something.
pub(super) fn check_losses(nodes: &[health::Node]) -> Result<()> {
    ensure!(
        !nodes.iter().any(health::Node::has_lost_records),
        "a device has lost log records, and new replicas would hide that. Follow `kodiak status` first"
    );
    Ok(())
}

/// The raise of `count`, if every node is upgraded and up, and the rings have the devices for it.
pub(super) fn plan(review: &Review, count: &RecordCount) -> Result<Raise> {
    let policies = count.policies.iter().map(|name| Ok(find(&review.placement, name)?.0));
    let records = policies.collect::<Result<Vec<_>>>()?;

    review.check_upgraded()?;
    review.check_devices_work()?;
    check_losses(&review.nodes)?;
    review.check_record_devices(&records, count.replicas.into())?;
    Ok(Raise { replicas: count.replicas, whole: Vec::new(), records })
}

/// Refuses a raise that would hide a loss, or, without `force`, whose further replicas may not fit.
pub(super) fn check_raise(review: &Review, raise: &Raise, force: bool) -> Result<()> {
    let replicas = usize::from(raise.replicas);
    let whole = raise.whole.iter().map(|index| &review.placement.objects[usize::from(index.0)]);
    let growing = whole.filter(|it| it.ring.replicas() < replicas).min_by_key(|it| it.ring.replicas());
    if growing.is_some() {
        check_losses(&review.nodes)?;
    }
    if force {
        return Ok(());
    }

    review.check_fits(&review.forecast_raise(raise)?).with_context(|| {
        let subject = growing.map_or_else(
            || "the records".to_owned(),
            |policy| format!("{} with all its objects from {}", policy.name, policy.ring.replicas()),
        );
        format!("cannot raise {subject} to {replicas} replicas (--force skips this check)")
    })
}

/// On a standalone node, this returns when the replicas have been backfilled.
pub(super) fn raise(folder: &Path, count: RecordCount) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    if settings.cluster.folder.is_some() {
        return Operator::open(folder)?.raise_records(&count);
    }
    ensure!(change_running(folder, &settings, DeviceChange::RaiseRecords(count))?, local::NOT_RUNNING);
    Ok(())
}

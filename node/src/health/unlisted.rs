//! Losses that `kodiak check` cannot find, because the listings that named the objects are gone too.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use kodiak_ring::Device;
use kodiak_storage_api::{Mode, Placement};

use super::facts::ask_all;
use super::gather;
use crate::config::data;
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::object_plane::standalone;
use crate::operator::Operator;
use crate::output::complain;
use crate::placement;
use crate::query::Query;

/// Names what was given up.
const MARKER: &str = "unlisted-loss";

/// Disks that are about to be given up, although they may have the last copy of some listings.
pub struct UnlistedLoss {
    settings: Settings,
    subject: String,
}

impl UnlistedLoss {
    /// Call it before a local device is replaced or removed by force.
    pub fn predict(folder: &Path, settings: &Settings, device: &str) -> Option<UnlistedLoss> {
        let leaves = |it: &Device| it.node == settings.cluster.node && it.name == device;
        UnlistedLoss::of(folder, settings, format!("device {device}"), &leaves)
    }

    /// Call it before members are replaced by force or abandoned.
    pub fn predict_for_nodes(folder: &Path, settings: &Settings, names: &[String]) -> Option<UnlistedLoss> {
        UnlistedLoss::of(folder, settings, format!("node {}", names.join(", ")), &|it| {
            names.contains(&it.node)
        })
    }

    /// Call it before a member is removed by force, which drops its data even if it runs.
    pub fn predict_for_removal(folder: &Path, settings: &Settings, name: &str) -> Option<UnlistedLoss> {
        let has_only_copies = placement::placement(settings).is_ok_and(|Placement { containers, .. }| {
            containers
                .all_partitions()
                .any(|partition| containers.primaries(partition).all(|it| it.node == name))
        });
        if has_only_copies {
            return Some(UnlistedLoss { settings: settings.clone(), subject: format!("node {name}") });
        }
        UnlistedLoss::predict_for_nodes(folder, settings, &[name.to_owned()])
    }

    fn of(
        folder: &Path,
        settings: &Settings,
        subject: String,
        leaves: &dyn Fn(&Device) -> bool,
    ) -> Option<UnlistedLoss> {
        // A forced command must work on a store that cannot be assessed.
        let is_loss = loses_listings(folder, settings, leaves).unwrap_or_else(|error| {
            complain(format_args!(
                "Warning: cannot tell whether {subject} has the last copy of any listing: {error:#}"
            ));
            false
        });
        is_loss.then(|| UnlistedLoss { settings: settings.clone(), subject })
    }

    /// Runs the change. The loss is recorded first, so that an interruption cannot hide it, and dropped if that fails.
    pub fn record_with<T>(loss: Option<UnlistedLoss>, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some(UnlistedLoss { settings, subject }) = loss.filter(|it| finding(&it.settings).is_none())
        else {
            return change();
        };
        UnlistedLoss::save(&settings, Some(&subject))?;
        let changed = change().inspect_err(|_| drop(UnlistedLoss::save(&settings, None)))?;
        tell_members(&settings, Some(subject));
        Ok(changed)
    }

    /// Forgets the loss on this node and on every member that is up.
    pub fn accept(settings: &Settings) -> Result<()> {
        tell_members(settings, None);
        UnlistedLoss::save(settings, None)
    }

    /// Sets or clears this node's record.
    pub(crate) fn save(settings: &Settings, subject: Option<&str>) -> Result<()> {
        let marker = settings.state_file(MARKER);
        if let Some(subject) = subject {
            return data::write_secret(&marker, subject.as_bytes());
        }
        match std::fs::remove_file(&marker) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot delete {}", marker.display())),
        }
    }

    /// A message for each loss that a reachable node has recorded.
    pub fn messages(settings: &Settings) -> Vec<String> {
        let mut messages = Vec::new();
        let mut seen = HashSet::new();
        for (node, response) in ask_all(settings).unwrap_or_default() {
            let Ok(Some(facts)) = response else { continue };
            let losses = facts
                .findings
                .iter()
                .filter(|it| it.is(Code::UNLISTED_LOSS) && seen.insert(it.message.clone()));
            messages.extend(losses.map(|it| it.on_node(&node).message));
        }
        messages
    }
}

/// Copies the record to the members that are up, so that it outlives this node.
fn tell_members(settings: &Settings, subject: Option<String>) {
    let Some(home) = &settings.cluster.folder else { return };
    let Ok(mut operator) = Operator::at(home, &settings.cluster, None) else { return };
    // If this fails, the stored map has to do.
    let _ = operator.refresh();
    for member in operator.map().members.iter().filter(|it| it.has_started() && it.name != operator.node) {
        if operator.query(member, Query::UnlistedLoss(subject.clone())) != Some(true) {
            complain(format_args!(
                "Warning: cannot update the record of lost writes on node {}.",
                member.name
            ));
        }
    }
}

/// A working device is drained, and a node that is down can come back unless it leaves.
fn loses_listings(folder: &Path, settings: &Settings, leaves: &dyn Fn(&Device) -> bool) -> Result<bool> {
    let (placement, nodes) = gather(folder, settings)?;
    let mut failed = HashSet::new();
    for node in &nodes {
        let names: Vec<String> = match &node.status {
            Ok(status) => status.devices.iter().filter(|it| it.failed).map(|it| it.name.clone()).collect(),
            Err(_) if node.name == settings.cluster.node => {
                let disks = standalone::disks(settings)?;
                let slots = data::slots(settings).into_iter();
                slots.filter(|slot| disks.problem(slot).is_some()).map(|slot| slot.device).collect()
            }
            Err(_) => continue,
        };
        failed.extend(names.into_iter().map(|name| (node.name.clone(), name)));
    }

    let is_down = |name: &str| nodes.iter().any(|node| node.name == name && node.status.is_err());
    let is_gone =
        |it: &Device| failed.contains(&(it.node.clone(), it.name.clone())) || leaves(it) && is_down(&it.node);
    // An acknowledged write may have reached only a majority. Under an `available` policy, any devices count.
    let were_a_quorum = |devices: Vec<&Device>, replicas: usize| {
        devices.iter().any(|it| leaves(it) && is_gone(it))
            && 2 * devices.iter().filter(|it| is_gone(it)).count() > replicas
    };
    let ring = &placement.containers;
    let mut available = placement.objects.iter().filter(|policy| policy.mode == Mode::Available);
    Ok(ring.all_partitions().any(|it| were_a_quorum(ring.primaries(it).collect(), ring.replicas()))
        || available.any(|policy| were_a_quorum(policy.ring.devices().collect(), policy.ring.replicas())))
}

pub fn finding(settings: &Settings) -> Option<Finding> {
    let marker = Some(settings.state_file(MARKER)).filter(|marker| marker.exists())?;
    let subject = std::fs::read_to_string(marker).unwrap_or_default();
    Some(Code::UNLISTED_LOSS.finding(format!(
        "{subject} was given up, and may have had the last copy of some writes. Objects can be missing or outdated. \
         Restore them from a backup, then run `kodiak check --accept-loss`"
    )))
}

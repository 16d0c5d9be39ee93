//! Tells the operator what a store's layout survives and holds, and where it falls short.

pub mod initial;
pub(crate) mod plan;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use anyhow::Result;
use bytesize::ByteSize;
use kodiak_ring::{Device, PolicyIndex};
use kodiak_storage_api::{Placement, Policy, Protection, Tolerance};
use serde::Serialize;

use crate::config::data;
use crate::config::endpoints::data_option;
use crate::config::settings::Settings;
use crate::disks;
use crate::disks::indexes::{self, IndexFileSystems};
use crate::local::{self, Contents, Request};
use crate::placement;
use crate::text::count;

/// One storage policy, with every device working.
#[derive(Serialize)]
pub struct PolicyLayout {
    name: String,
    protection: String,
    /// Only if the policy has a record ring.
    #[serde(skip_serializing_if = "Option::is_none")]
    record_replicas: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    class: Option<String>,
    survives: Tolerance,
    /// `None` while the size of one of its devices is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    usable_bytes: Option<u64>,
    /// The further devices that an erasure code needs before it stores blocks.
    pub missing_devices: usize,
    #[serde(skip)]
    is_pair: bool,
    #[serde(skip)]
    is_limited_by_metadata: bool,
    /// What `survives.disks` would be if no indexes shared a disk.
    #[serde(skip)]
    data_disks: usize,
}

/// A warning if S3 clients take the storage class of a policy with this name for one of AWS's archives.
pub fn archive_class_warning(policy: &str) -> Option<String> {
    let class = policy.to_uppercase().replace('-', "_");
    matches!(class.as_str(), "GLACIER" | "DEEP_ARCHIVE").then(|| {
        format!(
            "The policy {policy} is the storage class {class}, whose objects `aws s3 cp` and `aws s3 sync` skip \
             unless they get --force-glacier-transfer. Name it standard-ia or glacier-ir instead."
        )
    })
}

/// By policy index. `size` is a device's share of its file system. For `outage_group`, see
/// [`Report::outage_groups`](crate::report::Report::outage_groups).
pub fn policies(
    placement: &Placement,
    size: impl Fn(&Device) -> Option<u64>,
    outage_group: impl Fn(&Device) -> Option<u64>,
) -> Vec<PolicyLayout> {
    let describe = |policy: &Policy| {
        let replicas = policy.ring.replicas();
        let mut survives = placement.tolerance(policy);
        let data_disks = survives.disks;
        survives.disks = indexes::disks_survived(placement, policy, &outage_group).unwrap_or(data_disks);

        let (protection, missing_devices) = match policy.protection {
            Protection::Replicated => (count(replicas, "replica"), 0),
            Protection::Erasure(code) => {
                (format!("erasure code {code}"), code.fragments().saturating_sub(replicas))
            }
        };
        PolicyLayout {
            name: policy.name.clone(),
            protection,
            record_replicas: Some(placement.record_holder(policy))
                .filter(|it| it.is_record_ring())
                .map(Policy::record_replicas),
            class: policy.ring.classes().limit().map(str::to_owned),
            survives,
            is_limited_by_metadata: matches!(policy.protection, Protection::Erasure(code) if data_disks + code.data() < replicas),
            data_disks,
            usable_bytes: if missing_devices == 0 { capacity(policy, &size) } else { Some(0) },
            missing_devices,
            is_pair: replicas == 2 && placement.containers.replicas() > 1,
        }
    };
    placement.policies().map(|(_, policy)| describe(policy)).collect()
}

/// See [`Policy::capacity`].
fn capacity(policy: &Policy, size: impl Fn(&Device) -> Option<u64>) -> Option<u64> {
    let is_known = Cell::new(true);
    let bytes = policy.capacity(|device| {
        let size = size(device);
        is_known.set(is_known.get() && size.is_some());
        size.unwrap_or(0)
    });
    is_known.get().then_some(bytes)
}

/// A line for each policy of a store that has just been created on this node.
pub fn of_new_store(settings: &Settings) -> Result<String> {
    let slots = data::slots(settings);
    let size = |device: &Device| Some(disks::capacity(&slots, &device.name, settings.storage.reserve));
    let file_systems =
        slots.iter().filter_map(|it| Some((it.device.clone(), disks::nearest_existing(it)?.1)));
    let groups = IndexFileSystems::of(settings).outage_groups(&file_systems.collect());
    let policies = policies(&placement::placement(settings)?, size, |it| groups.get(&it.name).copied());
    Ok(Vec::from_iter(policies.iter().map(ToString::to_string)).join("\n"))
}

impl fmt::Display for PolicyLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let class = self.class.as_ref().map(|class| format!(" on {class}")).unwrap_or_default();
        let records = self.record_replicas.map(|it| format!(", records in {}", count(it, "replica")));
        write!(f, "{} ({}{class}{}) ", self.name, self.protection, records.unwrap_or_default())?;
        if self.missing_devices > 0 {
            let devices = count(self.missing_devices, "more device");
            return write!(f, "needs {devices} before it stores objects over 16 KiB. Add nodes or devices.");
        }
        match (self.survives.disks, self.survives.nodes) {
            (0, _) if self.data_disks > 0 => {
                f.write_str("has an outage if a disk with several indexes fails")?
            }
            (0, _) if self.is_pair => {
                f.write_str("keeps its data if 1 disk fails, but is unavailable until it is replaced")?
            }
            (0, _) => f.write_str("survives no failure")?,
            (disks, 0) => write!(f, "survives the loss of any {}, but not of a node", count(disks, "disk"))?,
            (disks, nodes) => write!(
                f,
                "survives the loss of any {} or any {}",
                count(disks, "disk"),
                count(nodes, "node")
            )?,
        }
        if self.survives.disks < self.data_disks {
            let disks = count(self.data_disks, "disk");
            write!(f, ". While the index disks work, it survives the loss of any {disks}")?;
        }
        if self.is_limited_by_metadata {
            f.write_str(". That is less than its parity, because metadata needs a majority of its replicas")?;
        }
        match self.usable_bytes {
            Some(bytes) => write!(f, ". Usable capacity: {}.", ByteSize(bytes)),
            None => f.write_str(". Usable capacity: unknown."),
        }
    }
}

/// Metadata or internal objects that survive less than the strongest policy.
pub struct Shortfall {
    strongest: String,
    /// The arguments of the `kodiak cluster set-replicas` that fixes it.
    replicas: usize,
    policies: Vec<String>,
    only_records: bool,
}

impl Shortfall {
    /// `internal` has the indexes of the policies with internal objects. Replicas that a cluster is still adding count.
    fn find(settings: &Settings, internal: &BTreeSet<usize>) -> Result<Option<Shortfall>> {
        let placement = placement::placement(settings)?;
        let Placement { accounts, containers, objects, .. } = &placement;
        let (listings, replicas): (usize, Vec<usize>) = match &settings.cluster.folder {
            None => (
                accounts.replicas().min(containers.replicas()),
                objects.iter().map(|it| it.ring.replicas()).collect(),
            ),
            Some(home) => {
                let map = placement::stored_map(home, &settings.cluster.node)?;
                (map.directory_replicas.into(), map.policies.iter().map(|it| it.replicas.into()).collect())
            }
        };
        let policies = || objects.iter().zip(replicas.iter().copied());
        let strengths = policies()
            .filter(|(it, _)| !it.is_record_ring())
            .map(|(it, replicas)| (it.protection.equivalent_replicas(replicas), replicas, it));
        let Some((needed, own, strongest)) = strengths.max_by_key(|(needed, ..)| *needed) else {
            return Ok(None);
        };
        let weak = internal.iter().filter_map(|index| policies().nth(*index));
        let falls_short = |blocks: usize| {
            policies().any(|(it, own)| !it.is_record_ring() && it.protection.outlasts_blocks(own, blocks))
        };
        let weak =
            weak.filter(|(it, replicas)| it.protection == Protection::Replicated && falls_short(*replicas));
        let weak: Vec<String> = weak.map(|(it, _)| it.name.clone()).collect();
        let has_few_records = |(index, policy): &(PolicyIndex, &Policy)| {
            let own = match policy.protection {
                Protection::Replicated => replicas[usize::from(index.0)],
                Protection::Erasure(code) => code.record_replicas(),
            };
            let entry =
                placement.record_ring(*index).and_then(|(entry, _)| replicas.get(usize::from(entry.0)));
            internal.contains(&index.0.into()) && entry.map_or(own, |it| *it) < needed
        };
        let coded: Vec<String> =
            placement.policies().filter(has_few_records).map(|(_, it)| it.name.clone()).collect();
        let only_records = weak.is_empty() && !coded.is_empty();
        // Naming the strongest policy with its own count raises only accounts and containers.
        let (replicas, policies) = match strongest.protection {
            _ if !weak.is_empty() => (needed, weak),
            _ if only_records => (needed, coded),
            _ if listings >= needed => return Ok(None),
            Protection::Replicated => (own, vec![strongest.name.clone()]),
            Protection::Erasure(_) => (needed, vec![strongest.name.clone()]),
        };
        Ok(Some(Shortfall { strongest: strongest.name.clone(), replicas, policies, only_records }))
    }

    /// The problem and its remedy, if the store has one. Only a running node knows all policies with internal objects.
    pub fn advice(folder: &Path, settings: &Settings) -> Result<Option<String>> {
        let has_several = placement::placement(settings)?.objects.len() > 1;
        let contents =
            has_several.then(|| local::ask::<Contents>(settings, &Request::Contents).ok()?).flatten();
        let internal = contents.map_or([0].into(), |contents| contents.internal_policies);
        Ok(Shortfall::find(settings, &internal)?.map(|Shortfall { strongest, replicas, policies, only_records }| {
            let records = if only_records { " --records" } else { "" };
            format!(
                "Buckets, listings or internal data survive fewer failures than policy {strongest}. With the node \
                 running, run: kodiak cluster set-replicas {replicas}{records} --policy {}{}",
                policies.join(" --policy "),
                data_option(folder)
            )
        }))
    }
}

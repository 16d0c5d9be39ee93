//! Raises the replicas of a policy's records on a running standalone node, by giving the policy a record ring.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kodiak_cluster::NewPolicy;
use kodiak_cluster::change::{RecordCount, record_ring_name};
use kodiak_ring::PolicyIndex;
use kodiak_storage_api::{Mode, Placement, Protection};

use super::policies::{check_list, configure, free_ring_path};
use super::{Current, Devices};
use crate::classes::METADATA_RINGS;
use crate::config::settings::Settings;
use crate::object_plane::ring_files::{self, RingFile};

impl Devices<'_> {
    /// Returns the number of partitions that must be backfilled before the request is repeated.
    pub(super) async fn raise_records(
        &self,
        current: &mut Current,
        folder: PathBuf,
        count: RecordCount,
    ) -> Result<usize> {
        ensure!(self.member.is_none(), "this node is a cluster member");
        // Fails while a device is out.
        self.backfilling()?;

        let mut entries = BTreeSet::new();
        for policy in weaker(&current.placement, &count)? {
            if current.placement.record_ring(policy).is_none() {
                self.add_record_ring(current, folder.clone(), policy).await?;
            }
            entries.extend(current.placement.record_ring(policy).map(|(entry, _)| usize::from(entry.0)));
        }
        self.grow(current, count.replicas.into(), entries).await
    }

    /// No record moves, so the node can start with the old or the new configuration after a crash.
    async fn add_record_ring(
        &self,
        current: &mut Current,
        folder: PathBuf,
        policy: PolicyIndex,
    ) -> Result<()> {
        let replicas = current.placement.objects[usize::from(policy.0)].record_replicas();
        current.settings = current.with(move |settings| save(&folder, settings, policy, replicas)).await?;
        self.mirror.follow(&current.settings);
        self.change_rings(current, |_| Ok(Vec::new())).await.map(drop)
    }
}

/// The named policies whose records have fewer replicas. Fails if any ring has too few devices for the count.
fn weaker(placement: &Placement, count: &RecordCount) -> Result<Vec<PolicyIndex>> {
    let replicas = usize::from(count.replicas);
    let mut rings = vec![("accounts", &placement.accounts), ("containers", &placement.containers)];
    let mut weaker = Vec::new();
    for name in &count.policies {
        let (index, policy) = placement.find_policy(name).with_context(|| {
            format!("there is no policy {name:?}; `kodiak cluster policy list` lists them")
        })?;
        let holder = placement.record_holder(policy);
        if holder.record_replicas() < replicas {
            rings.push((&policy.name, &holder.ring));
            weaker.push(index);
        }
    }

    for (name, ring) in rings {
        ring_files::require_devices(name, ring, replicas)?;
    }
    Ok(weaker)
}

/// Returns `settings` with the record ring.
fn save(folder: &Path, settings: &Settings, policy: PolicyIndex, replicas: usize) -> Result<Settings> {
    check_list(folder, settings)?;
    let own = ring_files::load(settings)?.swap_remove(METADATA_RINGS.end + usize::from(policy.0));
    let file =
        RingFile { path: free_ring_path(folder, settings)?, ring: own.ring.record_ring(policy, replicas)? };

    let entry = NewPolicy {
        name: record_ring_name(policy, &settings.proxy.swift.policies),
        protection: Protection::Replicated,
        replicas: replicas.try_into()?,
        part_power: None,
        default: false,
        mode: Mode::Strict,
    };
    configure(folder, settings, &entry, &file)
}

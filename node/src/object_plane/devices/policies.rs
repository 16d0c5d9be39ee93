//! Adds storage policies and replicas to a running standalone node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kodiak_cluster::NewPolicy;
use kodiak_cluster::change::{RecordCount, ReplicaCount};
use kodiak_ring::{PolicyIndex, RingBuilder};
use kodiak_storage_api::{Placement, Policy, Protection, check_policy_name};
use toml_edit::{Item, value};

use super::{Current, Devices};
use crate::classes::METADATA_RINGS;
use crate::config::data;
use crate::config::layers::{Layers, POLICY_KEYS};
use crate::config::settings::Settings;
use crate::object_plane::ring_files::{self, RingFile};

/// The limits of a cluster, which this node may become.
const MAX_POLICIES: usize = 32;
const MAX_REPLICAS: usize = 16;

impl Devices<'_> {
    /// Raises the metadata's replicas first, so that the policy is never without them.
    pub(super) async fn add_policy(
        &self,
        current: &mut Current,
        folder: PathBuf,
        new: NewPolicy,
    ) -> Result<usize> {
        let (new, class) = new.split_class();
        let (own, asked) = (folder.clone(), new.clone());
        let file = current.with(move |settings| new_ring(&own, settings, &asked, class.as_deref())).await?;
        let (own, first) = (file.ring.replicas() as usize, &current.placement.objects[0]);
        let needed = new.protection.equivalent_replicas(own);
        let waiting = match first.protection {
            Protection::Replicated if !new.protection.outlasts_blocks(own, first.ring.replicas()) => {
                let count = RecordCount::new(needed.try_into()?, vec![first.name.clone()]);
                self.raise_records(current, folder.clone(), count).await?
            }
            _ => self.grow(current, needed, [0].into()).await?,
        };
        if waiting > 0 {
            return Ok(waiting);
        }
        current.settings = current.with(move |settings| configure(&folder, settings, &new, &file)).await?;
        self.mirror.follow(&current.settings);
        self.change_rings(current, |_| Ok(Vec::new())).await.map(|_| 0)
    }

    pub(super) async fn set_replicas(&self, current: &mut Current, count: ReplicaCount) -> Result<usize> {
        let mut selected = selected(&current.placement, &count)?;
        // An erasure-coded policy stands only for accounts and containers.
        if selected.iter().any(|index| current.placement.objects[*index].protection == Protection::Replicated)
        {
            selected.insert(0);
        }
        self.grow(current, count.replicas.into(), selected).await
    }

    /// Takes the account ring, the container ring and the replicated `policies` one step towards `replicas`.
    pub(super) async fn grow(
        &self,
        current: &mut Current,
        replicas: usize,
        mut policies: BTreeSet<usize>,
    ) -> Result<usize> {
        ensure!(self.member.is_none(), "this node is a cluster member");
        let waiting = self.backfilling()?;
        // The other new replicas of its partitions wait for a full device, so they may never finish.
        if let Some(name) = self.node.stalled_devices().first() {
            let cause = self.inventory.lock().stalled_error(name);
            anyhow::bail!("{cause}. If the device gets enough space, run this command again to finish it");
        }
        // Counted again, because a device that has just stopped being full was left out.
        if let waiting @ 1.. = waiting.max(self.backfilling()?) {
            return Ok(waiting);
        }
        policies.retain(|index| current.placement.objects[*index].protection == Protection::Replicated);
        // A policy's records never have fewer replicas than its blocks.
        let record_ring = |index: &usize| current.placement.record_ring(PolicyIndex(*index as u16));
        let record_rings =
            Vec::from_iter(policies.iter().filter_map(record_ring).map(|(it, _)| usize::from(it.0)));
        policies.extend(record_rings);
        let has_grown = self
            .begin_step(current, move |settings| ring_files::grown(settings, replicas, &policies))
            .await?;
        Ok(if has_grown { self.backfilling()?.max(1) } else { 0 })
    }
}

fn selected(placement: &Placement, count: &ReplicaCount) -> Result<BTreeSet<usize>> {
    let (policies, replicas) = (&placement.objects, usize::from(count.replicas));
    if count.policies.is_empty() {
        let replicated = placement.policies().filter(|(_, it)| it.protection == Protection::Replicated);
        let replicated = replicated.map(|(_, it)| it.ring.replicas());
        let fewest = replicated.fold(placement.containers.replicas(), usize::min);
        ensure!(fewest <= replicas, "the store has {fewest} replicas, and cannot be reduced to {replicas}");
        return Ok(placement.policies().map(|(index, _)| index.0.into()).collect());
    }
    let find = |name: &String| {
        let index = placement.find_policy(name).map(|(index, _)| usize::from(index.0));
        let index = index.with_context(|| {
            format!("there is no policy {name:?}; `kodiak cluster policy list` lists them")
        })?;
        let (policy, has) = (&policies[index], policies[index].ring.replicas());
        if policy.protection == Protection::Replicated {
            ensure!(has <= replicas, "policy {name} has {has} replicas, and cannot be reduced to {replicas}");
        } else {
            let first = &policies[0];
            let raises_first = first.protection == Protection::Replicated
                && (placement.record_holder(first).record_replicas() < replicas
                    || policy.protection.outlasts_blocks(has, first.ring.replicas()));
            ensure!(
                policy.equivalent_replicas() == replicas && !raises_first,
                "policy {name} is erasure-coded, so it has no replica count"
            );
        }
        Ok(index)
    };
    count.policies.iter().map(find).collect()
}

/// Checks the policy, and builds its ring from the devices of the first. Changes nothing.
fn new_ring(folder: &Path, settings: &Settings, new: &NewPolicy, class: Option<&str>) -> Result<RingFile> {
    let (name, names) = (&new.name, &settings.proxy.swift.policies);
    check_policy_name(name).map_err(anyhow::Error::msg)?;
    ensure!(
        !names.iter().any(|it| it.eq_ignore_ascii_case(name)),
        "a policy named {name} already exists: choose another name"
    );
    check_list(folder, settings)?;
    let replicas =
        if let Protection::Erasure(code) = new.protection { code.fragments() } else { new.replicas.into() };
    ensure!(
        replicas > 0 && usize::from(new.replicas) <= MAX_REPLICAS,
        "a policy must have 1 to {MAX_REPLICAS} replicas"
    );
    let first = ring_files::load(settings)?.swap_remove(METADATA_RINGS.end).ring;
    let mut ring = RingBuilder::new(
        new.part_power.unwrap_or(first.part_power()),
        replicas as f64,
        0,
        names.len() as u64 + 2,
    )?;
    ring.add_devices_of(&first)?;
    if class.is_some() {
        ring.limit_to_class(class)?;
    }
    let devices = ring.usable_devices().count();
    ensure!(
        replicas <= devices,
        "policy {name} needs {replicas} devices{}, but this node has {devices}. See `kodiak device add`",
        RingFile::class_words(&ring)
    );
    ring.rebalance(0)?;
    Policy { mode: new.mode, ..Policy::new(ring.ring()?, new.protection) }.check()?;
    Ok(RingFile { path: free_ring_path(folder, settings)?, ring })
}

/// Checks that the list of policies can take another entry.
pub(super) fn check_list(folder: &Path, settings: &Settings) -> Result<()> {
    let names = &settings.proxy.swift.policies;
    ensure!(names.len() < MAX_POLICIES, "the limit of {MAX_POLICIES} policies has been reached");
    let is_unchanged = Settings::load(&folder.join(data::CONFIG))?.proxy.swift.policies == *names;
    ensure!(is_unchanged, "the policies in kodiak.toml have changed. Restart the node to apply them first");
    Ok(())
}

pub(super) fn free_ring_path(folder: &Path, settings: &Settings) -> Result<PathBuf> {
    let numbers = settings.proxy.swift.policies.len()..usize::MAX;
    let mut paths = numbers.map(|number| folder.join(format!("rings/object-{number}.ring")));
    paths.find(|path| !path.exists()).context("no ring file name is free")
}

/// Saves the ring, and then adds the policy to `kodiak.toml`. Returns `running` with the policy.
pub(super) fn configure(
    folder: &Path,
    running: &Settings,
    new: &NewPolicy,
    file: &RingFile,
) -> Result<Settings> {
    let extend = |mut settings: Settings, ring: &Path| {
        let (cluster, index) = (&mut settings.cluster, settings.proxy.swift.policies.len());
        cluster.protection.resize(index, Default::default());
        cluster.protection.push(new.protection);
        cluster.mode.resize(index, Default::default());
        cluster.mode.push(new.mode);
        cluster.object_rings.push(ring.to_owned());
        cluster.default_policy = new.default.then(|| new.name.clone()).or(cluster.default_policy.take());
        settings.proxy.swift.policies.push(new.name.clone());
        settings
    };
    // Parsed again, to keep the paths as they were written.
    let written = Layers::read(&folder.join(data::CONFIG))?.settings()?;
    written.layers.require_editable(POLICY_KEYS)?;
    let Settings { cluster, proxy, .. } = extend(written, file.path.strip_prefix(folder)?);
    let keys = [
        ("object_rings", item(&cluster.object_rings)?),
        ("protection", item(&cluster.protection)?),
        ("mode", item(&cluster.mode)?),
    ];
    let names = item(&proxy.swift.policies)?;
    data::make_folder(&folder.join("rings"))?;
    file.save()?;
    data::edit_settings(folder, |document| {
        for (key, item) in
            keys.into_iter().chain(cluster.default_policy.map(|name| ("default_policy", value(name))))
        {
            // The key of an array of tables has no space before an equals sign.
            document["cluster"].as_table_like_mut().map(|table| table.remove(key));
            document["cluster"][key] = item;
        }
        document["proxy"]["swift"]["policies"] = names;
    })?;
    Ok(extend(running.clone(), &file.path))
}

fn item(list: &impl serde::Serialize) -> Result<Item> {
    Ok(toml::Value::try_from(list)?.to_string().parse()?)
}

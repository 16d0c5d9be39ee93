//! Runs the check in a command's own process. It calls the members that run, and opens this node if it is stopped.

use std::sync::Arc;

use anyhow::Result;
use kodiak_cluster::{ClusterMap, Home, NodeCertificate};
use kodiak_proxy::store::{Nodes, Store};
use kodiak_storage_api::Clock;
use kodiak_storage_api::remote::{self, ClusterView, Party, RemoteNode};
use kodiak_storage_node::Node;

use super::Departure;
use crate::config::data;
use crate::config::settings::Settings;
use crate::local::{self, Request, Status};
use crate::object_plane::devices::probe;
use crate::object_plane::{assignments, member, open, standalone};
use crate::operator::{self, Operator};
use crate::placement::{member_key, placement};

/// A quorum read can issue a ballot, so the command needs a clock ID that no member has.
const FIRST_CLOCK: u32 = 1 << 31;

impl Departure<'_> {
    /// [`Departure::check`] with its [`Departure::refusal`]. A standalone node must be stopped.
    pub fn check_from_command(self, settings: &Settings, consent: &str) -> Result<()> {
        let clock = Arc::new(Clock::system(FIRST_CLOCK | rand::random::<u32>()));
        let mut local = None;
        let checked = self.open_and_check(settings, &clock, &mut local);
        if let Some(node) = local {
            node.shutdown();
        }
        checked.map_err(|reason| self.refusal(&reason, consent))
    }

    fn open_and_check(
        self,
        settings: &Settings,
        clock: &Arc<Clock>,
        local: &mut Option<Arc<Node>>,
    ) -> Result<()> {
        let (name, runtime) = (&settings.cluster.node, operator::runtime()?);
        let mut cluster_map = None;
        let (placement, mut nodes) = if let Some(home) = &settings.cluster.folder {
            let mut operator = Operator::at(home, &settings.cluster, None)?;
            let stored = operator.map().epoch;
            // If no member responds, the stored map is the newest one known.
            let _ = operator.refresh();
            let map = cluster_map.insert(operator.map().clone());
            if map.epoch == stored && local::ask::<Status>(settings, &Request::Status)?.is_none() {
                // The other members may suffice without this one.
                *local = self.open_local(settings, clock).ok();
            }
            let _entered = runtime.enter();
            (map.placement(member_key(settings, map)?)?, members(&Home::new(home), settings, map, clock)?)
        } else {
            *local = Some(self.open_local(settings, clock)?);
            (placement(settings)?, Nodes::new())
        };
        if let Some(node) = local {
            if node.is_assigned() {
                match &cluster_map {
                    Some(map) => assignments::adopt_map(node, name, &placement, map)?,
                    None => assignments::adopt(node, name, &placement)?,
                }
            }
            nodes.insert(name.clone(), node.clone());
        }
        runtime.block_on(async { self.check(&Store::new(placement, &nodes, clock.clone())?).await })
    }

    /// Opens the devices that stay and hold their own disks.
    fn open_local(self, settings: &Settings, clock: &Arc<Clock>) -> Result<Arc<Node>> {
        let (disks, mut slots) = (standalone::disks(settings)?, data::slots(settings));
        let mut excluded = probe::take_hung(&mut slots);
        for slot in slots {
            let leaves = self.node == settings.cluster.node && self.device.is_none_or(|it| it == slot.device);
            if leaves || !slot.has_data() || disks.problem(&slot).is_some() {
                excluded.push(member::failed_device(&slot, "left out of the check"));
            }
        }
        anyhow::ensure!(excluded.len() < settings.storage.devices.len(), super::TOO_FEW);
        open::open_node(settings, clock.clone(), &excluded)
    }
}

fn members(home: &Home, settings: &Settings, map: &ClusterMap, clock: &Arc<Clock>) -> Result<Nodes> {
    let (name, epoch) = (&settings.cluster.node, map.epoch.0);
    let config = home.open(name)?.credentials.client()?;
    let party = Party::new(map.cluster.to_string(), name, clock.clone(), Arc::new(FixedMap(map.clone())));
    let mut nodes = Nodes::new();
    for member in &map.members {
        let address = settings.cluster.peers.get(&member.name).cloned().unwrap_or(member.address.to_string());
        let node =
            RemoteNode::new(party.clone(), &member.name, &address, &config, remote::Settings::default());
        nodes.insert(member.name.clone(), node.placed_by(epoch));
    }
    Ok(nodes)
}

/// Members with a newer map reject the calls, so the check fails.
struct FixedMap(ClusterMap);

impl ClusterView for FixedMap {
    fn epoch(&self) -> u64 {
        self.0.epoch.0
    }

    fn newer(&self, _: &str, _: u64) {}

    fn admit(&self, node: &str, certificate: &[u8]) -> Result<(), String> {
        let key = NodeCertificate::read(certificate).map_err(|error| error.to_string())?.key;
        let member = self.0.member(node).filter(|member| member.key == key);
        member.map(drop).ok_or_else(|| format!("the certificate does not belong to {node}"))
    }
}

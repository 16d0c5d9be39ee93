//! Refuses a change of layout that would not fit, or after which the store would survive less.

mod forecast;
pub mod new_devices;
pub mod raise;
mod space;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use kodiak_cluster::change::{self, ClassChange};
use kodiak_cluster::{Change, ClusterMap};
use kodiak_ring::{Device, PolicyIndex};
use kodiak_storage_api::{Placement, Tree};
use serde::{Deserialize, Serialize};

use crate::classes::proposed;
use crate::config::data;
use crate::config::settings::Settings;
use crate::dispersion::{Wanted, survives, wanted};
use crate::health::{self, Node};
use crate::local::{self, Request};
use crate::operator::Operator;
use crate::query::Query;
use crate::report::Report;
use crate::text::count;

/// What a node says about its disks before a change of layout. It is JSON, so later releases can add fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stock {
    /// See [`proposed`].
    classes: BTreeMap<String, String>,
    /// The approximate bytes of each tree on each device.
    usage: Vec<(Tree, u64)>,
}

impl Stock {
    pub(crate) async fn take(node: Arc<kodiak_storage_node::Node>, settings: Arc<Settings>) -> Result<Stock> {
        tokio::task::spawn_blocking(move || {
            node.measure_space();
            let failed = node.failed_devices();
            let folders = node.device_indexes().filter_map(|index| node.folder(index));
            let working = folders.filter(|(name, _)| failed.iter().all(|it| it.name != *name));
            let slots: Vec<_> =
                working.map(|(device, path)| kodiak_cluster::disk::Slot { device, path }).collect();
            Ok(Stock { classes: proposed::of_devices(&settings, &slots)?, usage: node.estimate_usage()? })
        })
        .await?
    }
}

/// A failure domain.
#[derive(Clone, Copy, Debug)]
enum Domain {
    Disk,
    Node,
    Zone,
    Region,
}

#[derive(Clone, Copy)]
enum Harm {
    Outage,
    DataLoss,
}

/// The state of the store that a change is judged against.
pub struct Review {
    pub settings: Settings,
    pub placement: Placement,
    pub nodes: Vec<Node>,
    map: Option<Arc<ClusterMap>>,
    /// By node. Those that are down or run a release without classes are missing.
    stocks: BTreeMap<String, Stock>,
}

impl Review {
    /// Asks every node. Blocks.
    pub fn gather(folder: &Path) -> Result<Review> {
        let settings = Settings::load(&folder.join(data::CONFIG))?;
        let (placement, nodes) = health::gather(folder, &settings)?;
        let mut stocks = BTreeMap::new();
        let mut map = None;
        if settings.cluster.folder.is_some() {
            let mut operator = Operator::open(folder)?;
            operator.refresh()?;
            let is_up = |name: &str| nodes.iter().any(|node| node.name == name && node.report().is_some());
            for member in operator.map().members.iter().filter(|it| it.has_started() && is_up(&it.name)) {
                if let Some(stock) = operator.query::<Result<Stock, String>>(member, Query::Stock) {
                    let stock = stock.map_err(|error| anyhow::anyhow!("node {}: {error}", member.name))?;
                    stocks.insert(member.name.clone(), stock);
                }
            }
            map = Some(operator.map().clone());
        } else {
            let stock = local::ask(&settings, &Request::Stock)?.context(local::NOT_RUNNING)?;
            stocks.insert(settings.cluster.node.clone(), stock);
        }

        Ok(Review { settings, placement, nodes, map, stocks })
    }

    /// The class that a device gets unless the operator names one.
    pub fn proposed_class(&self, node: &str, device: &str) -> Option<&str> {
        self.stocks.get(node)?.classes.get(device).map(String::as_str)
    }

    /// The rings after the change's last move.
    pub fn forecast(&self, change: &ClassChange) -> Result<Placement> {
        forecast::after(&self.settings, self.map.as_deref(), change)
    }

    /// Makes the forecasts of a cluster start from the map after `change`. Fails as the cluster would.
    pub fn assume(&mut self, change: &Change) -> Result<()> {
        if let Some(map) = &mut self.map
            && let Some(next) = change::apply(map, change, std::time::UNIX_EPOCH.elapsed()?.as_secs())?
        {
            *map = Arc::new(next);
        }
        Ok(())
    }

    /// The rings of a cluster after its last pending move.
    pub fn forecast_settled(&self) -> Result<Placement> {
        forecast::after_settling(
            &self.settings,
            self.map.as_deref().context("this node is not in a cluster")?,
        )
    }

    /// The rings of a standalone node once a device is drained.
    pub fn forecast_drain(&self, device: &str) -> Result<Placement> {
        forecast::after_drain(&self.settings, device)
    }

    /// Refuses to go on without some node's response.
    pub fn check_nodes(&self) -> Result<()> {
        self.require_nodes("device classes")
    }

    /// Like [`Review::check_nodes`], before records are raised.
    pub fn check_upgraded(&self) -> Result<()> {
        self.require_nodes("record rings")
    }

    fn require_nodes(&self, feature: &str) -> Result<()> {
        let started = self.map.iter().flat_map(|map| &map.members).filter(|member| member.has_started());
        let silent: Vec<&str> =
            started.map(|it| it.name.as_str()).filter(|name| !self.stocks.contains_key(*name)).collect();
        ensure!(
            silent.is_empty(),
            "some nodes are down or do not support {feature}. Upgrade and start them, or remove them: {}",
            silent.join(", ")
        );
        Ok(())
    }

    fn report(&self, node: &str) -> Option<&Report> {
        self.nodes.iter().find(|it| it.name == node)?.report()
    }

    /// Refuses rings with which any policy survives fewer failures of any kind.
    pub fn check_tolerance(&self, after: &Placement) -> Result<()> {
        for domain in [Domain::Disk, Domain::Node, Domain::Zone, Domain::Region] {
            for (harm, words) in [(Harm::Outage, "an outage"), (Harm::DataLoss, "data loss")] {
                let old = self.tolerances(&self.placement, domain, harm);
                let new = self.tolerances(after, domain, harm);
                let unit = format!("{domain:?}").to_lowercase();
                for (((_, policy), old), new) in after.policies().zip(old).zip(new) {
                    ensure!(
                        new >= old,
                        "policy {} survives the loss of {} without {words}, and would then survive {new}. Spread each \
                         class over more {unit}s",
                        policy.name,
                        count(old, &unit)
                    );
                }
            }
        }
        Ok(())
    }

    /// For each policy, the failures that its objects survive, with their listings and shard maps.
    fn tolerances(&self, placement: &Placement, domain: Domain, harm: Harm) -> Vec<usize> {
        let trees: HashMap<Tree, usize> =
            wanted(placement).iter().map(|it| (it.tree, self.tolerance(it, domain, harm))).collect();
        let of_policy = |policy| {
            let needed = [
                Tree::Accounts,
                Tree::Containers,
                Tree::Objects(PolicyIndex(0)),
                Tree::Objects(policy),
                Tree::Blocks(policy),
            ];
            needed.iter().map(|tree| trees[tree]).min().unwrap_or(0)
        };
        placement.policies().map(|(index, _)| of_policy(index)).collect()
    }

    fn tolerance(&self, wanted: &Wanted, domain: Domain, harm: Harm) -> usize {
        let needed = match (harm, wanted.tree) {
            (Harm::Outage, _) | (_, Tree::Blocks(_)) => wanted.needed,
            (Harm::DataLoss, _) => 1,
        };
        let domains: HashMap<u32, String> =
            wanted.ring.devices().map(|device| (device.id, self.domain_of(device, domain, harm))).collect();
        let of_partition = |partition| {
            survives(
                wanted.ring.primaries(partition).take(wanted.replicas).map(|it| &domains[&it.id]),
                needed,
            )
        };
        wanted.ring.all_partitions().map(of_partition).min().unwrap_or(0)
    }

    /// A name that the devices of one failure domain share.
    fn domain_of(
        &self,
        Device { region, zone, node, name, .. }: &Device,
        domain: Domain,
        harm: Harm,
    ) -> String {
        let disk = |report: &Report| match harm {
            Harm::Outage => report.outage_disk(name),
            Harm::DataLoss => report.disks.get(name).copied(),
        };
        match domain {
            Domain::Disk => match self.report(node).and_then(disk) {
                Some(disk) => format!("{node}/disk/{disk}"),
                None => format!("{node}/{name}"),
            },
            Domain::Node => node.clone(),
            Domain::Zone => format!("{region}/{zone}"),
            Domain::Region => region.to_string(),
        }
    }
}

//! `kodiak cluster convert`.
//!
//! Replacing `kodiak.toml` is the commit point. Before it, the command only prepares the `cluster` folder, which a
//! standalone node ignores. After it, the node is a member, and its first start rewrites the disks' identity files.

mod configuration;
mod write_logs;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use kodiak_cluster::change::unsettled;
use kodiak_cluster::disk::Slot;
use kodiak_cluster::home::Conversion;
use kodiak_cluster::map::check_name;
use kodiak_cluster::{ClusterId, ClusterMap, Home, KeyDigest, Member, MemberDevice, MemberState};
use kodiak_node::command::cluster::rings::Rings;
use kodiak_node::config::data;
use kodiak_node::config::settings::{Settings, units};
use kodiak_node::config::shared_volumes::missing_shared_backend;
use kodiak_node::object_plane::{member, standalone};
use kodiak_node::output::{complain, say};
use kodiak_node::placement;

use super::FOLDER;

pub const EXAMPLES: &str = "Example:
  kodiak cluster convert --data /srv/kodiak --listen 10.0.0.1:8080 --cluster-listen 10.0.0.1:8081
Stop the node first. No data moves. If the command is interrupted, run it again. A conversion cannot be undone.
To serve identity, images and volumes from the other nodes too, run `kodiak database migrate` before they join.";

/// See [`super::ClusterCommand::Convert`].
#[derive(Args, Debug)]
pub struct Convert {
    /// Listen address (IP:PORT) for cluster traffic, reachable from the other nodes. Port 0 picks a free
    /// port.
    #[arg(long, value_parser = units::resolve)]
    cluster_listen: SocketAddr,
    /// New listen address (IP:PORT) for Swift and S3. Services on loopback or on the old IP address move to
    /// the new one and keep their ports. Default: no listener moves.
    #[arg(long, value_parser = units::resolve)]
    listen: Option<SocketAddr>,
    /// Node name: a-z, 0-9 and '-'.
    #[arg(long, default_value = "n1")]
    node: String,
    /// Zone: a failure domain within a region, such as a rack or a room.
    #[arg(long, default_value_t = 1)]
    zone: u32,
    /// Region: the widest failure domain.
    #[arg(long, default_value_t = 1)]
    region: u32,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Converts the node, or succeeds without a change if the same command has converted it.
pub fn run(arguments: Convert) -> Result<()> {
    check_name(&arguments.node).map_err(|problem| anyhow!(problem))?;
    ensure!(
        !arguments.cluster_listen.ip().is_unspecified(),
        "--cluster-listen {} is a wildcard address: use an address of this node that the other nodes can reach",
        arguments.cluster_listen
    );
    let folder = arguments.data.clone().unwrap_or_else(data::default_folder);
    let file = folder.join(data::CONFIG);
    ensure!(
        file.exists(),
        "{} contains no store: check --data, or create a new cluster with `kodiak cluster init`",
        folder.display()
    );
    let lock = data::lock(&folder)?;
    let settings = Settings::load(&file)?;
    if let Some(home) = &settings.cluster.folder {
        return confirm(&arguments, &settings, home);
    }
    let _lock = lock.context("the node is running: run `kodiak down` first")?;
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let text = configuration::of_member(&text, &settings, &arguments)?;
    let rings = Rings::load(&settings)?;
    write_logs::ensure_they_fit(&settings)?;
    standalone::prepare_for_ring_change(&settings)?;
    let map = create_cluster(&Home::new(&folder.join(FOLDER)), &settings, rings, &arguments)?;
    data::write_secret(&file, text.as_bytes())?;
    warn(&settings, &map)?;
    let shown = folder.display();
    say!(
        "Converted {shown} to node {} of cluster {}. Its ring files are no longer used.",
        arguments.node,
        map.cluster
    );
    if let Some(name) = missing_shared_backend(&settings) {
        say!(
            "New volumes are stored in the object store (backend {name}) unless their type selects another backend."
        );
    }
    say!("Start this node:   kodiak up -d --data {shown}");
    say!("Add another node:  kodiak cluster token --data {shown}");
    Ok(())
}

fn create_cluster(
    home: &Home,
    settings: &Settings,
    mut rings: Rings,
    arguments: &Convert,
) -> Result<Arc<ClusterMap>> {
    let (cluster, slots) = (ClusterId::random(), data::slots(settings));
    home.make()?;
    let disks = standalone::hand_over_disks(settings, &mut home.disks(cluster, &arguments.node)?)?;
    let capacity = member::weights(&slots)?.into_iter().sum();
    let device = |(slot, disk): (Slot, _)| MemberDevice {
        weight: rings.weight(&slot.device, capacity),
        name: slot.device,
        disk,
    };
    let member = Member {
        name: arguments.node.clone(),
        clock: kodiak_node::object_plane::open::CLOCK,
        address: arguments.cluster_listen,
        region: arguments.region,
        zone: arguments.zone,
        devices: slots.into_iter().zip(disks).map(device).collect(),
        key: KeyDigest([0; 32]),
        state: MemberState::Active,
    };
    rings.assign_to(&member)?;
    let (accounts, containers, policies) = (rings.accounts(), rings.containers(), rings.policies(settings));
    Ok(home.convert_with_default(
        Conversion { member, cluster, accounts, containers, policies },
        settings.default_policy()?,
    )?)
}

/// Accepts a repetition of the command, whose first run may have been killed after the commit point.
fn confirm(arguments: &Convert, settings: &Settings, home: &Path) -> Result<()> {
    let node = &settings.cluster.node;
    let map = placement::stored_map(home, node)?;
    let is_same = *node == arguments.node
        && settings.cluster.listen == Some(arguments.cluster_listen)
        && arguments.listen.is_none_or(|listen| listen == settings.proxy.listen)
        && map.member(node).is_some_and(|own| (own.region, own.zone) == (arguments.region, arguments.zone));
    ensure!(
        is_same,
        "this is already node {node} of cluster {}, with other options. To change an address, edit kodiak.toml",
        map.cluster
    );
    say!("This is already node {node} of cluster {}.", map.cluster);
    Ok(())
}

fn warn(settings: &Settings, map: &ClusterMap) -> Result<()> {
    let moves = unsettled(map)?;
    if moves > 0 {
        complain(format_args!(
            "Warning: a cluster uses every device in every ring, with one weight for each device. These rings differ \
             from that, so about {moves} replicas will move after the start."
        ));
    }
    if settings.has_services() && settings.database.url.is_none() {
        complain(format_args!(
            "Warning: the control plane uses SQLite, so only this node serves it, and a cluster member does not back \
             it up. Run `kodiak database migrate` before other nodes join."
        ));
    }
    Ok(())
}

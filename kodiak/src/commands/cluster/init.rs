//! `kodiak cluster init`.

use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use kodiak_auth::Secret;
use kodiak_cluster::map::check_name;
use kodiak_cluster::{
    ClusterId, Founding, Home, KeyDigest, Member, MemberDevice, MemberState, Mode, Policy, RingFile,
};
use kodiak_ring::RingBuilder;
use kodiak_storage_api::Protection;

use super::{FOLDER, MachineArguments, seconds};
use crate::data;
use crate::object_plane::member;
use crate::object_plane::shared::SharedIdentity;
use crate::output::say;

pub const EXAMPLES: &str = "Examples:
  kodiak cluster init --data /srv/kodiak --listen 10.0.0.1:8080 --cluster-listen 10.0.0.1:8081 --devices 4
  kodiak cluster init --data /srv/kodiak --listen 10.0.0.1:8080 --cluster-listen 10.0.0.1:8081 \\
      --device /disks/a --device /disks/b --replicas 3 --zone 1
  KODIAK_DATABASE='postgres://kodiak:PASSWORD@db.example.net/kodiak?sslmode=verify-full' kodiak cluster init …
Next, run `kodiak up --data /srv/kodiak`, then `kodiak cluster token --data /srv/kodiak` for each new node.";

/// See [`super::ClusterCommand::Init`].
#[derive(Args, Debug)]
pub struct Init {
    #[command(flatten)]
    machine: MachineArguments,
    /// Node name: a-z, 0-9 and '-'.
    #[arg(long, default_value = "n1")]
    node: String,
    /// Replica count, 1 to 16. Limited to the number of devices until more are added.
    #[arg(long, default_value_t = 3)]
    replicas: u16,
    /// Partition power: each ring has 2^N partitions. Aim for about 100 per device. Can be increased later.
    #[arg(long, default_value_t = data::PART_POWER)]
    part_power: u8,
    /// Minimum time between moves of a partition, in hours.
    #[arg(long, default_value_t = 0)]
    min_part_hours: u32,
    /// URL of an empty PostgreSQL database that all nodes can reach: postgres://USER:PASSWORD@HOST/NAME.
    /// Enables the identity service (Keystone) on every node.
    #[arg(long, env = "KODIAK_DATABASE", hide_env_values = true)]
    database: Option<String>,
}

/// Begins a cluster. The configuration is written last: a folder without it was never used.
pub fn run(arguments: Init) -> Result<()> {
    let Init { machine, node, replicas, part_power, min_part_hours, database } = arguments;
    machine.check()?;
    check_name(&node).map_err(|problem| anyhow!(problem))?;
    ensure!((1..=16).contains(&replicas), "--replicas must be 1 to 16, got {replicas}");
    let folder = machine.folder();
    data::make_folder(&folder)?;
    let lock = data::lock(&folder)?.context("another process is using the data directory")?;
    let home = Home::new(&folder.join(FOLDER));
    home.make()?;
    data::make_placement_key(&folder)?;
    let (cluster, slots) = (ClusterId::random(), machine.slots()?);
    let mut disks = home.disks(cluster, &node)?;
    let mut devices = Vec::new();
    for slot in &slots {
        devices.push(MemberDevice { name: slot.device.clone(), disk: disks.set_up(slot)?, weight: 0 });
    }
    let weights = member::weights(&slots)?;
    devices.iter_mut().zip(weights).for_each(|(device, weight)| device.weight = weight);
    let ring = RingBuilder::new(part_power, 1.0, min_part_hours, u64::from(cluster.0[0]))?;
    let policy = Policy {
        name: "Policy-0".into(),
        protection: Protection::Replicated,
        replicas,
        mode: Mode::Strict,
        ring: RingFile::of(&ring),
        deprecated: false,
        unmoved: false,
    };
    let member = Member {
        name: node.clone(),
        clock: 1,
        address: machine.cluster_listen,
        region: machine.region,
        zone: machine.zone,
        devices,
        key: KeyDigest([0; 32]),
        state: MemberState::Active,
    };
    home.found(Founding {
        member,
        cluster,
        directory_replicas: replicas,
        policies: vec![policy],
        ring,
        now: seconds(),
    })?;
    let addresses = (machine.listen, machine.metrics());
    let users = vec![data::administrator()];
    let mut settings = data::settings(machine.settings(&node), machine.devices()?, addresses, users);
    if let Some(database) = database {
        let (database, master_key) = (Secret::new(database), Secret::new(data::new_key()));
        let listen = SocketAddr::new(machine.listen.ip(), data::identity_port(machine.listen));
        let own = kodiak_identity::Settings { listen, ..Default::default() };
        SharedIdentity::new(database, master_key, own).adopt(&folder, machine.listen, &mut settings)?;
    }
    data::write_settings(&folder, &settings)?;
    drop(lock);
    let shown = folder.display();
    say!("Created cluster {cluster} with node {node} and {} devices in {shown}.", slots.len());
    say!("Start this node:   kodiak up --data {shown}");
    say!("Add another node:  kodiak cluster token --data {shown}");
    Ok(())
}

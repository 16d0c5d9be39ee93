//! `kodiak cluster init`.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use kodiak_auth::Secret;
use kodiak_cluster::disk::{IDENTITY, Identity, Slot};
use kodiak_cluster::map::check_name;
use kodiak_cluster::{
    ClusterId, Founding, Home, KeyDigest, Member, MemberDevice, MemberState, Mode, Policy, RingFile,
};
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, key_file, managed};
use kodiak_node::control_plane::descriptor::{NewService, SERVICES};
use kodiak_node::disks;
use kodiak_node::layout;
use kodiak_node::object_plane::member;
use kodiak_node::object_plane::shared::SharedIdentity;
use kodiak_node::operator;
use kodiak_node::output::say;
use kodiak_node::text::count;
use kodiak_ring::RingBuilder;
use kodiak_storage_api::{ErasureCode, Protection};

use super::{FOLDER, MachineArguments, seconds};

pub const EXAMPLES: &str = "Examples:
  kodiak cluster init --data /srv/kodiak --listen 10.0.0.1:8080 --cluster-listen 10.0.0.1:8081 --devices 4
  kodiak cluster init --data /srv/kodiak --listen 10.0.0.1:8080 --cluster-listen 10.0.0.1:8081 \\
      --device /disks/* --erasure 4+2
  KODIAK_DATABASE='postgres://kodiak:PASSWORD@db.example.net/kodiak?sslmode=verify-full' kodiak cluster init …
Next, run `kodiak up --data /srv/kodiak`, then `kodiak cluster token --data /srv/kodiak` for each new node.";

const WITHOUT_DATABASE: &str = "This cluster serves only Swift and S3. Identity, images and volumes need \
                                PostgreSQL: see --database. For the dashboard, run `kodiak enable dashboard`.";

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
    /// Erasure code as DATA+PARITY fragments, such as 4+2, instead of replicas. The whole cluster needs a device for each
    /// fragment.
    #[arg(long, value_name = "CODE", conflicts_with = "replicas")]
    erasure: Option<ErasureCode>,
    /// Partition power: each ring has 2^N partitions. Aim for about 100 per device. Can be increased later.
    #[arg(long, default_value_t = data::PART_POWER)]
    part_power: u8,
    /// Minimum time between moves of a partition, in hours.
    #[arg(long, default_value_t = 0)]
    min_part_hours: u32,
    /// URL of an empty PostgreSQL database that all nodes can reach: postgres://USER:PASSWORD@HOST/NAME.
    /// With `managed`, Kodiak runs PostgreSQL itself on up to three nodes.
    /// Either enables identity, images, volumes and the dashboard on every node. Without it, the cluster serves only
    /// Swift and S3.
    #[arg(long, env = "KODIAK_DATABASE", hide_env_values = true)]
    database: Option<String>,
}

/// Begins a cluster. The configuration is written last: a folder without it was never used.
pub fn run(arguments: Init) -> Result<()> {
    let folder = arguments.machine.folder();
    create(arguments)?;
    say!("Start this node:   kodiak up --data {}", folder.display());
    say!("Add another node:  kodiak cluster token --data {}", folder.display());
    Ok(())
}

/// Creates a cluster that serves only objects.
pub(super) fn create_store(
    machine: MachineArguments,
    node: String,
    replicas: u16,
    erasure: Option<ErasureCode>,
) -> Result<()> {
    create(Init {
        machine,
        node,
        replicas,
        erasure,
        part_power: data::PART_POWER,
        min_part_hours: 0,
        database: None,
    })
}

fn create(arguments: Init) -> Result<()> {
    let Init { machine, node, replicas, erasure, part_power, min_part_hours, database } = arguments;
    let folder = machine.folder();
    let home = Home::new(&folder.join(FOLDER));
    if !folder.join(data::CONFIG).exists() {
        // From here on `kodiak up` does not create a standalone store, even if this command fails.
        data::make_folder(&folder)?;
        home.make()?;
    }
    let machine = machine.resolve()?;
    check_name(&node).map_err(|problem| anyhow!(problem))?;
    ensure!((1..=16).contains(&replicas), "--replicas must be 1 to 16, got {replicas}");
    let lock = data::lock(&folder)?.context("another process is using the data directory")?;
    let (cluster, slots) = (ClusterId::random(), machine.slots());
    let devices = set_up_devices(&home, cluster, &node, &slots)?;
    machine.record_classes()?;
    data::make_placement_key(&folder)?;
    let ring = RingBuilder::new(part_power, 1.0, min_part_hours, u64::from(cluster.0[0]))?;
    let protection = erasure.map_or(Protection::Replicated, Protection::Erasure);
    let policy = Policy {
        name: "Policy-0".into(),
        protection,
        replicas: erasure.map_or(replicas, |code| code.fragments() as u16),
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
        directory_replicas: erasure
            .map_or(replicas, |code| protection.equivalent_replicas(code.fragments()) as u16),
        policies: vec![policy],
        ring,
        now: seconds(),
    })?;
    let mut settings = machine.settings(&node);
    settings.users = vec![data::administrator()];
    let services = match database {
        Some(database) => add_control_plane(&folder, Secret::new(database), &mut settings)?,
        None => WITHOUT_DATABASE.to_owned(),
    };
    if managed::is_used(&settings) {
        managed::check(&settings)?;
        operator::runtime()?.block_on(kodiak_node::database::create(&managed::default_folder(&folder)?))?;
    }
    data::write_settings(&folder, &settings)?;
    drop(lock);
    let shown = folder.display();
    say!("Created cluster {cluster} with node {node} and {} in {shown}.", count(slots.len(), "device"));
    say!("{}", layout::of_new_store(&Settings::load(&folder.join(data::CONFIG))?)?);
    disks::warn_if_shared(&slots);
    say!("{services}");
    Ok(())
}

fn set_up_devices(home: &Home, cluster: ClusterId, node: &str, slots: &[Slot]) -> Result<Vec<MemberDevice>> {
    for slot in slots {
        release_if_unused(home, slot)?;
    }
    let mut disks = home.disks(cluster, node)?;
    let mut devices = Vec::new();
    for slot in slots {
        devices.push(MemberDevice { name: slot.device.clone(), disk: disks.set_up(slot)?, weight: 0 });
    }
    devices.iter_mut().zip(member::weights(slots)?).for_each(|(device, weight)| device.weight = weight);
    Ok(devices)
}

/// Removes the identity file from a device that a failed attempt in this data folder set up, and that was never started.
fn release_if_unused(home: &Home, slot: &Slot) -> Result<()> {
    let file = slot.path.join(IDENTITY);
    let identity = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice::<Identity>(&text).ok());
    let Some(identity) = identity.filter(|identity| identity.generation == 0) else { return Ok(()) };
    let earlier = Slot { device: identity.device, path: slot.path.clone() };
    if home.disks(identity.cluster, &identity.node)?.holds(&earlier) {
        std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
    }
    Ok(())
}

/// Adds identity and the services that every member runs. Returns a sentence for the operator.
fn add_control_plane(folder: &Path, database: Secret, settings: &mut Settings) -> Result<String> {
    let proxy = settings.proxy.listen;
    let listen = SocketAddr::new(proxy.ip(), data::identity_port(proxy));
    let own = kodiak_identity::Settings { listen, ..Default::default() };
    let key = key_file::read_or_create(&folder.join(data::IDENTITY_KEY))?;
    SharedIdentity::new(database, Secret::new(key), own).adopt(folder, proxy, settings)?;
    let mut notes =
        vec!["Every node serves Swift, S3, identity, images, volumes and the dashboard.".to_owned()];
    for service in SERVICES.iter().filter(|service| service.runs_on_every_member()) {
        notes.extend((service.enable)(
            settings,
            NewService { folder, listen: service.default_address(proxy) },
        )?);
    }
    Ok(notes.join(" "))
}

//! A store that is a member of a cluster: its map, its listener, and what it does in the background.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use kodiak_cluster::disk::{DiskError, Slot};
use kodiak_cluster::home::Opened;
use kodiak_cluster::membership::{Parts, Report};
use kodiak_cluster::message::DeviceRoom;
use kodiak_cluster::{
    Change, ClusterMap, Credentials, Epoch, Home, MemberDevice, Membership, NodeCertificate, NodeKey,
    Refusal, TlsPeers,
};
use kodiak_proxy::store::{Nodes, Peer, Placement, ReadAffinity, Store};
use kodiak_ring::PlacementKey;
use kodiak_storage_api::jobs::{JobStatus, Jobs};
use kodiak_storage_api::{Clock, Holding, Timestamp};
use kodiak_storage_node::{DeviceStatus, FailedDevice, Node, Server, ServerSettings};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use crate::classes::proposed;
use crate::clock::Timekeeper;
use crate::config::data;
use crate::config::roles::Role;
use crate::config::settings::{ClusterSettings, Settings};
use crate::mirror::{self, Mirror, member_files};
use crate::object_plane::assignments;
use crate::object_plane::last_copy::Departure;
use crate::object_plane::remote::{self, Remotes};
use crate::object_plane::shared::Shared;
use crate::object_plane::verify::key::MemberKey;
use crate::placement;
use crate::witness::Witness;

/// Between two looks at this node's certificate.
const RENEWAL: Duration = Duration::from_secs(5);

/// Between two checks of whether the node that this one replaces can be given up.
const RECHECK: Duration = Duration::from_secs(10);

/// How long a start waits for the cluster to know it.
const FIRST_PRESENT: Duration = Duration::from_secs(3);

/// How long a start waits for the record of this release's features.
const FIRST_RECORD: Duration = Duration::from_secs(1);

/// Makes this process record no features, like release 54fd64a. For the tests of rolling upgrades only.
static BEHIND: LazyLock<bool> = LazyLock::new(|| std::env::var_os("KODIAK_PLAYS_BEHIND").is_some());

/// A member's folder, opened, and its disks, checked.
pub struct Machine {
    home: Home,
    opened: Opened,
    devices: Vec<MemberDevice>,
    proposed_classes: BTreeMap<String, String>,
    /// Devices whose disks are missing, unreadable or wrong.
    pub excluded: Vec<FailedDevice>,
    cluster: ClusterSettings,
    settings: String,
    affinity: ReadAffinity,
    listen: SocketAddr,
}

impl Machine {
    /// Opens the folder, if the store is a member of a cluster.
    pub fn open(settings: &Settings) -> Result<Option<Machine>> {
        let cluster = settings.cluster.clone();
        let (Some(folder), Some(listen)) = (&cluster.folder, cluster.listen) else { return Ok(None) };
        let home = Home::new(folder);
        let mut slots = data::slots(settings);
        let mut excluded = super::devices::probe::take_hung(&mut slots);
        super::devices::probe::require_unused(&slots)?;
        member_files::restore(settings, folder, &slots)?;
        let mut opened = home.open(&cluster.node).context("cannot load this node's cluster state")?;
        let map = opened.stored.register().map().clone();
        placement::member_key(settings, &map)?;
        for name in cluster.peers.keys().filter(|name| map.member(name).is_none()) {
            tracing::warn!("cluster.peers.{name} has no effect yet: the cluster has no node of that name");
        }
        let listed = map.member(&cluster.node).and_then(|member| member.devices.first());
        if let Some(device) = listed.filter(|_| !settings.roles.has(Role::Storage)) {
            bail!(
                "the storage role is off, but the cluster map lists device {} on this node. Start with the role \
                 and its devices, drain them, and remove them with `kodiak device remove`",
                device.name
            );
        }
        let mut listed = home.disks(map.cluster, &cluster.node)?;
        mirror::check_replacements(settings, &listed, &slots)?;
        let opened_disks = listed.open_matching(&slots).map_err(|error| anyhow!(explain(&error)))?;
        let (mut usable, mut disks) = (Vec::new(), Vec::new());
        for (slot, disk) in slots.into_iter().zip(opened_disks) {
            match disk {
                Ok(disk) => {
                    usable.push(slot);
                    disks.push(disk);
                }
                Err(error) => excluded.push(failed_device(&slot, &error.to_string())),
            }
        }
        mirror::restore_register(settings, &usable, &mut opened.stored)?;
        let proposed_classes = proposed::of_devices(settings, &usable)?;
        let weights = weights(&usable)?;
        let devices = usable.into_iter().zip(disks).zip(weights);
        let devices =
            devices.map(|((slot, disk), weight)| MemberDevice { name: slot.device, disk, weight }).collect();
        let shared = Shared::of(settings)?;
        let affinity = settings.proxy.read_affinity.clone();
        Ok(Some(Machine {
            home,
            opened,
            devices,
            proposed_classes,
            excluded,
            cluster,
            settings: shared.text()?,
            affinity,
            listen,
        }))
    }

    /// Compares this machine's clock with those of the voters, before it issues any timestamp.
    pub async fn agree_on_time(&self, settings: &Settings) -> Result<Arc<Timekeeper>> {
        let map = self.opened.stored.register().map();
        let member = map.member(&self.cluster.node);
        let gone =
            || format!("{} is no longer a cluster member: see `kodiak cluster status`", self.cluster.node);
        let time = Timekeeper::new(settings, member.with_context(gone)?.clock, Some(map));
        let peers = TlsPeers::with_addresses(
            map.cluster,
            self.opened.credentials.client()?,
            self.cluster.peers.clone(),
        );
        time.poll(&peers, map, true).await;
        Ok(time)
    }

    /// Takes up the membership, once the storage is open. Nothing is served or called yet.
    pub async fn enlist(
        self,
        (node, jobs): (Arc<Node>, Arc<Jobs>),
        clock: Arc<Clock>,
        key: PlacementKey,
        mirror: Arc<Mirror>,
    ) -> Result<Enlisted> {
        let Machine {
            home,
            opened,
            devices,
            proposed_classes,
            excluded: _,
            cluster,
            settings,
            affinity,
            listen,
        } = self;
        let Opened { authority, credentials, key: own, mut stored } = opened;
        stored.on_save(move || mirror.save());
        let map = stored.register().map().clone();
        let known = map.member(&cluster.node).map(|member| member.address);
        let listener = remote::bind(listen, known).await?;
        let address = listener.local_addr()?;
        let client = credentials.client()?;
        let peers = TlsPeers::with_addresses(map.cluster, client.clone(), cluster.peers.clone());
        let placed = Placed::default();
        let (credentials_shown, node_shown) = (credentials.clone(), node.clone());
        let report =
            MachineReport { credentials: credentials_shown, node: node_shown, jobs, placed: placed.clone() };
        let membership = Membership::new(Parts {
            name: cluster.node.clone(),
            stored,
            authority,
            settings,
            peers: peers.clone(),
            report: Box::new(report),
        });
        for (device, class) in proposed_classes {
            membership.propose_class(&device, Some(class));
        }
        let (party, view) = remote::party(&membership, clock);
        let remotes = Arc::new(Remotes::new(party.clone(), node.clone(), client, affinity, cluster.peers));
        remotes.follow_starts(&membership);
        let server = (credentials.server()?, ServerSettings::default());
        let server = Server::new(node.clone(), party, &server.0, Some(view), server.1);
        let present = Change::Present { name: cluster.node, address, devices };
        let key = MemberKey {
            file: cluster.placement_key,
            key,
            membership: membership.clone(),
            node: node.clone(),
        };
        let part = Part { home, membership, node, credentials, own, key, remotes, present, placed };
        Ok(Enlisted { part, server, listener, address, peers })
    }
}

/// The message of a disk's error. A disk that is ahead of the node has the newest data, and must not be erased.
pub fn explain(error: &DiskError) -> String {
    match error {
        DiskError::Past { device, path, found, known } if error.stops_node() => format!(
            "device {device}: the disk at {} has had {found} starts, but this node knows of {known}. The data \
             directory was rolled back, or a copy of the node has used the disk. Start the current data directory, or \
             rebuild it with `kodiak recovery restore`",
            path.display()
        ),
        _ => error.to_string(),
    }
}

/// A device to leave out. The reason omits its name, which every report already shows.
pub fn failed_device(slot: &Slot, error: &str) -> FailedDevice {
    let reason = error.trim_start_matches(&format!("device {}: ", slot.device));
    FailedDevice { name: slot.device.clone(), reason: reason.to_owned() }
}

/// Weights of devices: the GiB of their file systems, in thousandths; devices on one share it.
pub fn weights(slots: &[Slot]) -> Result<Vec<u64>> {
    use std::os::unix::fs::MetadataExt;
    let look = |slot: &Slot| {
        let path = &slot.path;
        let at = || format!("device {} at {}", slot.device, path.display());
        let room = rustix::fs::statvfs(path).with_context(at)?;
        Ok((std::fs::metadata(path).with_context(at)?.dev(), room.f_blocks * room.f_frsize))
    };
    let looked: Vec<(u64, u64)> = slots.iter().map(look).collect::<Result<_>>()?;
    let share = |&(system, bytes): &(u64, u64)| {
        let sharing = looked.iter().filter(|(other, _)| *other == system).count() as u64;
        ((bytes / sharing * 1000) >> 30).max(1)
    };
    Ok(looked.iter().map(share).collect())
}

/// The space and state of the local devices.
pub fn rooms(node: &Node) -> Vec<DeviceRoom> {
    let room = |DeviceStatus { name, available, total, failed, missing }| DeviceRoom {
        name,
        available,
        total,
        failed,
        missing,
    };
    node.status().into_iter().map(room).collect()
}

/// What this machine tells operators.
struct MachineReport {
    credentials: Arc<Credentials>,
    node: Arc<Node>,
    jobs: Arc<Jobs>,
    placed: Placed,
}

/// Epoch of the map whose rings the devices go by.
type Placed = Arc<AtomicU64>;

impl Report for MachineReport {
    fn certificate_expires(&self) -> i64 {
        let read = NodeCertificate::read(&self.credentials.certificate());
        read.map_or(0, |read| read.expires.unix_timestamp())
    }

    fn version(&self) -> String {
        crate::process::version().to_owned()
    }

    fn placed(&self) -> Epoch {
        Epoch(self.placed.load(Ordering::Acquire))
    }

    fn devices(&self) -> Vec<DeviceRoom> {
        rooms(&self.node)
    }

    fn reached(&self) -> Timestamp {
        self.node.reached()
    }

    fn jobs(&self) -> Vec<JobStatus> {
        self.jobs.statuses()
    }

    fn holdings(&self) -> Result<Vec<Holding>, String> {
        self.node.holdings().map_err(|error| error.to_string())
    }
}

/// What a member has, from the beginning to the end.
struct Part {
    home: Home,
    membership: Arc<Membership>,
    node: Arc<Node>,
    credentials: Arc<Credentials>,
    own: NodeKey,
    key: MemberKey,
    remotes: Arc<Remotes>,
    present: Change,
    placed: Placed,
}

/// A member that is about to serve.
pub struct Enlisted {
    part: Part,
    server: Arc<Server>,
    listener: TcpListener,
    /// Where it serves the others.
    pub address: SocketAddr,
    pub peers: Arc<TlsPeers>,
}

impl Enlisted {
    pub fn membership(&self) -> Arc<Membership> {
        self.part.membership.clone()
    }

    /// The rings of the newest map, and the nodes in them.
    pub async fn placement(&self) -> Result<(Placement, Nodes)> {
        let part = &self.part;
        let map = part.membership.map();
        let placement = map.placement(part.key.key.clone())?;
        let adopt = async || assignments::adopt_map(&part.node, part.membership.name(), &placement, &map);
        part.remotes.gate().adopt(map.epoch.0, adopt).await?;
        part.node.confirm_cuts();
        part.placed.store(map.epoch.0, Ordering::Release);
        Ok((placement, part.remotes.nodes(map.epoch.0, &map.members)))
    }

    /// Fails if the stored data was written with another placement key.
    pub async fn check_key(&self, store: &Store) -> Result<()> {
        self.part.key.check(store).await.map(drop)
    }

    /// Serves the other members and announces this start to them. [`Serving::register`] must follow.
    ///
    /// # Errors
    /// When a member refuses this process.
    pub async fn serve(
        self,
        store: Arc<Store>,
        witness: &Arc<Witness>,
        stop: watch::Receiver<bool>,
    ) -> Result<Serving> {
        let Enlisted { part, server, listener, address, peers } = self;
        let server = witness.join(&part.membership, peers, || tokio::spawn(server.run(listener, stop))).await;
        // A copy of a machine that runs must not serve clients.
        part.membership.announce_start(address).await?;
        witness.confirm_start();
        let serving = Serving { part, store, server, address, placing: tokio::sync::Mutex::default() };
        serving.place().await;
        Ok(serving)
    }
}

/// A member that serves.
pub struct Serving {
    part: Part,
    store: Arc<Store>,
    server: JoinHandle<()>,
    address: SocketAddr,
    /// Held from reading a map until it is applied, so that an older one never follows a newer one.
    placing: tokio::sync::Mutex<()>,
}

impl Serving {
    /// Whether this node has never registered, so that the cluster does not count on it yet.
    pub fn is_first_start(&self) -> bool {
        let membership = &self.part.membership;
        membership.map().member(membership.name()).is_some_and(|member| !member.has_started())
    }

    /// Puts this node's address and devices into the cluster map. Without a quorum this returns after a few seconds,
    /// and [`Serving::keep_up`] retries.
    pub async fn register(&self) {
        self.check_predecessor().await;
        match tokio::time::timeout(FIRST_PRESENT, self.part.membership.change(&self.part.present)).await {
            Ok(Ok(_)) => {}
            Ok(Err(refusal)) => tracing::warn!(%refusal, "node startup not yet registered with the cluster"),
            Err(_) => tracing::warn!("node startup not yet registered with the cluster: timed out"),
        }
        self.place().await;
        self.record_features().await;
    }

    /// Lets the registration give up the node that this one replaces, if the other nodes still have all of its data.
    async fn check_predecessor(&self) {
        let (map, new) = (self.part.membership.map(), self.part.membership.name());
        let Some(old) = map.member(new).and_then(|member| member.unchecked_predecessor()) else { return };
        let departure = Departure::of_node(old);
        if let Err(reason) = Box::pin(departure.check(&self.store)).await {
            let consent = format!("run `kodiak node replace {old} {new} --force`");
            tracing::warn!("{}", departure.refusal(&reason, &consent));
        } else if let Err(refusal) =
            self.part.membership.change(&Change::Replace { old: old.into(), new: new.into() }).await
        {
            tracing::warn!(%refusal, old, "failed to confirm the replacement of a node");
        }
    }

    /// A registration can wait for the predecessor, and the operator can repeat `kodiak node replace` meanwhile.
    async fn keep_checking_predecessor(&self) -> Refusal {
        loop {
            tokio::time::sleep(RECHECK).await;
            self.check_predecessor().await;
        }
    }

    /// Applies the rings again, after a device was attached.
    pub async fn reapply_rings(&self) -> Result<()> {
        let _placing = self.placing.lock().await;
        self.use_rings(&self.part.membership.map()).await
    }

    /// Puts an attached disk into the cluster map.
    pub async fn present(&self, device: MemberDevice) -> Result<()> {
        let membership = &self.part.membership;
        membership
            .change(&Change::Present {
                name: membership.name().into(),
                address: self.address,
                devices: vec![device],
            })
            .await?;
        Ok(())
    }

    /// Keeps up with the others until a member refuses this process.
    pub async fn keep_up(&self) -> Refusal {
        let keeping = self.part.membership.clone().keep_up(self.part.present.clone());
        tokio::select! {
            refusal = keeping => refusal,
            never = Box::pin(self.keep_checking_predecessor()) => never,
            Err(error) = Box::pin(self.part.key.keep_checking(&self.store)) => Refusal::Failed(error.to_string()),
            () = self.follow() => Refusal::Failed("the cluster map watcher stopped".into()),
            () = self.renew() => Refusal::Failed("the certificate renewal task stopped".into()),
        }
    }

    /// Waits for calls of others that are under way, once the server was told to stop.
    pub async fn end(self) {
        // A panic was logged where it happened.
        let _ = self.server.await;
    }

    /// Records which features this release enforces. Without a quorum, that continues in the background.
    async fn record_features(&self) {
        let map = self.part.membership.map();
        let Some(member) = map.member(self.part.membership.name()).filter(|_| !*BEHIND) else { return };
        let recording = tokio::spawn(self.store.clone().record_features(member.clock));
        // The task outlives the timeout, and logs its own failures.
        let _ = tokio::time::timeout(FIRST_RECORD, recording).await;
    }

    /// Gives the store the members and rings of the newest map.
    async fn place(&self) {
        let _placing = self.placing.lock().await;
        let map = self.part.membership.map();
        // A member that has never started has no release yet.
        let started = map.members.iter().filter(|member| member.has_started());
        let peers = started.filter(|member| member.name != self.part.membership.name());
        self.store.set_peers(peers.map(|member| Peer::new(&member.name, member.clock)).collect());
        if self.part.remotes.gate().epoch() == map.epoch.0 {
            return;
        }
        match self.use_rings(&map).await {
            Ok(()) => tracing::info!(epoch = map.epoch.0, "applied the cluster map's rings"),
            Err(error) => {
                tracing::error!(epoch = map.epoch.0, %error, "failed to apply the cluster map's rings")
            }
        }
    }

    async fn use_rings(&self, map: &ClusterMap) -> Result<()> {
        let (epoch, gate) = (map.epoch.0, self.part.remotes.gate());

        let placement = map.placement(self.part.key.key.clone())?;
        let nodes = self.part.remotes.nodes(epoch, &map.members);
        let adopt = async || {
            assignments::adopt_map(&self.part.node, self.part.membership.name(), &placement, map)?;
            Ok::<(), anyhow::Error>(self.store.set_placement(placement.clone(), &nodes)?)
        };
        gate.adopt(epoch, adopt).await?;
        self.part.node.confirm_cuts();
        self.part.placed.store(epoch, Ordering::Release);
        Ok(())
    }

    /// Gives the store each newer map's rings.
    pub async fn follow(&self) {
        let mut maps = self.part.membership.watch();
        // The one before may have come between.
        maps.mark_changed();
        while maps.changed().await.is_ok() {
            maps.mark_unchanged();
            self.place().await;
        }
    }

    /// Renews the certificate when two thirds of its life are over.
    async fn renew(&self) {
        let mut ticks = tokio::time::interval(RENEWAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let read = NodeCertificate::read(&self.part.credentials.certificate());
            if read.is_ok_and(|certificate| !certificate.due(std::time::SystemTime::now().into())) {
                continue;
            }
            let renewed =
                self.part.membership.renew(&self.part.own).map_err(anyhow::Error::from).and_then(|pem| {
                    // The next start renews the saved one again, so a full disk must not let it expire.
                    if let Err(error) = self.part.home.save_certificate(&pem) {
                        tracing::warn!(%error, "failed to save the renewed node certificate");
                    }
                    Ok(self.part.credentials.renew(&pem, &self.part.own.pem())?)
                });
            match renewed {
                Ok(()) => tracing::info!("renewed the node certificate"),
                Err(error) => tracing::error!(%error, "failed to renew the node certificate"),
            }
        }
    }
}

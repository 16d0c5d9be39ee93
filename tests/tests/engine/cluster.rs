//! Real storage nodes on small disks of unequal size, which can be stopped and started.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::{Begins, Clock, ErasureCode, Placement, Policy, PolicyIndex, Protection};
use kodiak_storage_node::{DeviceSettings, Node, NodeSettings, OpenError};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::coordinator::Coordinator;
use crate::mount::Mount;
use crate::small::SmallDisk;
use crate::{BALLAST, HEADROOM, MIB, RESERVE};

#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The node of each disk.
    pub disks: &'static [usize],
    /// Replicas or fragments of a block.
    pub copies: u8,
    /// How many of them a read needs.
    pub needed: u8,
    /// What `needed` is in a second policy, to which versions move.
    pub needed_when_moved: Option<u8>,
}

impl Layout {
    /// No replica hides what the engine loses.
    pub const SINGLE: Layout = Layout::new(&[0], 1, 1);
    pub const REPLICATED: Layout = Layout::new(&[0, 1, 2], 3, 1);
    /// A power cut hits every fragment. The fourth disk takes handoffs.
    pub const ERASURE: Layout = Layout::new(&[0, 0, 0, 0], 3, 2);
    pub const ALL: [Layout; 6] = [
        Layout::SINGLE,
        Layout::REPLICATED,
        Layout::ERASURE,
        Layout::new(&[0, 0], 1, 1),
        Layout::new(&[0, 0, 1, 2], 3, 1),
        Layout::new(&[0, 0, 1, 1, 2, 2], 6, 4),
    ];
    pub const MOVING: [Layout; 3] = [
        Layout { needed_when_moved: Some(2), ..Layout::REPLICATED },
        Layout { needed_when_moved: Some(1), ..Layout::ERASURE },
        Layout { needed_when_moved: Some(1), ..Layout::SINGLE },
    ];

    const fn new(disks: &'static [usize], copies: u8, needed: u8) -> Layout {
        Layout { disks, copies, needed, needed_when_moved: None }
    }

    fn placement(self) -> Placement {
        let ring = |replicas: u8| {
            let mut builder = RingBuilder::new(3, replicas.into(), 0, 1).unwrap();
            for (disk, node) in self.disks.iter().enumerate() {
                builder.add_device(NewDevice::new(0, 0, &format!("n{node}"), &format!("d{disk}"))).unwrap();
            }
            builder.rebalance(1).unwrap();
            builder.ring().unwrap()
        };
        let protection = |needed| match needed {
            1 => Protection::Replicated,
            data => Protection::Erasure(ErasureCode::new(data, self.copies - data).unwrap()),
        };
        let first = Policy::new(ring(self.copies), protection(self.needed));
        let second = self.needed_when_moved.map(|needed| Policy {
            name: "second".into(),
            ..Policy::new(ring(self.copies), protection(needed))
        });
        Placement {
            key: PlacementKey::new([7; 32]),
            accounts: ring(self.copies.min(3)),
            containers: ring(self.copies.min(3)),
            objects: [first].into_iter().chain(second).collect(),
            default_policy: PolicyIndex(0),
        }
    }
}

pub struct Cluster {
    pub layout: Layout,
    coordinator: Option<Coordinator>,
    pub nodes: Vec<Arc<Node>>,
    /// Cuts the power of each node.
    pub power: Vec<SmallDisk>,
    pub mounts: Vec<Mount>,
    settings: NodeSettings,
    clock: Arc<Clock>,
    skipped_micros: Arc<AtomicU64>,
    starts: u64,
}

impl Cluster {
    pub fn new(layout: Layout, random: &mut StdRng) -> Cluster {
        let settings = NodeSettings {
            index_cache: 8 << 20,
            volume_size: if random.random() { 3 * MIB } else { NodeSettings::default().volume_size },
            allocate_step: MIB / 4,
            // The workload decides when to compact.
            compaction_interval: u64::MAX,
            ..NodeSettings::default()
        };
        let kept = RESERVE + if layout.needed_when_moved.is_some() { HEADROOM } else { 0 };
        let mount = |_| Mount::new(kept + BALLAST + random.random_range(14..30) * MIB);
        let mounts = layout.disks.iter().map(mount).collect();

        let skipped_micros = Arc::new(AtomicU64::new(0));
        let skipped = skipped_micros.clone();
        let system = Clock::system(1);
        let clock =
            Arc::new(Clock::with_wall(1, Arc::new(move || system.wall_micros() + skipped.load(Relaxed))));

        let mut cluster = Cluster {
            layout,
            coordinator: None,
            nodes: Vec::new(),
            power: Vec::new(),
            mounts,
            settings,
            clock,
            skipped_micros,
            starts: 0,
        };
        (0..=*layout.disks.last().unwrap()).for_each(|node| cluster.start_node(node));
        cluster.start_coordinator();
        cluster
    }

    pub fn coordinator(&self) -> &Coordinator {
        self.coordinator.as_ref().unwrap()
    }

    pub fn skip_seconds(&self, seconds: u64) {
        self.skipped_micros.fetch_add(seconds * 1_000_000, Relaxed);
    }

    /// Kills a node and the coordinator, and starts both again after `meanwhile`.
    pub fn restart(&mut self, node: usize, meanwhile: impl FnOnce(&Cluster)) {
        self.coordinator = None;
        drop(Arc::into_inner(self.nodes.remove(node)).expect("nothing else holds the node"));
        self.power.remove(node);

        meanwhile(self);
        self.skip_seconds(3);
        self.start_node(node);
        self.start_coordinator();
    }

    /// Starts a stopped node, and cuts its power after some changes. Returns false if the start needs no more.
    pub fn interrupt_recovery(&self, node: usize, changes: u64) -> bool {
        let power = SmallDisk::new(self.mounts[0].path(), None);
        power.fail_after(changes);
        let opened = self.open(node, &power).map(drop);
        assert!(opened.is_ok() || power.has_failed(), "{opened:?}");
        power.has_failed()
    }

    fn open(&self, node: usize, power: &SmallDisk) -> Result<Arc<Node>, OpenError> {
        let disks = (0..self.mounts.len()).filter(|disk| self.layout.disks[*disk] == node);
        let device =
            |disk: usize| DeviceSettings { name: format!("d{disk}"), path: self.mounts[disk].device() };
        let settings = NodeSettings { devices: disks.map(device).collect(), ..self.settings.clone() };
        Node::open_on(settings, self.clock.clone(), Arc::new(power.clone()))
    }

    fn start_node(&mut self, number: usize) {
        let power = SmallDisk::new(self.mounts[0].path(), None);
        let node = self.open(number, &power).unwrap();
        for device in node.local_devices() {
            let mut assignments =
                self.layout.placement().assignments(&format!("n{number}"), &device.name, |_| true);
            if self.starts == 0 {
                assignments.iter_mut().for_each(|assignment| assignment.begins = Begins::Whole);
            }
            node.adopt(device.index, &assignments).unwrap();
        }
        self.nodes.insert(number, node);
        self.power.insert(number, power);
    }

    fn start_coordinator(&mut self) {
        self.starts += 1;
        self.coordinator =
            Some(Coordinator::start(self.layout.placement(), &self.nodes, self.clock.clone(), self.starts));
    }

    /// One round of the background jobs other than compaction. Returns whether nothing was left to repair.
    pub fn run_jobs(&self) -> bool {
        self.skip_seconds(30);
        self.coordinator().run_workers();
        self.coordinator().collect();
        self.coordinator().repair()
    }

    /// The free bytes of the fullest disk.
    pub fn least_available(&self) -> u64 {
        self.mounts.iter().map(Mount::available).min().unwrap()
    }
}

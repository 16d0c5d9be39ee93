//! Restarts that clients do not notice.
//!
//! A member that starts serves at once, but reports ready only after [`crate::rejoin`]. A member that stops reports
//! unready first, and serves until load balancers have noticed. [`crate::health::may_stop`] tells whether the cluster
//! can spare it.

mod call_back;
mod keep_alive;
pub mod lost_nodes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use kodiak_cluster::{Member, MemberState, Membership, RingFile, TlsPeers};
use kodiak_proxy::store::Store;
use parking_lot::Mutex;

use crate::config::settings::ClusterSettings;
use crate::process::is_in_image;

/// The default of `cluster.shutdown_delay`. A load balancer that checks every second or two notices within it.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(5);
/// A node whose readiness was not checked for this long has no load balancer to warn.
const CHECK_WINDOW: Duration = Duration::from_secs(60);
/// How long a peer's response counts. A round of heartbeats takes 5 s while another peer hangs, and one may be missed.
pub(crate) const RESPONSE_VALIDITY: Duration = Duration::from_secs(15);

/// Why a stopping node is unready.
pub(crate) const STOPPING: &str = "the node is stopping";

/// Where this process is between its start and its end.
pub struct Lifecycle {
    store: Arc<Store>,
    /// What a restarted member still waits for.
    waiting_for: Mutex<Option<&'static str>>,
    is_stopping: AtomicBool,
    is_moving_clients: AtomicBool,
    last_readiness_check: Mutex<Option<Instant>>,
}

impl Lifecycle {
    pub fn new(store: Arc<Store>) -> Lifecycle {
        Lifecycle {
            store,
            waiting_for: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            is_moving_clients: AtomicBool::new(false),
            last_readiness_check: Mutex::default(),
        }
    }

    /// Why a restarted member is not ready yet.
    pub fn waiting_for(&self) -> Option<&'static str> {
        *self.waiting_for.lock()
    }

    pub fn set_waiting_for(&self, reason: Option<&'static str>) {
        *self.waiting_for.lock() = reason;
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Whether responses should tell clients not to reuse their connections.
    pub fn closes_connections(&self) -> bool {
        self.is_stopping() || self.is_moving_clients.load(Ordering::Relaxed)
    }

    /// Set while the node is giving the shared address up.
    pub fn set_moving_clients(&self, is_moving: bool) {
        self.is_moving_clients.store(is_moving, Ordering::Relaxed);
    }

    /// Notes that a load balancer may be watching this node.
    pub fn note_readiness_check(&self) {
        *self.last_readiness_check.lock() = Some(Instant::now());
    }

    /// Fails the readiness checks from now on.
    pub fn begin_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// How long a stopping node should keep accepting requests.
    pub fn shutdown_delay(&self, cluster: &ClusterSettings) -> Duration {
        let is_watched = self.last_readiness_check.lock().is_some_and(|at| at.elapsed() < CHECK_WINDOW);
        match cluster.shutdown_delay {
            Some(seconds) => Duration::from_secs(seconds),
            // No other node can take a standalone node's requests.
            None if is_watched && cluster.folder.is_some() => SHUTDOWN_DELAY,
            None => Duration::ZERO,
        }
    }
}

/// Whether this is a container whose node is being drained. Its peers refuse it as soon as it is removed, and only
/// its readiness can take it out of a Kubernetes Service before then.
pub fn is_leaving(membership: &Membership) -> bool {
    static IS_IN_IMAGE: LazyLock<bool> = LazyLock::new(is_in_image);
    let is_drained = |member: &Member| {
        member.state == MemberState::Draining && member.devices.iter().all(|device| device.weight == 0)
    };
    *IS_IN_IMAGE && membership.map().member(membership.name()).is_none_or(is_drained)
}

/// Whether more than half of the storage nodes do not respond to this one. Their own calls to it prove nothing.
///
/// Exactly half is enough to serve, so that one dead node of two does not make the other unready. So are fewer that have
/// a majority of every partition's replicas, as after the loss of a large zone.
pub fn is_cut_off(membership: &Membership, peers: &TlsPeers) -> bool {
    let map = membership.map();
    let responds = |name: &str| name == membership.name() || peers.has_responded(name, RESPONSE_VALIDITY);
    let has_majorities = |file: &RingFile| {
        file.ring().is_ok_and(|ring| {
            ring.all_partitions().all(|partition| {
                let responding = ring.primaries(partition).filter(|device| responds(&device.node));
                2 * responding.count() > ring.primaries(partition).count()
            })
        })
    };
    2 * map.active().filter(|member| responds(&member.name)).count() < map.active().count()
        && !map.rings().all(|(_, file, _)| has_majorities(file))
}

//! Moves guests between hosts, over tunnels only.
//!
//! In a cold migration the target pulls the files (`cold`). In a live migration the source (`outgoing`) offers the
//! guest to the target (`incoming`), and the two libvirt daemons move it through relayed sockets (`rpc`).
//!
//! The target keeps an incoming guest paused. It resumes the guest only after the source has recorded
//! [`Transit::Left`]. Until then, the source may always resume its own copy.

mod cold;
mod cpu;
mod files;
mod incoming;
mod outgoing;
mod rpc;
mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::sync::{OwnedMutexGuard, watch};

pub use self::rpc::MigrationCall;
use self::wire::{Opening, Peer};
use super::commands::Operation;
use super::error::from_io;
use super::power::POLL;
use super::records::check_id;
use super::{Hypervisor, Inner};
use crate::model::guest::{Capability, Command, Guest, ServerId};
use crate::tunnel::{ByteStream, Endpoint};

const PIPE_BYTES: usize = 256 << 10;

/// A guest's place in a migration, as this host has recorded it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transit {
    /// The files of a stopped guest are incomplete.
    Fetching,
    /// The guest is expected, or is here and paused. It has never run here.
    Incoming {
        guest: Box<Guest>,
        /// Whether a command had paused it on the source.
        paused: bool,
    },
    /// It is an ordinary guest now. The command with this epoch must not replace it again.
    Arrived { epoch: i64 },
    /// libvirt may be sending the guest, or may have finished.
    Outgoing { migration: String, epoch: i64 },
    /// The target has all of the guest, and may have resumed it.
    Left { migration: String, epoch: i64 },
}

/// What other commands want from a transfer that holds the guest's lock. A later value overrides an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Signal {
    Continue,
    Force,
    Abort,
}

struct Running {
    /// `None` for the copy of a stopped guest.
    migration: Option<String>,
    signal: watch::Sender<Signal>,
}

/// The transfers in progress in this process.
#[derive(Default)]
pub struct Transfers {
    running: Mutex<BTreeMap<ServerId, Running>>,
    /// The offers that this host has accepted. Each lasts as long as its tunnel.
    accepted: Mutex<BTreeMap<ServerId, Weak<rpc::Arrival>>>,
    /// The epoch of each guest's last forced migration, whose transfer may begin later or be repeated.
    forced: Mutex<BTreeMap<ServerId, i64>>,
}

impl Transfers {
    /// The transfer counts as running until the receiver is dropped.
    fn begin(&self, id: &ServerId, migration: Option<&str>) -> watch::Receiver<Signal> {
        let (signal, receiver) = watch::channel(Signal::Continue);
        let mut running = self.running.lock();
        running.retain(|_, transfer| !transfer.signal.is_closed());
        running.insert(id.clone(), Running { migration: migration.map(String::from), signal });
        receiver
    }

    fn signal(&self, id: &ServerId, signal: Signal, applies: impl FnOnce(Option<&str>) -> bool) -> bool {
        let running = self.running.lock();
        let transfer =
            running.get(id).filter(|it| !it.signal.is_closed() && applies(it.migration.as_deref()));
        if let Some(transfer) = transfer {
            transfer.signal.send_modify(|current| *current = signal.max(*current));
        }
        transfer.is_some()
    }

    /// Forces the live migration of this epoch. It forgets the guests for which `exists` is false.
    fn force(&self, guest: &Guest, exists: impl Fn(&ServerId) -> bool) {
        let mut forced = self.forced.lock();
        forced.retain(|id, _| exists(id));
        forced.insert(guest.id.clone(), guest.epoch);
        drop(forced);
        self.apply_force(guest);
    }

    fn apply_force(&self, guest: &Guest) {
        let is_forced = self.forced.lock().get(&guest.id) == Some(&guest.epoch);
        self.signal(&guest.id, Signal::Force, |migration| is_forced && migration.is_some());
    }

    #[cfg(test)]
    pub fn is_forced(&self, id: &ServerId) -> bool {
        self.running.lock().get(id).is_some_and(|transfer| *transfer.signal.borrow() == Signal::Force)
    }

    /// Interrupts the guest's transfer if it is this migration, or whatever it is if `migration` is `None`.
    pub fn abort(&self, id: &ServerId, migration: Option<&str>) {
        self.signal(id, Signal::Abort, |running| migration.is_none() || running == migration);
    }

    fn expect_arrival(&self, id: &ServerId, arrival: &Arc<rpc::Arrival>) {
        let mut accepted = self.accepted.lock();
        accepted.retain(|_, arrival| arrival.strong_count() > 0);
        accepted.insert(id.clone(), Arc::downgrade(arrival));
    }

    fn arrival(&self, id: &ServerId) -> Result<Arc<rpc::Arrival>> {
        self.accepted.lock().get(id).and_then(Weak::upgrade).ok_or_else(|| not_expected(id))
    }
}

fn not_expected(id: &ServerId) -> Error {
    Error::Conflict(format!("This host does not expect server {id}. Start the migration again."))
}

fn aborted() -> Error {
    Error::Conflict("The migration was aborted.".into())
}

/// The sockets of a live migration. On the source Kodiak listens on them, and on the target QEMU does.
#[derive(Clone, Copy)]
enum Channel {
    Libvirt,
    Memory,
    Disks,
}

impl Channel {
    const ALL: [Channel; 3] = [Channel::Libvirt, Channel::Memory, Channel::Disks];

    fn socket_name(self, id: &ServerId) -> String {
        match self {
            Channel::Libvirt => format!("peer-{id}.sock"),
            Channel::Memory => format!("ram-{id}.sock"),
            Channel::Disks => format!("nbd-{id}.sock"),
        }
    }

    fn endpoint(self, id: &ServerId) -> Endpoint {
        match self {
            Channel::Libvirt => Endpoint::Libvirt(id.clone()),
            Channel::Memory => Endpoint::MigrationMemory(id.clone()),
            Channel::Disks => Endpoint::MigrationDisks(id.clone()),
        }
    }
}

pub fn socket_names(id: &ServerId) -> [String; 3] {
    Channel::ALL.map(|channel| channel.socket_name(id))
}

impl Hypervisor {
    /// Opens an endpoint. The gateway has authorized the peer, which is still not trusted with anything else.
    pub async fn accept(&self, endpoint: &Endpoint) -> Result<ByteStream> {
        let (inner, id) = (self.0.clone(), endpoint.server().clone());
        check_id(&id)?;
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let channel = match endpoint {
            Endpoint::Console(_) => return Ok(Box::new(self.open_console(&id).await?)),
            Endpoint::MigrationMemory(_) => Channel::Memory,
            Endpoint::MigrationDisks(_) => Channel::Disks,
            Endpoint::Libvirt(_) => {
                let arrival = Arc::downgrade(&inner.transfers.arrival(&id)?);
                let libvirtd = connect(&inner.host.libvirt_socket()).await?;
                // The task ends when either side closes.
                tokio::spawn(async move { log(&id, rpc::relay(far, libvirtd, &arrival).await) });
                return Ok(Box::new(near));
            }
            Endpoint::Disks(_) => {
                inner.driver.require(Capability::ColdMigration)?;
                // The task ends when the stream is dropped.
                tokio::spawn(async move { log(&id, inner.serve_peer(&id, Peer::new(Box::new(far))).await) });
                return Ok(Box::new(near));
            }
        };
        inner.transfers.arrival(&id)?;
        let name = channel.socket_name(&id);
        Ok(Box::new(inner.sandbox(&id)?.connect(&name).await.map_err(from_io("connect to", name.as_ref()))?))
    }
}

async fn connect(path: &std::path::Path) -> Result<UnixStream> {
    UnixStream::connect(path).await.map_err(from_io("connect to", path))
}

fn log(id: &ServerId, served: Result<()>) {
    if let Err(error) = served {
        tracing::warn!(server = %id, %error, "failed to serve the other host of a migration");
    }
}

impl Inner {
    async fn serve_peer(&self, id: &ServerId, mut peer: Peer) -> Result<()> {
        let served = match peer.receive().await? {
            Opening::Fetch(request) => self.send_disks(id, &request, &mut peer).await,
            Opening::Offer(offer) => self.receive_guest(id, offer, &mut peer).await,
        };
        if let Err(error) = &served {
            peer.refuse(error).await;
        }
        served
    }

    /// Waits for the guest's lock. A command that ends a migration interrupts the transfer that holds it.
    pub(super) async fn lock_for(&self, guest: &Guest, command: &Command) -> Result<OwnedMutexGuard<()>> {
        let mut lock = std::pin::pin!(self.records.lock(&guest.id)?.lock_owned());
        let migration = match command {
            Command::AbortMigration { id } => Some(id.as_str()),
            Command::Destroy => None,
            _ => return Ok(lock.await),
        };
        self.epochs.check(&guest.id, guest.epoch).await?;
        // A transfer that is ahead in the queue may not have begun yet.
        loop {
            self.transfers.abort(&guest.id, migration);
            if let Ok(lock) = tokio::time::timeout(POLL, &mut lock).await {
                return Ok(lock);
            }
        }
    }
}

impl Operation<'_> {
    /// Settles an interrupted live migration, and refuses a command that would run a second copy of the guest.
    pub async fn check_transit(&self, command: &Command) -> Result<()> {
        let (records, id) = (&self.hypervisor.records, &self.guest.id);
        if *command == Command::Destroy {
            return Ok(());
        }
        self.hypervisor.settle_migration(&self.libvirt, id).await?;
        let problem = match (records.get(id).transit, command) {
            (None | Some(Transit::Arrived { .. } | Transit::Outgoing { .. }), _)
            | (_, Command::AbortMigration { .. } | Command::CancelIncoming | Command::FinishIncoming)
            | (Some(Transit::Left { .. }), Command::Stop { .. }) => return Ok(()),
            (Some(Transit::Left { migration, .. }), Command::Migrate { id, .. }) if migration == *id => {
                return Ok(());
            }
            // The control plane has found that the guest never ran on the target.
            (Some(Transit::Left { epoch, .. }), Command::Start | Command::Prepare)
                if self.guest.epoch > epoch =>
            {
                return records.set_transit(id, None).await;
            }
            (Some(Transit::Left { .. }), _) => "has left this host",
            (_, Command::FetchDisks { .. } | Command::PrepareIncoming) => return Ok(()),
            _ => "has not arrived on this host",
        };
        Err(Error::Conflict(format!("Server {id} {problem}. Wait for its migration to end.")))
    }

    /// Removes what an earlier attempt left. Returns false if this command's guest has already arrived.
    async fn make_room(&self) -> Result<bool> {
        let (records, id) = (&self.hypervisor.records, &self.guest.id);
        self.definition()?.domain()?;
        match records.get(id).transit {
            Some(Transit::Arrived { epoch }) if epoch == self.guest.epoch => return Ok(false),
            Some(Transit::Fetching | Transit::Incoming { .. }) => self.discard_copy().await?,
            _ if records.has_domain(id) => {
                return Err(Error::Conflict(format!(
                    "The target host already has a copy of server {id}. It must be destroyed first."
                )));
            }
            _ => {}
        }
        Ok(true)
    }

    /// Ends and removes a copy that has never run here. Its taps and volume sockets stay.
    async fn discard_copy(&self) -> Result<()> {
        super::power::power_off(&self.libvirt, &self.guest.id).await?;
        self.on_files(files::remove_all).await
    }
}

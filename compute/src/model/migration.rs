//! Migrations: their history, and the state of a server that is on two hosts.

use kodiak_service::clock::Timestamp;
use kodiak_service::{record, words};
use serde::{Deserialize, Serialize};

use super::guest::{Capability, ServerId};
use super::server::{Resize, Server};
use super::state::VmState;
use super::{FlavorId, MigrationId};

words! {
    pub enum MigrationKind {
        Cold = "migration",
        Live = "live-migration",
        Resize = "resize",
        Evacuation = "evacuation",
    }
}

impl MigrationKind {
    /// What the drivers of both hosts must support.
    pub fn requires(self) -> Option<Capability> {
        match self {
            MigrationKind::Cold | MigrationKind::Resize => Some(Capability::ColdMigration),
            MigrationKind::Live => Some(Capability::LiveMigration),
            MigrationKind::Evacuation => None,
        }
    }

    pub fn first_status(self) -> MigrationStatus {
        match self {
            MigrationKind::Cold | MigrationKind::Resize => MigrationStatus::Migrating,
            MigrationKind::Live => MigrationStatus::Preparing,
            MigrationKind::Evacuation => MigrationStatus::Accepted,
        }
    }
}

words! {
    /// Nova's names, which differ between the kinds.
    pub enum MigrationStatus {
        Migrating = "migrating",
        /// A cold migration or resize awaits confirmation.
        Finished = "finished",
        Confirmed = "confirmed",
        Reverted = "reverted",
        Preparing = "preparing",
        Running = "running",
        Cancelling = "cancelling",
        Completed = "completed",
        Accepted = "accepted",
        Done = "done",
        Cancelled = "cancelled",
        Error = "error",
    }
}

impl MigrationStatus {
    pub fn is_final(self) -> bool {
        use MigrationStatus::*;
        matches!(self, Confirmed | Reverted | Completed | Done | Cancelled | Error)
    }

    /// The status after a migration's steps have reported `next`.
    pub fn followed_by(self, next: MigrationStatus) -> MigrationStatus {
        use MigrationStatus::*;
        match (self, next) {
            _ if self.is_final() => self,
            (Cancelling, Running) => Cancelling,
            (Cancelling, Error) => Cancelled,
            _ => next,
        }
    }
}

record! {
    /// An entry of the migration history. Only a server's newest entry can be in progress.
    #[derive(Clone, Debug)]
    pub struct Migration in "compute_migrations" {
        pub id: MigrationId,
        pub number: i64,
        pub server_id: ServerId,
        pub kind: MigrationKind,
        pub status: MigrationStatus,
        pub source: String,
        /// The same as the source for a resize in place.
        pub target: String,
        pub old_flavor_id: FlavorId,
        pub new_flavor_id: FlavorId,
        /// Of the user who started it.
        pub project_id: String,
        pub user_id: String,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
    }
}

/// A migration between two hosts that has not ended. Both hosts keep their files and their claims until it does.
///
/// [`Server::host`] is the source until the *switch*, and the target after it. The remaining host is the *other* one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Move {
    pub id: MigrationId,
    pub kind: MigrationKind,
    pub source: String,
    pub target: String,
    pub other_zone: Option<String>,
    /// The first epoch that the target was given.
    pub epoch: i64,
    /// The server's state when the move began.
    pub state_before: VmState,
    /// Whether a host has reported that the running guest is now the target's.
    pub has_arrived: bool,
    /// How often the end of an interrupted live migration has been tried again.
    pub retries: u32,
    /// A failed evacuation has cut the guest off from its volumes.
    #[serde(default)]
    pub is_fenced: bool,
    /// In an evacuation: the move that was open when it began.
    #[serde(default)]
    pub interrupted: Option<Box<Interrupted>>,
}

/// A move that is set aside during an evacuation. Its hosts keep their files, but not their claims.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Interrupted {
    pub moving: Move,
    pub resize: Option<Resize>,
}

/// What ports and volumes need before they match the server's host. Each value includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Handover {
    /// Bind the ports to the server's host alone.
    Ports,
    /// Record the host in the volumes' attachments. Open connections stay.
    Reconnect,
    /// Replace the attachments, which cuts every connection. The guest must be off on the server's host.
    Fence,
}

impl Server {
    /// The placement epoch that commands carry. It rises whenever the set of the server's hosts or their roles change.
    pub fn epoch(&self) -> i64 {
        self.details.epoch
    }

    /// The host of a move that is not the server's host.
    pub fn second_host(&self) -> Option<&str> {
        let moving = self.details.moving.as_ref()?;
        Some(if self.has_switched() { &moving.source } else { &moving.target })
    }

    pub fn has_switched(&self) -> bool {
        self.details.moving.as_ref().is_some_and(|moving| self.host.as_ref() == Some(&moving.target))
    }

    pub fn live_move(&self) -> Option<&Move> {
        self.details.moving.as_ref().filter(|moving| moving.kind == MigrationKind::Live)
    }

    pub fn interrupted_move(&self) -> Option<&Move> {
        Some(&self.details.moving.as_ref()?.interrupted.as_ref()?.moving)
    }

    /// Whether the host must keep what it has of the server.
    pub fn uses_host(&self, host: &str) -> bool {
        self.host.as_deref() == Some(host)
            || self.second_host() == Some(host)
            || self.interrupted_move().is_some_and(|moving| moving.source == host || moving.target == host)
    }

    /// The lowest epoch with which the host may run the guest and use its volumes, if it may at all.
    pub fn epoch_on(&self, host: &str) -> Option<i64> {
        if self.host.as_deref() == Some(host) {
            return Some(self.details.host_epoch);
        }
        self.live_move().filter(|moving| moving.target == host).map(|moving| moving.epoch)
    }

    /// The source and the target, for as long as they have data to exchange.
    pub fn migration_hosts(&self) -> Option<(&str, &str)> {
        let moving = self.details.moving.as_ref()?;
        let is_copying = moving.kind != MigrationKind::Evacuation && !self.has_switched();
        is_copying.then_some((&moving.source, &moving.target))
    }

    /// Gives the server another host, or none. Commands and tunnels of every earlier placement become void.
    pub(super) fn set_host(&mut self, host: Option<String>, zone: Option<String>) {
        (self.host, self.zone) = (host, zone);
        self.details.epoch += 1;
        self.details.host_epoch = self.details.epoch;
    }

    /// Exchanges the server's host and its other host.
    pub(super) fn switch_hosts(&mut self) {
        let (Some(host), was_on_target) = (self.second_host().map(String::from), self.has_switched()) else {
            return;
        };
        let Some(moving) = &mut self.details.0.moving else { return };
        let zone = std::mem::replace(&mut moving.other_zone, self.zone.take());
        let (keeps_running, first_epoch) =
            (moving.kind == MigrationKind::Live && !was_on_target, moving.epoch);
        self.set_host(Some(host), zone);
        if keeps_running {
            // The target opened its volume tunnels before the switch.
            self.details.host_epoch = first_epoch;
        }
        self.require_handover(if keeps_running { Handover::Reconnect } else { Handover::Fence });
    }

    /// Gives up the other host. The higher epoch lets the reconciler remove whatever is left there.
    pub(super) fn end_move(&mut self) {
        if self.details.moving.take().is_some() {
            self.details.epoch += 1;
        }
    }

    /// Ends an evacuation that has returned to its source, and reopens the move that it interrupted.
    pub(super) fn restore_move(&mut self) {
        let interrupted = self.details.moving.as_mut().and_then(|moving| moving.interrupted.take());
        self.end_move();
        let Some(interrupted) = interrupted else { return };
        let Interrupted { mut moving, resize } = *interrupted;
        // The evacuated guest may have written to the volumes, so no earlier guest may use them again.
        moving.epoch = self.epoch();
        moving.is_fenced = self.details.volumes.iter().any(|mapping| mapping.connection.is_some());
        self.details.moving = Some(moving);
        self.details.resize = resize;
    }

    pub fn require_handover(&mut self, handover: Handover) {
        let details = &mut self.details.0;
        let has_ports = details.nics.iter().any(|nic| nic.port.is_some());
        if has_ports || details.volumes.iter().any(|mapping| mapping.connection.is_some()) {
            details.handover = details.handover.max(Some(handover));
        }
    }
}

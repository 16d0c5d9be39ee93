//! The conductor role: does the steps of an action that involve the image, volume and network services.

mod backups;
mod disks;
mod handover;
pub mod images;
pub mod leftovers;
mod old_snapshots;
mod ports;
mod volumes;

use std::time::Duration;

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Write};
use kodiak_service::queue::{Event, Queue, Task};
use serde::{Deserialize, Serialize};

use crate::clients::Clients;
use crate::manager::workflow::{self, OneStep, Outcome};
use crate::model::action::{Failure, Ticket};
use crate::model::plan::{Change, Work};
use crate::model::server::Server;
use crate::store;
use images::BaseImages;

pub const TOPIC: &str = "compute.conductor";

pub struct Conductor {
    pub db: Database,
    pub clients: Clients,
    pub base_images: BaseImages,
}

impl Conductor {
    async fn run(&self, ticket: &Ticket, work: &Work) -> Result<Vec<Change>> {
        let server: &Server = &store::get(&mut *self.db.read().await?, "server", &ticket.server).await?;
        let no_changes = |()| Vec::new();
        match work {
            Work::PinImage(image) => self.base_images.pin(image).await.map(no_changes),
            Work::CreateImage(image) => self.create_image(server, image).await.map(no_changes),
            Work::SnapshotVolumes(image) => self.snapshot_volumes(server, image).await.map(no_changes),
            Work::DeleteSnapshots(image) => self.delete_snapshots(server, image).await.map(no_changes),
            Work::AdoptSnapshot(image) => self.adopt_snapshot(server, image).await,
            Work::DeleteShelvedImage => self.delete_shelved_image(server).await,
            Work::DeleteImage(image) => self.delete_image(server, image).await.map(no_changes),
            Work::RotateBackups { backup_type, keep } => {
                self.rotate_backups(server, backup_type, *keep).await.map(no_changes)
            }
            Work::StartVolumeBackups(image) => self.start_volume_backups(server, image).await.map(no_changes),
            Work::CompleteBackup(image) => self.complete_backup(server, image).await.map(no_changes),
            Work::DeleteVolumeBackups(image) => {
                self.delete_volume_backups(server, image).await.map(no_changes)
            }
            Work::ExpireBackups => self.expire_backups(server).await.map(no_changes),
            Work::CreateVolume(device) => self.create_volume(server, device).await,
            Work::ReserveVolume(device) => self.reserve_volume(server, device, &ticket.action).await,
            Work::ConnectVolume(device) => self.connect_volume(server, device).await,
            Work::CompleteAttachment(device) => {
                self.complete_attachment(server, device).await.map(no_changes)
            }
            Work::ReimageVolume { device, image } => {
                self.reimage(server, device, image).await.map(no_changes)
            }
            Work::HoldVolume(device) => self.hold_volume(server, device, &ticket.action).await,
            Work::RestoreVolume { device, saved } => {
                self.restore_volume(server, device, saved).await.map(no_changes)
            }
            Work::CreateRootVolume(root) => self.create_root_volume(server, root).await,
            Work::DiscardRootVolume(device) => self.discard_root_volume(server, device).await.map(no_changes),
            Work::StoreVolume(device) => self.store_volume(server, device).await.map(no_changes),
            Work::DisconnectVolume(device) => self.disconnect_volume(server, device).await,
            Work::DeleteVolume(device) => self.delete_volume(server, device).await.map(no_changes),
            Work::BindPort(device) => self.bind_port(server, device).await,
            Work::RefreshPorts => self.refresh_ports(server).await,
            Work::ReleasePort(device) => self.release_port(server, device).await,
            Work::CheckVolumes => {
                self.check_volumes(server).await?;
                self.grow_root(server).await.map(no_changes)
            }
            Work::SharePorts => self.share_ports(server).await.map(no_changes),
            Work::HandOver => self.hand_over(server, &ticket.action).await,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Conduct {
    ticket: Ticket,
    work: Work,
    /// See [`Failure::unless_retried`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retries_until: Option<Timestamp>,
    outcome: Option<Outcome>,
}

impl Conduct {
    pub fn new(ticket: Ticket, work: Work, retries_until: Option<Timestamp>) -> Conduct {
        Conduct { ticket, work, retries_until, outcome: None }
    }
}

impl Task for Conduct {
    const NAME: &'static str = "compute.conduct";
    const STEPS: &'static [OneStep] = &[OneStep::Run];
    /// Long enough to fill a large volume from an image.
    const DEADLINE: Duration = Duration::from_secs(6 * 3600);
    const ATTEMPTS: u32 = workflow::ATTEMPTS;

    type Step = OneStep;
    type Service = Conductor;

    async fn act(&mut self, _: OneStep, conductor: &Conductor) -> Result<()> {
        self.outcome = Some(match conductor.run(&self.ticket, &self.work).await {
            Ok(changes) => Ok(changes),
            Err(error) => Err(Failure::unless_retried(error, self.retries_until)?),
        });
        Ok(())
    }

    /// The action's rollback steps do the undoing.
    async fn undo(&mut self, _: OneStep, _: &Conductor) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }

    async fn follow_up(&self, event: Event<'_, OneStep>, db: &mut Write, queue: &Queue) -> Result<()> {
        workflow::resume(db, queue, &self.ticket, workflow::outcome(event, self.outcome.clone())).await
    }
}

//! Binds a server's ports and volumes to the host that it has moved to.

use kodiak_service::Result;

use super::Conductor;
use crate::model::ActionId;
use crate::model::migration::Handover;
use crate::model::plan::Change;
use crate::model::server::Server;

impl Conductor {
    pub(super) async fn hand_over(&self, server: &Server, action: &ActionId) -> Result<Vec<Change>> {
        let Some(handover) = server.details.handover else { return Ok(Vec::new()) };
        // Ports come first: the guest of a live migration is already running.
        self.rebind_ports(server).await?;
        let mut changes = vec![Change::HandedOver];
        if handover == Handover::Ports {
            return Ok(changes);
        }
        let mut moved = server.clone();
        for mapping in &server.details.volumes {
            let (Some(volume), Some(connection)) = (&mapping.volume, &mapping.connection) else { continue };
            if handover == Handover::Fence {
                // A reservation gives no access, and keeps others from taking the volume while it has no connection.
                let (volumes, key) =
                    (self.clients.volumes()?, format!("{action}/{}/{}", mapping.id, server.epoch()));
                let attachment = volumes.reserve(server, volume, &key).await?;
                volumes.detach_except(server, volume, &attachment).await?;
                let reserved = Change::VolumeReserved(mapping.id.clone(), attachment);
                reserved.clone().apply(&mut moved, None);
                changes.push(reserved);
            }
            let connected = self.connect_volume(&moved, &mapping.id).await?;
            // A running guest keeps its connection, and with it the old size of an extended volume.
            let unchanged = Change::VolumeConnected(mapping.id.clone(), connection.clone());
            changes.extend(connected.into_iter().filter(|change| *change != unchanged));
            self.complete_attachment(&moved, &mapping.id).await?;
        }
        Ok(changes)
    }
}

//! Records the volume snapshots that release 0.3.0 took for servers' snapshots, so that `leftovers` deletes them too.
//!
//! The evidence is threefold: the image lists the snapshot, the snapshot has the name that compute gave it, and it was
//! created during one of the server's `createImage` actions. No user can edit the last. The snapshots of an image that
//! is already gone stay.

use std::collections::HashMap;

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};

use super::Conductor;
use crate::clients::Acting;
use crate::model::action::Action;
use crate::model::guest::ServerId;
use crate::model::restore_point::Part;
use crate::model::server::Server;
use crate::model::state::Verb;
use crate::store::leftovers::SnapshotPart;

/// The `createImage` actions of each server that has not been looked at yet.
type Remaining = HashMap<ServerId, Vec<Action>>;

impl Conductor {
    /// `progress` starts as `None`. A later call repeats only the servers that have failed.
    pub async fn record_old_snapshots(&self, progress: &mut Option<Remaining>) -> Result<()> {
        let remaining = match progress.take() {
            Some(remaining) => remaining,
            None => self.snapshot_actions().await?,
        };

        let failed = progress.insert(Remaining::new());
        let mut result = Ok(());
        for (id, actions) in remaining {
            if let Err(error) = self.record_snapshots_of(&id, &actions).await {
                failed.insert(id, actions);
                result = Err(error);
            }
        }
        result
    }

    async fn snapshot_actions(&self) -> Result<Remaining> {
        let actions = Select::<Action>::new().equal("name", Verb::Snapshot.name());
        let mut by_server = Remaining::new();
        for action in actions.all(&mut *self.db.read().await?).await? {
            by_server.entry(action.server_id.clone()).or_default().push(action);
        }
        Ok(by_server)
    }

    async fn record_snapshots_of(&self, server: &ServerId, actions: &[Action]) -> Result<()> {
        let server = Server::get(&mut *self.db.read().await?, server).await?;
        let Some(server) = server.as_ref().filter(|it| it.details.root.is_none()) else { return Ok(()) };

        let is_during_action =
            |time: Timestamp| actions.iter().any(|it| (it.created_at..=it.updated_at).contains(&time));
        for image in self.clients.images.of_server(Acting::OwnerOf(server), server).await? {
            for part in Part::all(&image.properties()).unwrap_or_default() {
                let Some(id) = part.snapshot_id else { continue };
                if SnapshotPart::get(&mut *self.db.read().await?, &id).await?.is_some() {
                    continue;
                }
                for snapshot in self.clients.volumes()?.snapshots_for(server, &image.id).await? {
                    if snapshot.id == id && snapshot.created_at.is_some_and(is_during_action) {
                        self.record_part(server, &image.id, &snapshot).await?;
                        tracing::info!(id, image = %image.id, "recorded a volume snapshot of an earlier release");
                    }
                }
            }
        }
        Ok(())
    }
}

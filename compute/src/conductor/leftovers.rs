//! Deletes the volume snapshots of a deleted server snapshot, and then the volumes that only those kept.
//!
//! Only what compute has recorded in its own tables is deleted. Names, metadata and image properties are no evidence,
//! because users can set them and copies inherit them.
//!
//! The built-in image service uses compute's database, so its 404 is a recorded delete. An external one can also have lost
//! its data, or hide an image from the service's user. Its 404 therefore goes through the [`Brake`].

use std::collections::BTreeMap;
use std::time::Duration;

use kodiak_service::Result;
use kodiak_service::brake::{Brake, Check};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;

use super::Conductor;
use crate::clients::Acting;
use crate::clients::volumes::{Snapshot, Volume};
use crate::model::guest::ImageId;
use crate::model::server::Server;
use crate::model::state::TaskState;
use crate::store::leftovers::{self, DeferredVolume, SnapshotPart};

pub const INTERVAL: Duration = Duration::from_secs(10);
const IMAGES_PER_REQUEST: usize = 100;
/// The volumes of one large server.
const PLAUSIBLE_PARTS: u64 = 8;

impl Conductor {
    pub(super) async fn record_part(
        &self,
        server: &Server,
        image: &ImageId,
        snapshot: &Snapshot,
    ) -> Result<()> {
        let part = SnapshotPart {
            id: snapshot.id.clone(),
            image_id: image.clone(),
            volume_id: snapshot.volume_id.clone(),
            server_id: server.id.clone(),
            project_id: server.project_id.clone(),
            user_id: server.user_id.clone(),
        };
        leftovers::remember(&self.db, &part.id, &part).await
    }

    /// Records a volume that is to be deleted with its server, if the snapshot of a server still needs it.
    pub(super) async fn defer_deletion(&self, server: &Server, volume: &Volume) -> Result<()> {
        if !leftovers::has_parts(&mut *self.db.read().await?, &volume.id).await? {
            return Ok(());
        }
        let deferred = DeferredVolume {
            id: volume.id.clone(),
            project_id: server.project_id.clone(),
            user_id: server.user_id.clone(),
            last_change: volume.updated_at.clone(),
        };
        leftovers::remember(&self.db, &deferred.id, &deferred).await
    }

    /// A resource that cannot be deleted holds up no other.
    pub async fn delete_leftovers(&self) -> Result<()> {
        self.delete_leftovers_at(Timestamp::now()).await
    }

    pub(crate) async fn delete_leftovers_at(&self, now: Timestamp) -> Result<()> {
        let mut result = Ok(());
        let mut orphans = Vec::new();
        let parts: Vec<SnapshotPart> = leftovers::all(&mut *self.db.read().await?).await?;
        for batch in parts.chunks(IMAGES_PER_REQUEST) {
            let ids: Vec<&str> = batch.iter().map(|part| &*part.image_id).collect();
            let query = [
                ("id".to_owned(), format!("in:{}", ids.join(","))),
                ("limit".to_owned(), ids.len().to_string()),
            ];
            let listed = self.clients.images.list(Acting::Service, &query).await?;
            for part in batch {
                if listed.iter().any(|image| image.id == part.image_id) {
                    continue;
                }
                // Lists leave out hidden images.
                match self.clients.images.is_deleted(&part.image_id).await {
                    Ok(true) => orphans.push(part),
                    Ok(false) => {}
                    Err(error) => result = Err(error),
                }
            }
        }

        if self.base_images.manifests.is_none() {
            let due = self.review_orphans(&orphans, parts.len(), now).await?;
            orphans.retain(|part| due.contains(&part.id));
        }
        for part in orphans {
            result = result.and(self.delete_part(part).await);
        }

        let volumes: Vec<DeferredVolume> = leftovers::all(&mut *self.db.read().await?).await?;
        for volume in &volumes {
            result = result.and(self.delete_deferred(volume).await);
        }
        result
    }

    /// Returns the IDs of the volume snapshots that the brake lets go.
    async fn review_orphans(
        &self,
        orphans: &[&SnapshotPart],
        total: usize,
        now: Timestamp,
    ) -> Result<Vec<String>> {
        let sizes: BTreeMap<String, u64> = orphans.iter().map(|part| (part.id.clone(), 1)).collect();
        let check = async {
            let query = [("limit".to_owned(), "1".to_owned())];
            if self.clients.images.list(Acting::Service, &query).await?.is_empty() {
                return Ok(Check::Doubt("the image service lists no image at all".to_owned()));
            }
            Ok(Check::Passed(total as u64))
        };

        let job = "the volume snapshots of missing server snapshots".to_owned();
        Brake::new(&self.db, job, PLAUSIBLE_PARTS).review(&sizes, now, check).await
    }

    async fn delete_part(&self, part: &SnapshotPart) -> Result<()> {
        // A rollback that has begun still needs the snapshot.
        let server = Server::get(&mut *self.db.read().await?, &part.server_id).await?;
        if server.is_some_and(|server| server.task_state == Some(TaskState::Rebuilding)) {
            return Ok(());
        }

        let volumes = self.clients.volumes()?;
        let owner = Acting::Member { project: &part.project_id, user: &part.user_id };
        match volumes.snapshot(owner, &part.id).await? {
            None => leftovers::forget::<SnapshotPart>(&self.db, &part.id).await,
            Some(snapshot) if matches!(&*snapshot.status, "available" | "error") => {
                volumes.delete_snapshot(owner, &part.id).await
            }
            Some(_) => Ok(()),
        }
    }

    async fn delete_deferred(&self, deferred: &DeferredVolume) -> Result<()> {
        if leftovers::has_parts(&mut *self.db.read().await?, &deferred.id).await? {
            return Ok(());
        }

        let volumes = self.clients.volumes()?;
        let owner = Acting::Member { project: &deferred.project_id, user: &deferred.user_id };
        let volume = volumes.get(owner, &deferred.id).await?;
        // The owner keeps a volume that they have attached or changed since.
        if volume.is_none_or(|it| it.status == "reserved" || it.updated_at != deferred.last_change) {
            return leftovers::forget::<DeferredVolume>(&self.db, &deferred.id).await;
        }
        match volumes.delete(owner, &deferred.id).await {
            // It is busy, or has other snapshots. The next pass tries again.
            Err(error) if error.status().is_client_error() => Ok(()),
            result => result,
        }
    }
}

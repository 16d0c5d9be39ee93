//! Changes of volumes that are only written down: by operators, and by a new type.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, execute};
use kodiak_service::{Error, Result, values};

use super::place::{Demand, choose};
use super::{QUOTAS, Volumes, Who, again};
use crate::model::{Attachment, Service, Snapshot, SnapshotStatus, Volume, VolumeStatus};

impl Volumes {
    /// An operator says what a volume is doing, whether it is attached, and whether it moves.
    pub async fn reset(
        &self,
        seen: &Volume,
        (status, attached, moves): (Option<String>, Option<String>, Option<String>),
    ) -> Result<()> {
        let unknown = |status: &str| Error::invalid(format!("Invalid input for field 'status': '{status}'."));
        let known =
            |status: String| VolumeStatus::called(&status.to_lowercase()).ok_or_else(|| unknown(&status));
        let status = status.map(known).transpose()?;
        let attached = attached.map(|status| status.to_lowercase());
        if !matches!(attached.as_deref(), None | Some("attached" | "detached")) {
            return Err(Error::invalid("attach_status must be 'attached' or 'detached'"));
        }
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        let attachments = Select::<Attachment>::new().equal("volume_id", &volume.id).first(&mut db).await?;
        if attached.as_deref() == Some("attached") && attachments.is_none() {
            return Err(Error::invalid(
                "Cannot reset attach_status to attached: the volume has no attachments.",
            ));
        }
        if let Some(status) = status {
            if matches!(
                status,
                VolumeStatus::Deleting | VolumeStatus::ErrorDeleting | VolumeStatus::Detaching
            ) {
                return Err(Error::invalid(format!("Cannot reset-state to {status}")));
            }
            if status == VolumeStatus::InUse && attachments.is_none() {
                let text = "Cannot reset-state to in-use because volume does not have any attachments.";
                return Err(Error::invalid(text));
            }
            volume.status = status;
        }
        if let Some(moves) = moves {
            volume.migration_status = Some(moves.to_lowercase()).filter(|moves| moves != "none");
        }
        if attached.as_deref() == Some("detached") {
            // Its server ends when the next look finds nobody who uses it.
            execute(&mut db, "DELETE FROM volume_attachments WHERE volume_id = $1", values![volume.id])
                .await?;
            (volume.exported, volume.target_password) = (false, None);
        }
        volume.updated_at = Some(Timestamp::now());
        volume.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// Gives a volume another type. If its back end does not serve that, it goes to one that does, where `may_move` allows it.
    pub async fn retype(&self, who: &Who, seen: &Volume, (kind, may_move): (&str, bool)) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        if !matches!(volume.status, VolumeStatus::Available | VolumeStatus::InUse) {
            let text = format!("Invalid volume: Volume {} must be available or in-use to retype.", volume.id);
            return Err(Error::invalid(text));
        }
        let kind = self.visible_type(&mut db, &volume.project_id, kind).await?;
        if kind.id == volume.volume_type_id {
            return Err(Error::invalid(format!(
                "Retype cannot change to the same volume type: {}.",
                kind.name
            )));
        }
        let rekey = volume.sealed_key.is_some() == kind.encryption.is_empty();
        if volume.status == VolumeStatus::InUse && kind.multiattach() != volume.multiattach {
            return Err(Error::invalid("Invalid volume: Volume must be available to change multiattach."));
        }
        let asked = [("volumes", 1), ("gigabytes", volume.size)];
        QUOTAS.check_kind(&mut db, &volume.project_id, &kind.name, &asked).await?;
        let services = Select::<Service>::new().all(&mut db).await?;
        let own = |service: &&Service| volume.host.as_deref() == Some(&service.pool());
        let own: Vec<Service> = services.iter().filter(own).cloned().collect();
        let demand = Demand { size: 0, zone: None, kind: &kind };
        if choose(&own, &Default::default(), demand).is_none() {
            if !may_move {
                let text =
                    "The current backend does not support the new type. Set migration_policy to 'on-demand'.";
                return Err(Error::invalid(text));
            }
            if rekey {
                let text = "A retype cannot change both the backend and the encryption of a volume.";
                return Err(Error::invalid(text));
            }
            let status = VolumeStatus::Retyping;
            self.begin_move(&mut db, (volume, who), (&services, &kind), status).await?;
            return Ok(db.commit().await?);
        }
        if rekey {
            if !may_move {
                let text = "Changing encryption rewrites the volume. Set migration_policy to 'on-demand'.";
                return Err(Error::invalid(text));
            }
            self.begin_rekey(&mut db, (volume, who), &kind).await?;
            return Ok(db.commit().await?);
        }
        volume.multiattach = kind.multiattach();
        volume.volume_type_id = kind.id;
        volume.updated_at = Some(Timestamp::now());
        volume.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// An operator, or Nova, says what a snapshot is doing.
    pub async fn reset_snapshot(
        &self,
        seen: &Snapshot,
        status: SnapshotStatus,
        progress: Option<String>,
    ) -> Result<()> {
        let set = |snapshot: &mut Snapshot| {
            (snapshot.status, snapshot.updated_at) = (status, Some(Timestamp::now()));
            snapshot.progress = progress;
            Ok(())
        };
        self.change(seen, set).await.map(drop)
    }
}

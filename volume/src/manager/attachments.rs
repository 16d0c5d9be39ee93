//! Who uses a volume: Cinder's attachments, and the older actions that do the same in small steps.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::{Error, Result, values};
use rand::Rng;
use serde_json::{Value, json};

use super::{Volumes, again, get};
use crate::model::{
    AttachStatus, Attachment, QosSpecs, Volume, VolumeStatus, VolumeType, new_id, wants_private_socket,
};
use crate::store;
use crate::tasks::{Connect, Disconnect, Fence};

/// How long whoever asks waits for a volume's server.
const PATIENCE: Duration = Duration::from_secs(45);

/// Who is to use a volume.
#[derive(Clone, Debug, Default)]
pub struct NewAttachment {
    /// The server.
    pub instance: Option<String>,
    /// `rw` or `ro`, if that was said.
    pub mode: Option<String>,
    /// The connector for [`Volumes::attach`]. A caller of [`Volumes::reserve`] passes it to [`Volumes::connect`].
    pub connector: Option<Value>,
    /// Whether the compute service asks.
    pub by_compute: bool,
}

impl Volumes {
    /// Reserves a volume in a transaction of its own, and connects the attachment if `new` has a connector.
    pub async fn attach(&self, seen: &Volume, mut new: NewAttachment) -> Result<Attachment> {
        let connector = new.connector.take();
        let mut db = self.db.write().await?;
        let attachment = Volumes::reserve(&mut db, seen, &new).await?;
        db.commit().await?;
        match connector {
            Some(connector) => self.connect(&attachment, connector).await,
            None => Ok(attachment),
        }
    }

    /// Reserves a volume with a new attachment.
    pub async fn reserve(db: &mut Connection, seen: &Volume, new: &NewAttachment) -> Result<Attachment> {
        let mut volume = again(db, seen).await?;
        let others = attachments(db, &volume.id).await?;
        // A server that moves to another machine uses its volume twice for a moment.
        let same =
            |other: &Attachment| other.instance_id == new.instance && (new.by_compute || !other.by_compute);
        let moves = new.instance.is_some() && others.iter().any(same);
        if !volume.status.may_be_reserved(volume.multiattach) && !moves {
            let expected = if volume.multiattach { "available or in-use" } else { "available" };
            return Err(Error::invalid(format!(
                "Invalid volume: Volume {} status must be {expected} to reserve, but the current status is {}.",
                volume.id, volume.status
            )));
        }
        let mode = if volume.readonly == Some(true) { Some("ro".into()) } else { new.mode.clone() };
        let attachment = Attachment {
            id: new_id(),
            project_id: volume.project_id.clone(),
            volume_id: volume.id.clone(),
            instance_id: new.instance.clone(),
            host: None,
            mountpoint: None,
            status: AttachStatus::Reserved,
            mode,
            connector: None,
            connection: None,
            attached_at: None,
            created_at: Timestamp::now(),
            by_compute: new.by_compute,
        };
        attachment.insert(db).await?;
        if others.is_empty() {
            volume.status = VolumeStatus::Reserved;
            volume.update(db).await?;
        }
        Ok(attachment)
    }

    /// Refuses if the compute service created this attachment of the volume or, without an id, any of them.
    pub async fn ensure_not_by_compute(&self, volume: &Volume, attachment: Option<&str>) -> Result<()> {
        let all = attachments(&mut *self.db.read().await?, &volume.id).await?;
        let mut affected = all.iter().filter(|one| attachment.is_none_or(|id| id == one.id));
        affected.try_for_each(Attachment::ensure_not_by_compute)
    }

    /// Lets somebody to a volume that is kept for them.
    pub async fn connect(&self, seen: &Attachment, connector: Value) -> Result<Attachment> {
        let mut db = self.db.read().await?;
        let volume: Volume = get(&mut db, "volume", &seen.volume_id).await?;
        if volume.status.is_error() {
            return Err(Error::Conflict(format!("Volume {} has status {}.", volume.id, volume.status)));
        }
        let others = attachments(&mut db, &volume.id).await?;
        let other = others.iter().find(|other| {
            let same = other.instance_id == seen.instance_id;
            other.id != seen.id && other.connection.is_some() && !volume.multiattach && !same
        });
        if let Some(other) = other {
            return Err(Error::Conflict(format!("Volume {} is used by attachment {}.", volume.id, other.id)));
        }
        drop(db);
        if let Some(old) = others.iter().find(|it| it.is_revoked() && it.instance_id == seen.instance_id) {
            let message = format!("Attachment {} has not been fenced yet. Delete it again first.", old.id);
            return Err(Error::Conflict(message));
        }
        let said = connector.get("mode").and_then(Value::as_str).map(ToOwned::to_owned);
        let mode = seen.mode.clone().or(said).unwrap_or_else(|| "rw".into());
        self.export(&volume, Some(seen), (connector, mode)).await?;
        get(&mut *self.db.read().await?, "attachment", &seen.id).await
    }

    /// Has a volume served; how it is reached.
    async fn export(
        &self,
        volume: &Volume,
        attachment: Option<&Attachment>,
        (connector, mode): (Value, String),
    ) -> Result<Value> {
        if !matches!(mode.as_str(), "rw" | "ro") {
            return Err(Error::invalid(format!("Invalid attaching mode '{mode}' for volume {}.", volume.id)));
        }
        if volume.readonly == Some(true) && mode != "ro" {
            return Err(Error::invalid(format!("Invalid attaching mode 'rw' for volume {}.", volume.id)));
        }
        if wants_private_socket(&connector) && (attachment.is_none() || connector["initiator"].is_string()) {
            return Err(Error::invalid(
                "The connector's private_socket needs an attachment and no iSCSI initiator.",
            ));
        }
        let unplaced = || Error::invalid(format!("Invalid volume: Volume {} has no backend.", volume.id));
        let password = match connector.get("initiator") {
            Some(Value::String(_)) => Some(self.target_password(&volume.id).await?),
            _ => None,
        };
        let qos = self.limits(volume).await?;
        let volume = self.move_to_client(volume, attachment, &connector).await?;
        let topic = volume.topic().ok_or_else(unplaced)?;
        let task = Connect {
            volume: volume.id.clone(),
            pool: volume.host.clone(),
            attachment: attachment.map(|attachment| attachment.id.clone()),
            connector,
            mode,
            qos,
            shared: volume.exported,
            key: volume.sealed_key.clone(),
            password,
            size: volume.size,
            connection: None,
        };
        let done = self.queue.call(&topic, &task, PATIENCE).await;
        if done.is_err()
            && !volume.exported
            && let Err(error) = self.unpin(&volume).await
        {
            tracing::warn!(%error, volume = volume.id, "failed to record that a volume was not exported");
        }
        done?.connection.ok_or_else(|| Error::internal("the volume export returned no connection info"))
    }

    /// All who reach a volume by iSCSI at once have one.
    async fn target_password(&self, volume: &str) -> Result<String> {
        let mut db = self.db.write().await?;
        let sql = "UPDATE volumes SET target_password = COALESCE(target_password, $1) WHERE id = $2";
        execute(&mut db, sql, values![password(), volume]).await?;
        let volume: Volume = get(&mut db, "volume", volume).await?;
        db.commit().await?;
        volume.target_password.ok_or_else(|| Error::internal("the volume has no iSCSI target password"))
    }

    /// Limits of speed that whoever uses the volume has to see to.
    async fn limits(&self, volume: &Volume) -> Result<Value> {
        let mut db = self.db.read().await?;
        let kind = VolumeType::get(&mut db, &volume.volume_type_id).await?;
        let Some(id) = kind.and_then(|kind| kind.qos_specs_id) else { return Ok(Value::Null) };
        let specs = QosSpecs::get(&mut db, &id).await?;
        Ok(specs.filter(|specs| specs.consumer != "back-end").map_or(Value::Null, |specs| specs.specs.into()))
    }

    /// Somebody has the volume in use now.
    pub async fn complete(&self, seen: &Attachment) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut attachment = again(&mut db, seen).await?;
        if !matches!(attachment.status, AttachStatus::Attaching | AttachStatus::Attached) {
            return Err(Error::invalid(format!(
                "Cannot complete attachment {}: its status is {}.",
                attachment.id, attachment.status
            )));
        }
        attachment.status = AttachStatus::Attached;
        attachment.update(&mut db).await?;
        store::follow_attachments(&mut db, &attachment.volume_id).await?;
        Ok(db.commit().await?)
    }

    /// Parts somebody from a volume; who else uses it.
    pub async fn detach(&self, seen: &Attachment) -> Result<Vec<Attachment>> {
        let mut db = self.db.read().await?;
        let volume: Volume = get(&mut db, "volume", &seen.volume_id).await?;
        drop(db);
        self.part(&volume, Some(&seen.id)).await?;
        attachments(&mut *self.db.read().await?, &volume.id).await
    }

    /// Deletes an attachment that has a private socket, and returns the remaining ones. On success its client cannot
    /// reconnect. Its open connections are closed too, unless that would interrupt others and `interrupts_others` is false.
    pub async fn fence(&self, seen: &Attachment, interrupts_others: bool) -> Result<Vec<Attachment>> {
        let mut db = self.db.write().await?;
        let mut attachment = again(&mut db, seen).await?;
        attachment.status = AttachStatus::Detaching;
        attachment.update(&mut db).await?;
        let volume: Volume = get(&mut db, "volume", &attachment.volume_id).await?;
        db.commit().await?;
        let pool = volume.host.ok_or_else(|| Error::internal("an attached volume has no backend"))?;
        let first = self.detach_topic(&pool).await?;
        let task = Fence {
            volume: volume.id.clone(),
            pool,
            attachment: attachment.id,
            interrupts_others,
            last: false,
        };
        // Compute can notice a lost node some seconds before this service does. A fence may run twice.
        tokio::select! {
            result = self.queue.call(&first, &task, PATIENCE) => result?,
            peer = self.detach_topic_after_failure(&task.pool), if first == crate::model::topic(&task.pool) => {
                self.queue.call(&peer, &task, PATIENCE).await?
            }
        };
        attachments(&mut *self.db.read().await?, &volume.id).await
    }

    /// Ends an attachment, or only the connection of the one there is.
    async fn part(&self, volume: &Volume, attachment: Option<&str>) -> Result<()> {
        let Some(pool) = &volume.host else { return Ok(()) };
        let topic = self.detach_topic(pool).await?;
        let others = attachments(&mut *self.db.read().await?, &volume.id).await?;
        let connected = |other: &&Attachment| other.status != AttachStatus::Reserved;
        let others =
            others.iter().filter(connected).filter(|other| Some(other.id.as_str()) != attachment).count();
        let last = others <= usize::from(attachment.is_none());
        let attachment = attachment.map(ToOwned::to_owned);
        let task = Disconnect { volume: volume.id.clone(), pool: Some(pool.clone()), attachment, last };
        self.queue.call(&topic, &task, PATIENCE).await.map(drop)
    }

    /// `os-attach`: somebody has the volume in use, and says where.
    pub async fn mark_attached(
        &self,
        seen: &Volume,
        (instance, host, mountpoint, mode): (Option<String>, Option<String>, String, String),
    ) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        if volume.readonly == Some(true) && mode != "ro" {
            return Err(Error::invalid(format!("Invalid attaching mode '{mode}' for volume {}.", volume.id)));
        }
        let others = attachments(&mut db, &volume.id).await?;
        if others.iter().any(|other| other.instance_id == instance && other.host == host) {
            return Ok(());
        }
        let free = match volume.status {
            VolumeStatus::Available | VolumeStatus::Attaching => true,
            VolumeStatus::InUse => volume.multiattach,
            _ => false,
        };
        if !free {
            return Err(Error::invalid(format!(
                "Invalid volume: Volume {} is {}.",
                volume.id, volume.status
            )));
        }
        let now = Timestamp::now();
        let attachment = Attachment {
            id: new_id(),
            project_id: volume.project_id.clone(),
            volume_id: volume.id.clone(),
            instance_id: instance,
            host,
            mountpoint: Some(mountpoint),
            status: AttachStatus::Attached,
            mode: Some(mode),
            connector: None,
            connection: None,
            attached_at: Some(now),
            created_at: now,
            by_compute: false,
        };
        attachment.insert(&mut db).await?;
        volume.status = VolumeStatus::InUse;
        volume.updated_at = Some(now);
        volume.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// `os-detach`: they do not use it any more.
    pub async fn mark_detached(&self, volume: &Volume, attachment: Option<&str>) -> Result<()> {
        let found = attachments(&mut *self.db.read().await?, &volume.id).await?;
        let id = match (attachment, found.as_slice()) {
            (Some(id), found) if found.iter().any(|known| known.id == id) => id,
            (Some(id), _) => return Err(Error::not_found("attachment", id)),
            (None, [one]) => &one.id,
            (None, []) => {
                let mut db = self.db.write().await?;
                store::follow_attachments(&mut db, &volume.id).await?;
                return Ok(db.commit().await?);
            }
            (None, _) => {
                let text = "More than one attachment, but no attachment_id provided.";
                return Err(Error::invalid(format!("Invalid volume: Detach volume failed: {text}")));
            }
        };
        self.part(volume, Some(id)).await
    }

    /// `os-force_detach`. As in Cinder, it also clears the `error` status of a volume that was attached.
    pub async fn force_detach(&self, volume: &Volume, attachment: Option<&str>) -> Result<()> {
        let was_attached = !attachments(&mut *self.db.read().await?, &volume.id).await?.is_empty();
        self.mark_detached(volume, attachment).await?;
        if was_attached {
            self.step(volume, &[VolumeStatus::Error], VolumeStatus::Available).await?;
        }
        Ok(())
    }

    /// `os-initialize_connection`: how the volume is reached.
    pub async fn open_connection(&self, volume: &Volume, connector: Value) -> Result<Value> {
        let said = connector.get("mode").and_then(Value::as_str).map(ToOwned::to_owned);
        let usual = if volume.readonly == Some(true) { "ro" } else { "rw" };
        let mode = said.unwrap_or_else(|| usual.into());
        let mut data = self.export(volume, None, (connector, mode)).await?;
        let kind = data.as_object_mut().and_then(|data| data.remove("driver_volume_type"));
        Ok(json!({ "driver_volume_type": kind, "data": data }))
    }

    /// `os-terminate_connection`.
    pub async fn close_connection(&self, volume: &Volume) -> Result<()> {
        self.part(volume, None).await
    }

    /// `os-reserve` and the other actions that only say what somebody is about to do: from one of these states to another.
    pub async fn step(&self, seen: &Volume, from: &[VolumeStatus], to: VolumeStatus) -> Result<bool> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        if !from.contains(&volume.status) {
            return Ok(false);
        }
        volume.status = to;
        volume.update(&mut db).await?;
        if to == VolumeStatus::Available {
            store::follow_attachments(&mut db, &volume.id).await?;
        }
        db.commit().await?;
        Ok(true)
    }
}

/// As long as all initiators take it.
fn password() -> String {
    let mut random = [0; 12];
    rand::rng().fill_bytes(&mut random);
    URL_SAFE_NO_PAD.encode(random)
}

async fn attachments(db: &mut Connection, volume: &str) -> Result<Vec<Attachment>> {
    Ok(Select::new().equal("volume_id", volume).order("created_at, id".into()).all(db).await?)
}

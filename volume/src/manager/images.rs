//! Images that volumes are made of, and that are made of volumes.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};
use kodiak_service::{Error, Result};
use serde_json::json;

use super::volumes::{Source, not_copied};
use super::{Volumes, Who, again, get};
use crate::clients::{Glance, Image, KEY, KEY_POLICY};
use crate::model::{Attachment, Volume, VolumeStatus, VolumeType, inherited_min_ram, inherited_properties};
use crate::tasks::{Picture, ReimageVolume, UploadImage, converted};

/// What somebody wants an image of a volume to be.
#[derive(Clone, Debug)]
pub struct NewImage {
    /// Its name.
    pub name: String,
    /// How its bytes are a disk, as `qcow2`.
    pub format: String,
    /// Who sees it.
    pub visibility: String,
    /// Whether it cannot be deleted.
    pub protected: bool,
    /// Whether the volume may be used meanwhile.
    pub force: bool,
}

impl Volumes {
    fn glance(&self) -> Result<&Glance> {
        self.images.as_deref().ok_or_else(|| Error::NotImplemented("No image service is configured.".into()))
    }

    /// An image that can become a volume, as whoever has the token sees it.
    pub async fn image(&self, token: &str, id: &str) -> Result<Image> {
        self.glance()?.find(token, id).await
    }

    /// Like [`Volumes::image`], but `reference` may also be the name of exactly one image.
    pub(crate) async fn image_by_id_or_name(&self, token: &str, reference: &str) -> Result<Image> {
        self.glance()?.find_by_id_or_name(token, reference).await
    }

    /// Begins to make an image of a volume, which belongs to whoever has the token; its id.
    pub async fn upload(&self, seen: &Volume, (who, token): (&Who, &str), new: &NewImage) -> Result<String> {
        may_upload(seen, new)?;
        let glance = self.glance()?;
        let mut about = json!({
            "name": new.name, "visibility": new.visibility, "protected": new.protected,
            "disk_format": new.format, "container_format": "bare", "min_disk": seen.size,
            "min_ram": inherited_min_ram(&seen.image_metadata),
        });
        if let Some(key) = &seen.sealed_key {
            // Its bytes are as encrypted in the image as they are in the volume.
            (about[KEY], about[KEY_POLICY]) = (key.clone().into(), "on_image_deletion".into());
        }
        let image =
            glance.create_with_properties(token, &about, &inherited_properties(&seen.image_metadata)).await?;
        let begun = self.begin_upload(seen, (who, &image), new).await;
        if begun.is_err()
            && let Err(error) = glance.delete(&image).await
        {
            tracing::warn!(%error, image, "failed to delete empty image");
        }
        begun.map(|()| image)
    }

    async fn begin_upload(&self, seen: &Volume, (who, image): (&Who, &str), new: &NewImage) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        let used = may_upload(&volume, new)?;
        let unplaced = || Error::invalid(format!("Invalid volume: Volume {} has no backend.", volume.id));
        let topic = volume.topic().ok_or_else(unplaced)?;
        let (id, image, request) = (volume.id.clone(), image.to_owned(), who.request.clone());
        let (encrypted, format) = (volume.sealed_key.is_some(), converted(&new.format)?.map(Into::into));
        let task = UploadImage { volume: id, image, size: volume.size, encrypted, format, used, request };
        volume.job = Some(self.queue.cast(&mut db, &topic, &task)?);
        (volume.status, volume.updated_at) = (VolumeStatus::Uploading, Some(Timestamp::now()));
        volume.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// Begins to give a volume the bytes of an image in place of its own. `reserved` says whether it may be kept for somebody.
    pub async fn reimage(&self, who: &Who, seen: &Volume, (image, reserved): (Image, bool)) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        let users = Select::<Attachment>::new().equal("volume_id", &volume.id).count(&mut db).await?;
        if users > 1 {
            let text = "Cannot re-image a volume which is attached to more than one server.";
            return Err(Error::Conflict(text.into()));
        }
        let before = volume.status;
        let free = matches!(before, VolumeStatus::Available | VolumeStatus::Error)
            || (reserved && matches!(before, VolumeStatus::Reserved | VolumeStatus::ErrorRestoring));
        let Some(topic) = volume.topic().filter(|_| free && !volume.exported) else {
            let text =
                format!("Invalid volume: Volume {} cannot be re-imaged while it is {before}.", volume.id);
            return Err(Error::invalid(text));
        };
        if image.least > volume.size {
            let text = format!(
                "Invalid image: Image requires {} GiB, but the volume has {} GiB.",
                image.least, volume.size
            );
            return Err(Error::invalid(text));
        }
        not_copied(&mut db, &volume.id).await?;
        let kind: VolumeType = get(&mut db, "volume type", &volume.volume_type_id).await?;
        let task = ReimageVolume {
            volume: volume.id.clone(),
            size: volume.size,
            image: picture(&image)?,
            about: image.about.clone(),
            key: self.key_for(&kind, &Source::Image(image))?,
            before,
            request: who.request.clone(),
        };
        self.begin(&mut db, &mut volume, (VolumeStatus::Downloading, &topic), &task).await?;
        Ok(db.commit().await?)
    }
}

/// What a task needs to know of an image whose bytes become a volume's.
pub(super) fn picture(image: &Image) -> Result<Picture> {
    let advice = match image.about.get("container_format").and_then(|format| format.as_str()) {
        Some("ova") => Some("Import the OVA file with `kodiak server import`"),
        Some("compressed" | "docker") => Some("Upload the disk with the container_format bare"),
        _ => None,
    };
    if let Some(advice) = advice {
        let text = format!("Invalid image: Image {} is an archive, not a disk. {advice}.", image.id);
        return Err(Error::invalid(text));
    }
    let encrypted = image.key.is_some();
    if converted(&image.format)?.is_some() && encrypted {
        return Err(Error::invalid("Invalid image: An encrypted image must use 'raw' disk_format."));
    }
    Ok(Picture { id: image.id.clone(), format: image.format.clone(), bytes: image.bytes, encrypted })
}

/// Whether somebody uses the volume while an image is made of it.
fn may_upload(volume: &Volume, new: &NewImage) -> Result<bool> {
    if volume.sealed_key.is_some() && new.format != "raw" {
        return Err(Error::invalid("An image of an encrypted volume must use 'raw' disk_format."));
    }
    match volume.status {
        VolumeStatus::Available => Ok(false),
        VolumeStatus::InUse if new.force => Ok(true),
        status => Err(Error::invalid(format!(
            "Invalid volume: Volume {} status must be available, or in-use with force, but it is {status}.",
            volume.id
        ))),
    }
}

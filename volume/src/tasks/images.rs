//! Volumes of images, and images of volumes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use kodiak_service::body::Attributes;
use kodiak_service::db::{Select, Write, execute};
use kodiak_service::nbd::Device;
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::Command;

use super::backups::pieces;
use super::scratch::while_space_lasts;
use super::write_out::write_out;
use super::{AnnounceReimage, Backend, Step, bytes, settle, tell, whole};
use crate::clients::Glance;
use crate::drivers::{Disk, FileDevice, Scratch};
use crate::model::{Attachment, Reason, Volume, VolumeStatus};

/// An image whose bytes become a volume's.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Picture {
    /// The id.
    pub id: String,
    /// How its bytes are a disk, as `qcow2`.
    pub format: String,
    /// Bytes.
    pub bytes: u64,
    /// Whether they are those of an encrypted volume where they lie.
    #[serde(default)]
    pub encrypted: bool,
}

/// What QEMU calls a format that is not a disk's bytes as they are.
pub fn converted(format: &str) -> Result<Option<&'static str>> {
    match format {
        "raw" | "iso" | "ami" | "aki" | "ari" => Ok(None),
        "qcow2" => Ok(Some("qcow2")),
        "vdi" => Ok(Some("vdi")),
        "vhd" => Ok(Some("vpc")),
        "vhdx" => Ok(Some("vhdx")),
        "vmdk" => Ok(Some("vmdk")),
        other => Err(Error::invalid(format!("Cannot create a volume from an image in {other} format."))),
    }
}

impl Backend {
    /// What the volumes of an image can share: its manifest or, if it needs a conversion, the mark of the result.
    async fn parent_for(&self, image: &Picture) -> Result<Option<String>> {
        if self.driver.shared_location().is_none() || !self.chunks.supports_journals().await {
            return Ok(None);
        }
        let (manifest, format) = (self.images()?.manifest(&image.id).await?, converted(&image.format)?);
        Ok(manifest.and_then(|id| match (format, self.driver.policy()) {
            (Some(format), None) => Some(format!("{id} converted from {format}")),
            (Some(format), Some(policy)) => Some(format!("{id} converted from {format} in policy {policy}")),
            (None, None) => Some(id),
            // The image itself is on other devices.
            (None, Some(_)) => None,
        }))
    }

    fn images(&self) -> Result<&Glance> {
        self.images.as_deref().ok_or_else(|| Error::NotImplemented("No image service is configured.".into()))
    }
}

/// Makes a volume with an image's bytes, in place of what is there.
pub async fn fill(
    backend: &Backend,
    volume: &str,
    (size, image, key): (i64, &Picture, Option<&str>),
) -> Result<()> {
    let disk = Disk::Volume(volume.to_owned());
    if image.encrypted {
        return download(backend, &disk, (whole(size, true), None), &image.id).await;
    }
    let parent = if key.is_none() { backend.parent_for(image).await? } else { None };
    if let Some(parent) = &parent
        && backend.driver.derive(&disk, parent, bytes(size)).await?
    {
        return Ok(());
    }
    let Some(format) = converted(&image.format)? else {
        return download(backend, &disk, (bytes(size), key), &image.id).await;
    };
    let Some(mark) = parent else {
        let (original, _) = fetch(backend, image, format, size).await?;
        return convert(backend, (&*original, format), &disk, (bytes(size), key)).await;
    };
    // Other projects get the result, so it is made on a disk that no client can attach. A node reuses one such disk.
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = TURN.lock().await;
    if backend.driver.derive(&disk, &mark, bytes(size)).await? {
        return Ok(());
    }
    // Only now, so that waiting volumes hold no copies of the image.
    let (original, length) = fetch(backend, image, format, size).await?;
    let private = Disk::Snapshot(format!("convert-{}", backend.host));
    let shared = async {
        convert(backend, (&*original, format), &private, (bytes(size), None)).await?;
        // The id may have passed to another image before the download.
        if backend.parent_for(image).await?.as_ref() == Some(&mark) {
            backend.driver.share(&private, &mark, length).await?;
        }
        backend.driver.copy(&private, &disk, bytes(size)).await
    };
    shared.await.and(backend.driver.delete(&private).await)
}

/// Downloads and checks an image. Returns the file and its virtual size.
async fn fetch(backend: &Backend, image: &Picture, format: &str, size: i64) -> Result<(Scratch, u64)> {
    // A file, whatever keeps the volume: some formats are read from their end, and devices may be longer than was asked for.
    let original = backend.exports.scratch();
    let stream = backend.images()?.read(&image.id).await?;
    File::create_new(&*original).and_then(|file| file.set_len(image.bytes)).map_err(Error::internal)?;
    let file = FileDevice::open(&original).await?;
    // A fixed VHD is mostly zeros, which are not written.
    let needed = if format == "vpc" { 0 } else { image.bytes };
    while_space_lasts(&original, needed, write_out(stream, (&file, true))).await?;
    let length = check(&original, (format, bytes(size))).await?;
    Ok((original, length))
}

async fn convert(
    backend: &Backend,
    (image, format): (&Path, &str),
    disk: &Disk,
    (size, key): (u64, Option<&str>),
) -> Result<()> {
    backend.driver.delete(disk).await?;
    backend.create(disk, (size, key)).await?;
    let to = backend.lend(disk, key).await?;
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-n", "-O", "raw", "-f", format]);
    convert.args(key.is_none().then_some("--target-is-zero")).arg(image).arg(&*to);
    run(&mut convert).await?;
    backend.driver.open(disk).await?.flush().await
}

async fn download(
    backend: &Backend,
    disk: &Disk,
    (size, key): (u64, Option<&str>),
    image: &str,
) -> Result<()> {
    let stream = backend.images()?.read(image).await?;
    backend.driver.delete(disk).await?;
    backend.create(disk, (size, key)).await?;
    write_out(stream, (&*backend.open(disk, key).await?, key.is_none())).await
}

/// Refuses an image that does not fit or that names other files, even if the image service accepted it. Returns its virtual size.
async fn check(image: &Path, (format, most): (&str, u64)) -> Result<u64> {
    if format == "vmdk" {
        has_its_bytes(image)?;
    }
    let mut info = Command::new("qemu-img");
    info.args(["info", "--output=json", "-f", format]).arg(image);
    let said: Value = serde_json::from_slice(&run(&mut info).await?).map_err(Error::internal)?;
    let data = &said["format-specific"]["data"];
    if !said["backing-filename"].is_null() || !data["data-file"].is_null() {
        return Err(Error::invalid("Invalid image: Backing files and external data files are not allowed."));
    }
    let size = said["virtual-size"].as_u64().filter(|size| *size <= most);
    size.ok_or_else(|| Error::invalid("Invalid image: Its virtual size is larger than the volume."))
}

/// Refuses a VMDK that only says where its bytes are: QEMU would open these files, whosever they are, before it tells of them.
fn has_its_bytes(image: &Path) -> Result<()> {
    let mut head = [0; 20];
    let read = File::open(image).and_then(|file| file.read_exact_at(&mut head, 0));
    // Without a size of its own the header only leads to such a text.
    if read.is_ok() && head.starts_with(b"KDMV") && head[12..] != [0; 8] {
        return Ok(());
    }
    Err(Error::invalid("Invalid image: Only single-file VMDK images are supported."))
}

/// What a program prints. It ends with whoever waits for it.
async fn run(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| Error::internal(format!("cannot run qemu-img: {error}")))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim();
    tracing::warn!(stderr, status = %output.status, "qemu-img failed");
    // The exit code is 1 whatever the cause.
    if stderr.contains("No space left on device") || stderr.contains("Disk quota exceeded") {
        Err(Error::Full("on the disk"))
    } else if stderr.contains("error while writing") || output.status.code().is_none() {
        Err(Error::internal(format!("qemu-img failed ({}): {stderr}", output.status)))
    } else {
        Err(Error::invalid("Invalid image: qemu-img cannot read it."))
    }
}

/// Makes an image of a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UploadImage {
    /// Which.
    pub volume: String,
    /// The image, which has no bytes yet.
    pub image: String,
    /// Of the volume, GiB.
    pub size: i64,
    /// Whether its bytes are encrypted where they lie.
    #[serde(default)]
    pub encrypted: bool,
    /// What QEMU calls the image's format; none: its bytes are the volume's.
    #[serde(default)]
    pub format: Option<String>,
    /// Whether somebody uses the volume meanwhile: then the image is made of a copy, which goes afterwards.
    pub used: bool,
    /// The request that asked for it.
    pub request: String,
}

impl UploadImage {
    fn copy(&self) -> Disk {
        Disk::Snapshot(format!("upload-{}", self.image))
    }

    /// The disk in the image's format. The file goes with what is given beside it.
    async fn convert(&self, backend: &Backend, disk: &Disk, format: &str) -> Result<(FileDevice, Scratch)> {
        let (from, to) = (backend.lend(disk, None).await?, backend.exports.scratch());
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-f", "raw", "-O", format]);
        // Otherwise it is a little larger than the volume, and fits in none of that size.
        convert.args((format == "vpc").then_some(["-o", "force_size=on"]).into_iter().flatten());
        while_space_lasts(&to, 0, run(convert.arg(&*from).arg(&*to))).await?;
        Ok((FileDevice::open(&to).await?, to))
    }
}

impl Task for UploadImage {
    const NAME: &'static str = "volume.upload";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        let volume = Disk::Volume(self.volume.clone());
        if self.used {
            backend.copy(&volume, &self.copy(), self.size).await?;
        }
        let disk = if self.used { self.copy() } else { volume };
        let images = backend.images()?;
        match &self.format {
            None => {
                let bytes = pieces(backend.driver.open(&disk).await?, whole(self.size, self.encrypted));
                images.fill(&self.image, bytes).await?;
            }
            Some(format) => {
                let (converted, _file) = self.convert(backend, &disk, format).await?;
                let size = converted.size();
                images.fill(&self.image, pieces(Arc::new(converted), size)).await?;
            }
        }
        backend.driver.delete(&self.copy()).await
    }

    async fn undo(&mut self, _: Step, backend: &Backend) -> Result<()> {
        backend.driver.delete(&self.copy()).await?;
        backend.images()?.delete(&self.image).await
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let failed = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => false,
            Event::Failed(_) => true,
        };
        let before = if self.used { VolumeStatus::InUse } else { VolumeStatus::Available };
        settle(db, &self.volume, (VolumeStatus::Uploading, before)).await?;
        if failed {
            tell::<Volume>(db, Reason::Upload, (&self.volume, &self.request, event.lacked_room())).await
        } else {
            Ok(())
        }
    }
}

/// Gives a volume an image's bytes in place of its own. Nobody uses it meanwhile.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReimageVolume {
    /// Which.
    pub volume: String,
    /// In GiB.
    pub size: i64,
    /// The image.
    pub image: Picture,
    /// What the volume remembers of it.
    pub about: Attributes,
    /// What the new bytes are encrypted with, sealed.
    pub key: Option<String>,
    /// What the volume did before, and does again afterwards.
    pub before: VolumeStatus,
    /// The request that asked for it.
    pub request: String,
}

async fn is_held(db: &mut Write, volume: &str) -> Result<bool> {
    let attachments = Select::<Attachment>::new().equal("volume_id", volume).equal("by_compute", true);
    Ok(attachments.first(db).await?.is_some())
}

impl Task for ReimageVolume {
    const NAME: &'static str = "volume.reimage";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        // A server that was late to start would go on with the old bytes.
        backend.exports.stop(&self.volume).await?;
        fill(backend, &self.volume, (self.size, &self.image, self.key.as_deref())).await
    }

    /// What the volume held was given up when it was asked for; it can be given an image again.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let done = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => true,
            Event::Failed(_) => false,
        };
        let status = match self.before {
            _ if !done => VolumeStatus::Error,
            // The compute service repeats a rollback that has failed.
            before if before.is_error() && is_held(db, &self.volume).await? => VolumeStatus::Reserved,
            before => before,
        };
        settle(db, &self.volume, (VolumeStatus::Downloading, status)).await?;
        if !done {
            return tell::<Volume>(db, Reason::Reimage, (&self.volume, &self.request, event.lacked_room()))
                .await;
        }
        let sql = "UPDATE volumes SET image_metadata = $1, sealed_key = $2, bootable = $3 WHERE id = $4";
        execute(db, sql, values![self.about, self.key, true, self.volume]).await?;
        Ok(())
    }

    async fn follow_up(&self, event: Event<'_, Step>, db: &mut Write, queue: &Queue) -> Result<()> {
        AnnounceReimage::enqueue(db, queue, &self.volume, event == Event::Done).await
    }
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::skip_without_qemu;
    use rustix::io::Errno;

    use super::*;

    /// By QEMU, 1 MiB.
    async fn vmdk(folder: &Path, kind: &str) -> std::path::PathBuf {
        let (disk, image) = (folder.join("disk"), folder.join(kind));
        File::create(&disk).unwrap().set_len(1 << 20).unwrap();
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-f", "raw", "-O", "vmdk", "-o"]).arg(format!("subformat={kind}"));
        run(convert.arg(disk).arg(&image)).await.unwrap();
        image
    }

    #[tokio::test]
    async fn a_failed_write_is_not_blamed_on_the_image() {
        if skip_without_qemu() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let (image, target) = (folder.path().join("image"), folder.path().join("target"));
        std::fs::write(&image, [7; 4096]).unwrap();
        std::fs::write(&target, [0; 4096]).unwrap();
        let convert = async |format: &str, errno: Errno| {
            let failing = serde_json::json!({ "driver": "raw", "file": {
                "driver": "blkdebug",
                "inject-error": [{ "event": "write_aio", "errno": errno.raw_os_error() }],
                "image": { "driver": "file", "filename": target },
            }});
            let mut command = Command::new("qemu-img");
            command.args(["convert", "-n", "-O", "raw", "-f", format]).arg(&image);
            run(command.arg(format!("json:{failing}"))).await.unwrap_err()
        };
        assert!(matches!(convert("raw", Errno::NOSPC).await, Error::Full(_)));
        assert!(matches!(convert("raw", Errno::DQUOT).await, Error::Full(_)));
        assert!(matches!(convert("raw", Errno::IO).await, Error::Internal(_)), "it is retried");
        assert!(matches!(convert("qcow2", Errno::IO).await, Error::Invalid(_)));
    }

    #[tokio::test]
    async fn a_vmdk_is_taken_only_with_its_bytes() {
        if skip_without_qemu() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        for kind in ["monolithicSparse", "streamOptimized"] {
            let image = vmdk(folder.path(), kind).await;
            check(&image, ("vmdk", 1 << 20)).await.unwrap();
            assert!(check(&image, ("vmdk", 1 << 19)).await.is_err(), "it is larger");
            // Without a size it leads to what its text names.
            let file = File::options().write(true).open(&image).unwrap();
            file.write_all_at(&[0; 8], 12).unwrap();
            assert!(check(&image, ("vmdk", 1 << 20)).await.is_err());
        }
        let flat = vmdk(folder.path(), "monolithicFlat").await;
        assert!(check(&flat, ("vmdk", 1 << 20)).await.is_err());
    }
}

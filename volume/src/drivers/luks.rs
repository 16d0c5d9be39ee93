//! Disks that are encrypted where they lie, by QEMU's LUKS with AES-256 in XTS mode. Who uses one sees its bytes as they are.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use kodiak_blocks::served::{Lent, NAME};
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use tokio::process::Command;
use zeroize::Zeroizing;

use super::exports::{LENT, remove};
use super::qemu::{Opened, QemuDevice, SecretFile, file_driver};
use super::{Disk, Driver, Exports};
use crate::model::GIB;

/// Bytes that such a disk has more than are seen of it. LUKS needs about two MiB.
pub const HEADER: u64 = 4 << 20;
/// What it begins with.
const MAGIC: &[u8] = b"LUKS\xba\xbe";
/// Of the file that gives us a header. How much is behind it, a header does not say.
const SMALL: usize = 1 << 20;

/// A passphrase. It is random, so nothing is gained by making it slow to try.
pub type Key = Zeroizing<String>;

/// What is seen of a disk with so many bytes. Volumes are whole GiB; their back ends may round up.
fn seen(bytes: u64) -> String {
    (bytes.saturating_sub(HEADER) / GIB * GIB).to_string()
}

fn unlocked(bytes: u64, key: &Key) -> Opened {
    let opened = Opened::by("raw").with("size", &seen(bytes)).with("file.driver", "luks");
    opened.with_secret("file.key-secret", key)
}

/// A disk that is a file or a device.
pub async fn file(path: &Path, key: &Key) -> Result<Opened> {
    let bytes = super::FileDevice::open(path).await?.size();
    let opened = unlocked(bytes, key).with("file.file.driver", file_driver(path));
    Ok(opened.with("file.file.filename", &path.to_string_lossy()))
}

/// The bytes that are seen of any disk.
pub async fn open(
    driver: &dyn Driver,
    disk: &Disk,
    (exports, key): (&Exports, &Key),
) -> Result<Arc<dyn Device>> {
    let sockets = exports.sockets()?.into();
    if let Some(path) = driver.path(disk).await? {
        return Ok(Arc::new(QemuDevice::open(file(&path, key).await?, &sockets).await?));
    }
    let under = driver.open(disk).await?;
    let bytes = under.size();
    let lent = exports.lend(under)?;
    let Lent::Served { socket, .. } = &lent else {
        return Err(Error::internal("the volume has no NBD socket"));
    };
    let opened = unlocked(bytes, key).with("file.file.driver", "nbd").with("file.file.export", NAME);
    let opened = opened.with("file.file.server.type", "unix");
    let opened = opened.with("file.file.server.path", &socket.to_string_lossy());
    Ok(Arc::new(QemuDevice::over(Some(lent), opened, &sockets).await?))
}

/// Gives a new disk its header, unless it has one.
pub async fn lock(disk: &dyn Device, (folder, key): (&Path, &Key)) -> Result<()> {
    if disk.read(0..MAGIC.len() as u64).await?.concat() == MAGIC {
        return Ok(());
    }
    let header = header(folder, key).await?;
    // What it is known by comes last: a header is whole or not there.
    disk.write(MAGIC.len() as u64, header.slice(MAGIC.len()..)).await?;
    disk.flush().await?;
    disk.write(0, header.slice(..MAGIC.len())).await?;
    disk.flush().await
}

async fn header(folder: &Path, key: &Key) -> Result<Bytes> {
    let file = folder.join(format!("{}.header{LENT}", uuid::Uuid::new_v4().simple()));
    let secret = SecretFile::write(folder, key)?;
    let mut create = Command::new("qemu-img");
    create.args(["create", "-q", "-f", "luks"]).arg(secret.argument());
    create
        .args(["-o", "key-secret=secret,iter-time=10,cipher-alg=aes-256,cipher-mode=xts,ivgen-alg=plain64"]);
    let output = create.arg(&file).arg(SMALL.to_string()).stdin(Stdio::null()).output().await;
    let output = output.map_err(|error| Error::internal(format!("cannot run qemu-img: {error}")))?;
    let made = std::fs::read(&file);
    remove(&file)?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(Error::internal(format!("qemu-img failed to create a LUKS header: {}", said.trim())));
    }
    let mut made = made.map_err(Error::internal)?;
    made.truncate(made.len().saturating_sub(SMALL));
    let fits = made.starts_with(MAGIC) && made.len() as u64 <= HEADER;
    if fits { Ok(made.into()) } else { Err(Error::internal("qemu-img created an invalid LUKS header")) }
}

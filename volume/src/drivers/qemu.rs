//! What QEMU can open, as a device of this process: a `qemu-nbd` of its own serves it on a socket that nobody else knows.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kodiak_blocks::served::{Lent, NAME};
use kodiak_service::nbd::{Client, Device};
use kodiak_service::{Error, Result};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use super::exports::{LENT, LOOK, START, argument, remove};

/// The object of QEMU's that has a secret.
const SECRET: &str = "secret";

/// What is opened: a driver of QEMU's with its options.
#[derive(Clone, PartialEq, Eq)]
pub struct Opened {
    options: String,
    /// Not in the command, which everybody on the machine can read.
    secret: Option<String>,
}

/// A secret that a program of QEMU's reads from a file, which goes when this is dropped.
pub struct SecretFile(PathBuf);

impl SecretFile {
    /// In a folder that nobody else may enter.
    pub fn write(folder: &Path, secret: &str) -> Result<SecretFile> {
        let path = folder.join(format!("{}.secret{LENT}", uuid::Uuid::new_v4().simple()));
        let written = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        written.and_then(|mut file| file.write_all(secret.as_bytes())).map_err(Error::internal)?;
        Ok(SecretFile(path))
    }

    /// What tells the program of it.
    pub fn argument(&self) -> String {
        format!("--object=secret,id={SECRET},file={}", self.0.display())
    }
}

impl Drop for SecretFile {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.0) {
            tracing::warn!(%error, "failed to remove secret file");
        }
    }
}

impl Opened {
    /// By a driver, as `rbd`.
    pub fn by(driver: &str) -> Opened {
        Opened { options: format!("driver={driver}"), secret: None }
    }

    /// A file or a device of this machine, as it is.
    pub fn file(path: &Path) -> Opened {
        Opened::by(file_driver(path)).with("filename", &path.to_string_lossy())
    }

    /// With an option.
    pub fn with(mut self, name: &str, value: &str) -> Opened {
        self.options += &format!(",{name}={}", value.replace(',', ",,"));
        self
    }

    /// With an option that is secret.
    pub fn with_secret(mut self, name: &str, value: &str) -> Opened {
        self.secret = Some(value.to_owned());
        self.with(name, SECRET)
    }

    /// Adds to a `qemu-nbd` what it is to open. The file is needed until that has started.
    pub fn add_to(&self, command: &mut Command, folder: &Path) -> Result<Option<SecretFile>> {
        let secret = self.secret.as_ref().map(|secret| SecretFile::write(folder, secret)).transpose()?;
        command.args(secret.as_ref().map(SecretFile::argument)).arg("--image-opts").arg(&self.options);
        Ok(secret)
    }

    async fn open(&self, sockets: &Path) -> Result<Server> {
        let socket = sockets.join(format!("{}{LENT}", uuid::Uuid::new_v4().simple()));
        let mut command = Command::new("qemu-nbd");
        command.args(["--cache=none", "--discard=unmap"]).arg(format!("--export-name={NAME}"));
        command.arg(argument("socket", &socket)).kill_on_drop(true);
        let log = sockets.join(format!("{}.log{LENT}", uuid::Uuid::new_v4().simple()));
        let errors = fs::File::create(&log).map_err(Error::internal)?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        let _secret = self.add_to(&mut command, sockets)?;
        let mut child =
            command.spawn().map_err(|error| Error::internal(format!("cannot run qemu-nbd: {error}")))?;
        let connected = tokio::time::timeout(START, connect(&mut child, &socket)).await;
        let said = fs::read_to_string(&log).unwrap_or_default();
        remove(&log)?;
        let connected = connected.map_err(|_| Error::Unavailable("Timed out starting qemu-nbd.".into()))?;
        let stream =
            connected.map_err(|error| Error::internal(format!("qemu-nbd: {error}: {}", said.trim())))?;
        fs::remove_file(&socket).map_err(Error::internal)?;
        Ok(Server { client: Client::open(stream.into_split(), NAME).await?, child: Some(child) })
    }
}

/// A `qemu-nbd` that serves only us, and ends with this.
struct Server {
    client: Client,
    child: Option<Child>,
}

impl Drop for Server {
    /// It ends with the connection. Killed, it would leave behind that it has the disk: Ceph believes that for half a minute.
    fn drop(&mut self) {
        if let (Some(mut child), Ok(runtime)) = (self.child.take(), Handle::try_current()) {
            runtime.spawn(async move {
                // Dropped, it is killed.
                let _ = tokio::time::timeout(START, child.wait()).await;
            });
        }
    }
}

/// Until it listens, or ends.
async fn connect(child: &mut Child, socket: &Path) -> io::Result<UnixStream> {
    loop {
        if let Ok(stream) = UnixStream::connect(socket).await {
            return Ok(stream);
        }
        if let Some(status) = child.try_wait()? {
            return Err(io::Error::other(status.to_string()));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// QEMU's driver for a path.
pub fn file_driver(path: &Path) -> &'static str {
    let is_device = fs::metadata(path).is_ok_and(|about| about.file_type().is_block_device());
    if is_device { "host_device" } else { "file" }
}

/// Something that is open. Its server is replaced if it dies: nothing is kept there that has been answered.
pub struct QemuDevice {
    opened: Opened,
    sockets: Arc<Path>,
    size: u64,
    server: Mutex<Arc<Server>>,
    /// What it is opened through.
    under: Option<Lent>,
}

impl QemuDevice {
    /// Opens it. `sockets`: a folder that nobody else may enter.
    pub async fn open(opened: Opened, sockets: &Arc<Path>) -> Result<QemuDevice> {
        QemuDevice::over(None, opened, sockets).await
    }

    /// Opens it through what is served for that.
    pub async fn over(under: Option<Lent>, opened: Opened, sockets: &Arc<Path>) -> Result<QemuDevice> {
        let server = Arc::new(opened.open(sockets).await?);
        let (size, sockets) = (server.client.size(), sockets.clone());
        Ok(QemuDevice { opened, sockets, size, server: Mutex::new(server), under })
    }

    async fn server(&self) -> Result<Arc<Server>> {
        let mut server = self.server.lock().await;
        if server.client.is_closed() {
            *server = Arc::new(self.opened.open(&self.sockets).await?);
        }
        Ok(server.clone())
    }

    async fn ask<T>(&self, ask: impl Fn(&Client) -> BoxFuture<'_, Result<T>> + Sync) -> Result<T> {
        let server = self.server().await?;
        match ask(&server.client).await {
            Err(_) if server.client.is_closed() => ask(&self.server().await?.client).await,
            told => told,
        }
    }
}

#[async_trait]
impl Device for QemuDevice {
    fn size(&self) -> u64 {
        self.size
    }

    fn is_writable(&self) -> bool {
        true
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.ask(|client| client.read(range.clone())).await
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        self.ask(|client| client.write(at, bytes.clone())).await
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        self.ask(|client| client.zero(range.clone())).await
    }

    async fn flush(&self) -> Result<()> {
        self.ask(|client| client.flush()).await
    }

    async fn settle(&self) -> Result<()> {
        self.flush().await?;
        match &self.under {
            Some(under) => under.settle().await,
            None => Ok(()),
        }
    }

    /// Its server keeps nothing that was answered: that is in what it is opened through.
    async fn keep_unflushed(&self) -> Result<bool> {
        match &self.under {
            Some(under) => under.keep_unflushed().await,
            None => Ok(false),
        }
    }

    async fn is_fenced(&self) -> bool {
        matches!(&self.under, Some(Lent::Served { server, .. }) if server.device().is_fenced().await)
    }

    async fn next_data(&self, at: u64) -> Result<u64> {
        self.ask(|client| client.next_data(at)).await
    }
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::skip_without_qemu;

    use super::*;

    /// Whoever uses a volume may write what they like: QEMU must not take it for a disk that names files of this machine.
    #[tokio::test]
    async fn bytes_that_look_like_another_format_are_bytes() {
        if skip_without_qemu() {
            return;
        }
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let (secret, disk) = (folder.path().join("secret"), folder.path().join("disk"));
        fs::write(&secret, vec![b's'; 1 << 20]).unwrap();
        let mut create = Command::new("qemu-img");
        create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).args([&secret, &disk]);
        assert!(create.status().await.unwrap().success());
        fs::File::options().write(true).open(&disk).unwrap().set_len(4 << 20).unwrap();
        let device = QemuDevice::open(Opened::file(&disk), &folder.path().into()).await.unwrap();
        assert_eq!(device.size(), 4 << 20);
        assert_eq!(device.read(0..3).await.unwrap().concat(), b"QFI");
    }

    #[tokio::test]
    async fn a_server_that_dies_is_replaced() {
        if skip_without_qemu() {
            return;
        }
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let (disk, sockets) = (folder.path().join("a,b"), folder.path().join("s"));
        fs::create_dir(&sockets).unwrap();
        fs::File::create(&disk).unwrap().set_len(1 << 20).unwrap();
        let opened = Opened::by("file").with("filename", disk.to_str().unwrap());
        let sockets = sockets.into();
        let device = QemuDevice::open(opened, &sockets).await.unwrap();
        device.write(4096, Bytes::from_static(b"kept")).await.unwrap();
        assert_eq!(fs::read_dir(&sockets).unwrap().count(), 0);
        // Its command names the folder.
        let killed = Command::new("pkill").args(["-9", "-f", sockets.to_str().unwrap()]).status().await;
        assert!(killed.unwrap().success());
        assert_eq!(device.read(4096..4100).await.unwrap().concat(), b"kept");
        assert_eq!(device.next_data(8192).await.unwrap(), 1 << 20);
    }
}

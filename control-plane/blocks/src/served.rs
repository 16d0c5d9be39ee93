//! Volumes that are no files: this process serves them itself.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::nbd::{self, Device, Exports};
use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::error::{Error, Result};
use tokio::net::UnixListener;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};
use tokio::task::{AbortHandle, JoinSet};

/// The export on a socket that only one program knows.
pub const NAME: &str = "disk";
/// How long what a client does not flush by itself may be lost with this machine. What is changed again and again costs a flush
/// so often.
const OLD: Duration = Duration::from_secs(5);

/// Lets a large reply leave in few system calls. The kernel may grant less.
const SEND_BUFFER: usize = 1 << 20;

/// What becomes of writes that were answered and not flushed, if this process dies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unflushed {
    /// They are lost, and so is the work of whoever made them.
    Lost,
    /// The device keeps them ([`Device::keep_unflushed`]). A machine that dies has few.
    Kept,
    /// There are none: each is flushed before it is answered, those that come at once together.
    Never,
}

/// A volume that is served on a socket. Dropped, its clients are cut off.
pub struct Server {
    only: Arc<Only>,
    accepting: AbortHandle,
    /// Each session holds a weak reference, which counts it.
    clients: Arc<()>,
}

/// The one export of a socket, whose writers can be stopped for a moment.
struct Only {
    name: String,
    size: u64,
    is_writable: bool,
    device: Held,
    /// Who writes reads it.
    gate: Arc<RwLock<()>>,
    unflushed: Unflushed,
}

/// A device until its server ends. Who does something with it only borrows it, so that nobody has it afterwards: sessions end
/// later, and whoever opens the disk next may need to be the only one.
type Held = Arc<RwLock<Option<Arc<dyn Device>>>>;

impl Only {
    fn new(name: &str, device: Arc<dyn Device>, unflushed: Unflushed) -> Only {
        let (size, is_writable) = (device.size(), device.is_writable());
        let device = Arc::new(RwLock::new(Some(device)));
        Only { name: name.to_owned(), size, is_writable, device, gate: Arc::default(), unflushed }
    }

    async fn device(&self) -> Result<RwLockReadGuard<'_, Arc<dyn Device>>> {
        let device = RwLockReadGuard::try_map(self.device.read().await, Option::as_ref);
        device.map_err(|_| Error::Gone("The volume is no longer exported.".into()))
    }

    /// What a change ends with.
    async fn last(&self, device: &dyn Device) -> Result<()> {
        if self.unflushed == Unflushed::Never { device.flush().await } else { Ok(()) }
    }

    async fn flush_what_is_old(&self) {
        loop {
            tokio::time::sleep(OLD).await;
            let Ok(device) = self.device().await else { return };
            if let Err(error) = device.flush().await {
                tracing::warn!(%error, volume = self.name, "flush failed; recent writes are only local");
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Server {
    /// Serves a device under a name, on a socket that is not there yet.
    pub fn start(
        socket: &Path,
        name: &str,
        (device, unflushed): (Arc<dyn Device>, Unflushed),
    ) -> Result<Server> {
        let listener = UnixListener::bind(socket).map_err(Error::internal)?;
        let only = Arc::new(Only::new(name, device, unflushed));
        let serving = only.clone();
        let clients = Arc::new(());
        let counted = clients.clone();
        let accepting = tokio::spawn(async move {
            // They end with this task.
            let mut sessions = JoinSet::new();
            if unflushed == Unflushed::Kept {
                let only = serving.clone();
                sessions.spawn(async move { only.flush_what_is_old().await });
            }
            while let Ok((stream, _)) = listener.accept().await {
                while sessions.try_join_next().is_some() {}
                let _only_slower = rustix::net::sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER);
                let (only, client) = (serving.clone(), Arc::downgrade(&counted));
                sessions.spawn(async move {
                    let _client = client;
                    if let Err(error) = nbd::serve(stream.into_split(), &*only).await {
                        tracing::debug!(%error, volume = only.name, "NBD connection ended with an error");
                    }
                });
            }
        });
        Ok(Server { only, accepting: accepting.abort_handle(), clients })
    }

    /// The device as its clients see it.
    pub fn device(&self) -> Arc<dyn Device> {
        self.only.clone()
    }

    /// Whether a client is connected.
    pub fn has_clients(&self) -> bool {
        Arc::weak_count(&self.clients) > 0
    }

    /// Nobody changes anything until this is dropped.
    pub async fn pause(&self) -> OwnedRwLockWriteGuard<()> {
        self.only.gate.clone().write_owned().await
    }

    /// Brings everything that was written where it stays, onto stable storage.
    pub fn settle(&self) -> impl Future<Output = Result<()>> + use<> {
        let device = self.only.device.clone();
        async move {
            match &*device.read().await {
                Some(device) => device.settle().await,
                None => Ok(()),
            }
        }
    }

    /// Ends. Everything that was written is where it stays then, nothing is written any more, and nobody has the device.
    pub async fn end(self) -> Result<()> {
        let _still = self.pause().await;
        let settled = self.settle().await;
        let device = self.only.device.write().await.take();
        // The next writer has everything that was flushed.
        match device {
            Some(device) if device.is_fenced().await => Ok(()),
            // The write log or the journal may still have space.
            Some(device) if matches!(settled, Err(Error::Full(_))) => device.flush().await.and(settled),
            _ => settled,
        }
    }
}

/// What another program opens.
pub enum Lent {
    /// A file, or a device.
    File(PathBuf),
    /// A server.
    Served {
        /// The URL.
        url: OsString,
        /// Where the server listens.
        socket: PathBuf,
        /// Ends with this.
        server: Server,
    },
}

impl Lent {
    /// Serves a device on a socket that is not there yet.
    pub fn start(socket: PathBuf, device: Arc<dyn Device>) -> Result<Lent> {
        let server = Server::start(&socket, NAME, (device, Unflushed::Lost))?;
        let url = format!("nbd+unix:///{NAME}?socket={}", socket.display()).into();
        Ok(Lent::Served { url, socket, server })
    }

    /// Whether what is answered there, and not flushed, outlives this process from now on.
    pub async fn keep_unflushed(&self) -> Result<bool> {
        match self {
            Lent::File(_) => Ok(false),
            Lent::Served { server, .. } => server.only.device().await?.keep_unflushed().await,
        }
    }

    /// Brings everything that was written there where it stays, onto stable storage.
    pub async fn settle(&self) -> Result<()> {
        match self {
            Lent::File(_) => Ok(()),
            Lent::Served { server, .. } => server.settle().await,
        }
    }
}

impl Deref for Lent {
    type Target = OsStr;

    fn deref(&self) -> &OsStr {
        match self {
            Lent::File(path) => path.as_os_str(),
            Lent::Served { url, .. } => url,
        }
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let Lent::Served { socket, server, .. } = self else { return };
        // The program that had it asks for nothing any more.
        if let Ok(mut device) = server.only.device.try_write() {
            device.take();
        }
        if let Err(error) = fs::remove_file(socket) {
            tracing::warn!(%error, "failed to remove unused socket");
        }
    }
}

#[async_trait]
impl Exports for Only {
    async fn open(&self, name: &str) -> Result<Arc<dyn Device>> {
        if name != self.name {
            return Err(Error::not_found("export", name));
        }
        let (device, gate) = (self.device.clone(), self.gate.clone());
        Ok(Arc::new(Only { name: String::new(), device, gate, ..*self }))
    }
}

#[async_trait]
impl Device for Only {
    fn size(&self) -> u64 {
        self.size
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.device().await?.read(range).await
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        let _open = self.gate.read().await;
        let device = self.device().await?;
        device.write(at, bytes).await?;
        self.last(&**device).await
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        let _open = self.gate.read().await;
        let device = self.device().await?;
        device.zero(range).await?;
        self.last(&**device).await
    }

    async fn flush(&self) -> Result<()> {
        self.device().await?.flush().await
    }

    async fn is_fenced(&self) -> bool {
        match self.device().await {
            Ok(device) => device.is_fenced().await,
            Err(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::chunks::{ChunkSettings, Chunks};
    use crate::nbd::Client;
    use crate::testing::MemoryObjects;
    use kodiak_sql::testing::on_each_database;
    use tokio::net::UnixStream;

    use super::*;

    struct Sevens;

    #[async_trait]
    impl Device for Sevens {
        fn size(&self) -> u64 {
            4096
        }

        async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
            Ok(vec![range.map(|_| 7).collect()])
        }
    }

    #[tokio::test]
    async fn nobody_has_the_device_of_a_server_that_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let device = Arc::new(Sevens);
        let used = async |socket: &Path| {
            let stream = UnixStream::connect(socket).await.unwrap();
            let client = Client::open(stream.into_split(), NAME).await.unwrap();
            assert_eq!(client.read(0..1).await.unwrap().concat(), [7]);
            client
        };
        let server = Server::start(&path("a"), NAME, (device.clone(), Unflushed::Kept)).unwrap();
        let _client = used(&path("a")).await;
        server.end().await.unwrap();
        assert_eq!(Arc::strong_count(&device), 1);
        let lent = Lent::start(path("b"), device.clone()).unwrap();
        let _client = used(&path("b")).await;
        drop(lent);
        assert_eq!(Arc::strong_count(&device), 1);
    }

    #[tokio::test]
    async fn what_a_client_was_told_is_flushed_if_the_device_does_not_keep_it() {
        on_each_database(async |db| {
            let chunks =
                Chunks::open(ChunkSettings::default(), db.clone(), Arc::new(MemoryObjects::default()));
            let chunks = chunks.await.unwrap();
            let written = chunks.blank(1 << 20, 1 << 18).await.unwrap();
            let mut write = db.write().await.unwrap();
            written.keep(&mut write).await.unwrap();
            write.commit().await.unwrap();
            let device = Arc::new(chunks.edit(&written.id).await.unwrap());
            let only = Only::new("", device, Unflushed::Never);
            only.write(5000, Bytes::from_static(b"told")).await.unwrap();
            // As after a crash: nothing of the first one's memory is there.
            let again = chunks.edit(&written.id).await.unwrap();
            assert_eq!(again.read(5000..5004).await.unwrap().concat(), b"told");
        })
        .await;
    }
}

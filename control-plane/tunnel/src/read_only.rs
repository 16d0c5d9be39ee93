//! A read-only view of an NBD export that is behind a connection.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kodiak_blocks::nbd::{self, Client, Device, Exports};
use kodiak_sql::Result;
use tokio::sync::Mutex;

use super::{ByteStream, served_by, splice};

type Connect = Box<dyn Fn() -> BoxFuture<'static, Result<ByteStream>> + Send + Sync>;

/// Reconnects at the next read after its connection was lost.
pub struct ReadOnlyExport {
    name: String,
    size: u64,
    connect: Connect,
    client: Mutex<Arc<Client>>,
    can_move: bool,
}

/// Opens an export at the far end of a stream.
pub async fn open_client(stream: ByteStream, name: &str) -> Result<Client> {
    boxed_client(stream, name).await
}

#[inline(never)]
fn boxed_client(stream: ByteStream, name: &str) -> BoxFuture<'_, Result<Client>> {
    // The NBD client never flushes, which TLS needs. `splice` does.
    Box::pin(Client::open(tokio::io::split(served_by(|near| splice(near, stream))), name))
}

impl ReadOnlyExport {
    pub async fn open<F>(
        name: String,
        connect: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<ReadOnlyExport>
    where
        F: Future<Output = Result<ByteStream>> + Send + 'static,
    {
        let connect: Connect = Box::new(move || connect().boxed());
        let client = Arc::new(open_client(connect().await?, &name).await?);
        Ok(ReadOnlyExport { name, size: client.size(), connect, client: Mutex::new(client), can_move: false })
    }

    async fn client(&self) -> Result<Arc<Client>> {
        let mut client = self.client.lock().await;
        if client.is_closed() {
            *client = Arc::new(open_client((self.connect)().await?, &self.name).await?);
        }
        Ok(client.clone())
    }
}

#[async_trait]
impl Device for ReadOnlyExport {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        let client = self.client().await?;
        match client.read(range.clone()).await {
            Err(_) if client.is_closed() => self.client().await?.read(range).await,
            read => read,
        }
    }

    async fn is_fenced(&self) -> bool {
        self.can_move && self.client.lock().await.is_closed()
    }
}

struct Only(Arc<dyn Device>);

#[async_trait]
impl Exports for Only {
    async fn open(&self, _: &str) -> Result<Arc<dyn Device>> {
        Ok(self.0.clone())
    }
}

/// An NBD connection to a volume. It closes once the export is gone, so that the host looks for the volume's new node.
pub fn serve(volume: ReadOnlyExport) -> ByteStream {
    serve_exports(Box::new(Only(Arc::new(ReadOnlyExport { can_move: true, ..volume }))))
}

/// An NBD connection to these exports.
pub fn serve_exports(exports: Box<dyn Exports>) -> ByteStream {
    served_by(|stream| async move {
        if let Err(error) = nbd::serve(tokio::io::split(stream), &*exports).await {
            tracing::debug!(?error, "an NBD tunnel ended");
        }
    })
}

//! A session on a volume whose database is unavailable.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::db::Database;
use kodiak_sql::error::Result;
use kodiak_sql::testing::{on_each_database, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

use super::wire::{self, Request, command};
use super::{Device, session};
use crate::chunks::{ChunkSettings, Chunks, Editor};
use crate::testing::MemoryObjects;

/// Counts the flushes that failed.
struct Volume {
    editor: Editor,
    failures: parking_lot::Mutex<usize>,
}

#[async_trait]
impl Device for Volume {
    fn size(&self) -> u64 {
        self.editor.size()
    }

    async fn read(&self, range: std::ops::Range<u64>) -> Result<Vec<Bytes>> {
        self.editor.read(range).await
    }

    async fn flush(&self) -> Result<()> {
        self.editor.flush().await.inspect_err(|_| *self.failures.lock() += 1)
    }
}

struct Stalled {
    volume: Arc<Volume>,
    client: UnixStream,
    session: JoinHandle<Result<()>>,
}

/// A session with so many flushes that wait for the database.
async fn stall(database: &Database, flushes: u64) -> Stalled {
    database.set_suspended(false);
    let chunks = Chunks::open(ChunkSettings::default(), database.clone(), Arc::new(MemoryObjects::default()));
    let chunks = chunks.await.unwrap();
    let written = chunks.blank(1 << 20, 1 << 18).await.unwrap();
    let mut write = database.write().await.unwrap();
    written.keep(&mut write).await.unwrap();
    write.commit().await.unwrap();
    let editor = chunks.edit(&written.id).await.unwrap();
    editor.write(0, Bytes::from_static(b"data")).await.unwrap();
    let volume = Arc::new(Volume { editor, failures: 0.into() });

    database.set_suspended(true);
    let (mut client, server) = UnixStream::pair().unwrap();
    let (requests, replies) = server.into_split();
    let session = tokio::spawn(session::transmit(requests, replies, volume.clone()));
    let flush = |cookie| Request { flags: 0, command: command::FLUSH, cookie, offset: 0, length: 0 };
    let bytes: Vec<u8> = (0..flushes).flat_map(|cookie| flush(cookie).to_bytes()).collect();
    client.write_all(&bytes).await.unwrap();
    until(async || *volume.failures.lock(), |failures| *failures > 0).await;
    Stalled { volume, client, session }
}

#[tokio::test]
async fn a_request_waits_for_the_database() {
    on_each_database(async |database| {
        let Stalled { mut client, .. } = stall(&database, 1).await;
        database.set_suspended(false);
        let mut reply = [0; 16];
        client.read_exact(&mut reply).await.unwrap();
        assert_eq!(reply, wire::reply(0, 0));
    })
    .await;
}

#[tokio::test]
async fn waiting_ends_when_the_client_disconnects() {
    on_each_database(async |database| {
        // More requests than the session reads at once.
        let Stalled { volume, client, session } = stall(&database, 100).await;
        drop(client);
        until(async || (session.is_finished(), Arc::strong_count(&volume)), |seen| *seen == (true, 1)).await;
    })
    .await;
}

#[tokio::test]
async fn shutdown_closes_the_connection_without_an_error_reply() {
    on_each_database(async |database| {
        let Stalled { mut client, session, .. } = stall(&database, 1).await;
        session.abort();
        assert_eq!(client.read(&mut [0; 16]).await.unwrap(), 0);
    })
    .await;
}

//! The test plays both the client and the export, so it decides the order of every request and reply.

use std::path::PathBuf;

use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinSet;

use super::wire::{FAST_ZERO, FLUSH, FUA, READ, Reply, Request, TRIM, WRITE, ZERO, read_array};
use super::{Journal, relay, write_through};

const CAPACITY: u64 = 64 << 10;
const NO_HOLE: u16 = 1 << 1;
const NO_SPACE: u32 = 28;

fn request(command: u16, offset: u64, length: u32) -> Request {
    Request { flags: 0, command, cookie: offset + 1000, offset, length }
}

/// A write's payload depends on its length, so that overlapping ones differ.
fn encode(request: Request) -> Vec<u8> {
    let payload = (0..request.payload()).map(|at| (at + request.payload()) as u8);
    request.to_bytes().into_iter().chain(payload).collect()
}

async fn receive(stream: &mut DuplexStream, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

async fn pass(from: &mut DuplexStream, to: &mut DuplexStream, bytes: &[u8]) {
    from.write_all(bytes).await.unwrap();
    assert_eq!(receive(to, bytes.len()).await, bytes);
}

struct Connection {
    client: DuplexStream,
    export: DuplexStream,
    relay: JoinSet<()>,
}

struct Volume {
    path: PathBuf,
    _folder: tempfile::TempDir,
}

impl Volume {
    fn new() -> Volume {
        let folder = tempfile::tempdir().unwrap();
        Volume { path: folder.path().join("journal"), _folder: folder }
    }

    fn journal(&self) -> Journal {
        Journal::with_capacity(&self.path, CAPACITY).unwrap()
    }

    async fn connect(&self) -> Connection {
        self.connect_as(Some(std::process::id())).await
    }

    async fn connect_as(&self, pid: Option<u32>) -> Connection {
        let ((mut client, near), (far, mut export)) = (duplex(1 << 20), duplex(1 << 20));
        let relay = JoinSet::from_iter([relay(near, pid, far, self.journal())]);
        pass(&mut export, &mut client, b"NBDMAGICIHAVEOPT\0\x03").await;
        pass(&mut client, &mut export, b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x06\0\0\0\0\0\0").await;
        pass(&mut export, &mut client, b"\0\x03\xe8\x89\x04\x55\x65\xa9\0\0\0\x07\0\0\0\x01\0\0\0\0").await;
        Connection { client, export, relay }
    }

    /// Reconnects, and checks that exactly these changes reach the export before the client's next request.
    async fn assert_replays(&self, old: Connection, changes: &[Request]) -> Connection {
        old.cut().await;
        let mut new = self.connect().await;
        new.send(request(READ, 0, 0)).await;
        let flush = (!changes.is_empty()).then(|| request(FLUSH, 0, 0));
        for expected in changes.iter().copied().chain(flush).chain([request(READ, 0, 0)]) {
            let cookie = new.expect(expected).await;
            assert!(new.export.read_u8().now_or_never().is_none());
            new.answer(cookie, 0).await;
        }
        new.assert_reply(request(READ, 0, 0), 0).await;
        new
    }
}

impl Connection {
    async fn cut(mut self) {
        self.relay.shutdown().await;
    }

    async fn send(&mut self, request: Request) {
        self.client.write_all(&encode(request)).await.unwrap();
    }

    /// Checks the export's next request, and returns its cookie.
    async fn expect(&mut self, expected: Request) -> u64 {
        let header = read_array(&mut self.export).await.unwrap();
        let cookie = Request::parse(&header).unwrap().cookie;
        let expected = encode(Request { cookie, ..expected });
        assert_eq!(header, expected[..Request::SIZE]);
        assert_eq!(
            receive(&mut self.export, expected.len() - Request::SIZE).await,
            expected[Request::SIZE..]
        );
        cookie
    }

    async fn begin(&mut self, request: Request) -> u64 {
        self.send(request).await;
        self.expect(Request { flags: request.flags & !FUA, ..request }).await
    }

    async fn answer(&mut self, cookie: u64, error: u32) {
        self.export.write_all(&Reply { error, cookie }.to_bytes()).await.unwrap();
    }

    async fn assert_reply(&mut self, request: Request, error: u32) {
        let reply = Reply::read(&mut self.client).await.unwrap();
        assert_eq!((reply.cookie, reply.error), (request.cookie, error));
    }

    async fn call(&mut self, request: Request, error: u32) {
        let cookie = self.begin(request).await;
        self.answer(cookie, error).await;
        self.assert_reply(request, error).await;
    }

    /// Completes a change at the export, and checks that the client's reply waits for a flush.
    async fn assert_needs_flush(&mut self, change: Request, cookie: u64, error: u32) {
        self.answer(cookie, 0).await;
        let flush = self.expect(request(FLUSH, 0, 0)).await;
        assert!(self.client.read_u8().now_or_never().is_none());
        self.answer(flush, error).await;
        self.assert_reply(change, error).await;
    }
}

#[tokio::test]
async fn acknowledged_changes_are_replayed_in_order_and_no_others() {
    let volume = Volume::new();
    let mut connection = volume.connect().await;
    let zero = Request { flags: NO_HOLE, ..request(ZERO, 100, 10) };
    let changes = [request(WRITE, 0, 5000), request(TRIM, 0, 512), zero, request(WRITE, 105, 1)];
    for change in changes {
        let flags = if change.command == ZERO { NO_HOLE | FAST_ZERO } else { 0 };
        connection.call(Request { flags, ..change }, 0).await;
    }
    connection.call(request(WRITE, 9000, 512), NO_SPACE).await;
    connection.call(request(FLUSH, 0, 0), NO_SPACE).await;
    connection.begin(request(WRITE, 0, 512)).await;
    connection.cut().await;

    // A replay that is cut or fails is repeated from its start.
    for error in [0, NO_SPACE] {
        let mut interrupted = volume.connect().await;
        let cookie = interrupted.expect(changes[0]).await;
        interrupted.answer(cookie, error).await;
        drop(interrupted.export);
        assert!(interrupted.client.read_u8().await.is_err());
    }
    let connection = volume.assert_replays(volume.connect().await, &changes).await;
    volume.assert_replays(connection, &[]).await;
}

#[tokio::test]
async fn a_flush_releases_only_what_was_acknowledged_before_it() {
    let volume = Volume::new();
    let mut connection = volume.connect().await;
    let (flush, late) = (request(FLUSH, 0, 0), request(WRITE, 512, 512));
    connection.call(request(WRITE, 0, 512), 0).await;
    let (writing, flushing) = (connection.begin(late).await, connection.begin(flush).await);
    for (request, cookie) in [(late, writing), (flush, flushing)] {
        connection.answer(cookie, 0).await;
        connection.assert_reply(request, 0).await;
    }
    volume.assert_replays(connection, &[late]).await;
}

#[tokio::test]
async fn a_change_that_is_not_recorded_waits_for_a_flush_and_no_replay_undoes_it() {
    let volume = Volume::new();
    let (mut connection, older) = (volume.connect().await, request(WRITE, 0, 512));
    for change in [Request { flags: FUA, ..request(WRITE, 1, 100) }, request(WRITE, 1, CAPACITY as u32)] {
        for (error, replayed) in [(0, &[][..]), (NO_SPACE, &[older])] {
            connection.call(older, 0).await;
            let cookie = connection.begin(change).await;
            connection.assert_needs_flush(change, cookie, error).await;
            connection = volume.assert_replays(connection, replayed).await;
        }
    }

    let overlapping = request(ZERO, 511, 2);
    let cookies = (connection.begin(older).await, connection.begin(overlapping).await);
    connection.assert_needs_flush(overlapping, cookies.1, 0).await;
    connection.assert_needs_flush(older, cookies.0, 0).await;
    volume.assert_replays(connection, &[]).await.cut().await;

    let mut unidentified = volume.connect_as(None).await;
    let cookie = unidentified.begin(older).await;
    unidentified.assert_needs_flush(older, cookie, 0).await;
}

#[tokio::test]
async fn the_relay_flushes_a_half_full_journal_and_reuses_its_space() {
    let volume = Volume::new();
    let mut connection = volume.connect().await;
    let write = |number: u64| request(WRITE, number, 9000 + number as u32);
    for number in 0..4 {
        connection.call(write(number), 0).await;
    }
    let flush = connection.expect(request(FLUSH, 0, 0)).await;
    connection.call(write(4), 0).await;
    connection.answer(flush, 0).await;
    // The last of these wraps around the end of the ring.
    for number in 5..8 {
        connection.call(write(number), 0).await;
    }
    assert!(std::fs::metadata(&volume.path).unwrap().len() <= 4096 + CAPACITY);
    volume.assert_replays(connection, &[4, 5, 6, 7].map(write)).await.cut().await;
    assert_eq!(std::fs::metadata(&volume.path).unwrap().len(), 4096);
}

#[tokio::test]
async fn the_changes_of_a_client_that_has_exited_are_not_replayed() {
    let (volume, write) = (Volume::new(), request(WRITE, 0, 512));
    let mut qemu = tokio::process::Command::new("sleep").arg("600").kill_on_drop(true).spawn().unwrap();
    let mut connection = volume.connect_as(qemu.id()).await;
    connection.call(write, 0).await;
    volume.assert_replays(connection, &[write]).await.cut().await;

    let mut connection = volume.connect_as(qemu.id()).await;
    connection.call(write, 0).await;
    qemu.kill().await.unwrap();
    volume.assert_replays(connection, &[]).await;
}

#[tokio::test]
async fn write_through_sets_fua_on_changes_and_leaves_the_rest() {
    let ((mut client, near), (far, mut export)) = (duplex(1 << 20), duplex(1 << 20));
    let _relay = JoinSet::from_iter([write_through(near, far)]);
    pass(&mut export, &mut client, b"greeting").await;
    pass(&mut client, &mut export, b"\0\0\0\x03IHAVEOPT\0\0\0\x0b\0\0\0\x02ab").await;
    let extended = |request: Request| {
        let compact = encode(request);
        [&[0x21, 0xe4, 0x1c, 0x71], &compact[4..24], &[0; 4], &compact[24..]].concat()
    };
    for encoding in [encode, extended] {
        for (command, flags) in [(WRITE, FUA), (READ, 0), (TRIM, FUA), (ZERO, FUA), (FLUSH, 0)] {
            let sent = request(command, 7, 100_000);
            client.write_all(&encoding(sent)).await.unwrap();
            let expected = encoding(Request { flags, ..sent });
            assert!(receive(&mut export, expected.len()).await == expected, "command {command}");
        }
    }
    client.write_all(&[0xff; Request::SIZE]).await.unwrap();
    assert!(export.read_u8().await.is_err());
}

//! A storage node on another machine.

use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout};

use super::health::{Filling, MissedWrites, Pace};
use super::link::{Failure, Link, Route};
use super::meters::{Meters, Outcome};
use super::{Call, Frame, Party, Received, Reply, Request, Response, Suffix};
use crate::budget::grown;
use crate::fair::{FairPermit, FairSemaphore, Flow};
use crate::{
    BlockChecksums, BlockInfo, BlockKey, BlockWrite, DeviceIndex, Digest, DirectoryInfo, DirectoryKey,
    DirectoryWrite, FragmentRead, Health, Item, ItemCopy, ItemKey, Latency, ListQuery, NodeError, Note,
    NoteReply, ObjectKey, ObjectWrite, Page, Partition, Partitions, Promise, Row, RowDurability, ScanPage,
    ScanQuery, Share, StorageNode, StoredVersion, Timestamp, Tree, WorkId, WorkItem, WorkKind,
};

/// Bounds of the calls to one peer. The default counts are [`grown`] on a large machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Longest time for TCP and TLS. Default 1 s. A block connection gets five times as long unless the peer is down.
    pub connect_deadline: Duration,
    /// Longest time for a message. Default 5 s.
    pub message_deadline: Duration,
    /// Longest time for a block. Default 15 s.
    pub block_deadline: Duration,
    /// Messages under way at once; up to a quarter more wait briefly, and the rest are refused. Default 1024.
    pub messages: usize,
    /// Blocks under way at once; more wait for their turn while the peer responds. Default 64.
    pub blocks: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            connect_deadline: Duration::from_secs(1),
            message_deadline: Duration::from_secs(5),
            block_deadline: Duration::from_secs(15),
            messages: grown(1024),
            blocks: grown(64),
        }
    }
}

/// Calls of one kind: so many at once, each for so long.
struct Lane {
    room: FairSemaphore,
    /// The most messages that wait for a turn.
    queue_capacity: usize,
    deadline: Duration,
    pace: Pace,
    responses: AtomicU32,
    /// The count at which a waiting call last gave up on the peer.
    stalled_at: AtomicU32,
}

impl Lane {
    fn new(room: usize, deadline: Duration) -> Lane {
        Lane {
            room: FairSemaphore::new(room),
            queue_capacity: room / 4,
            deadline,
            pace: Pace::default(),
            responses: 0.into(),
            stalled_at: u32::MAX.into(),
        }
    }

    /// Waits for a turn until the deadline, unless the peer stops responding. A waiting read holds no data.
    ///
    /// No memory budget bounds messages, so they need a place in the queue. They wait for a fifth of the deadline.
    async fn wait(&self, flow: Flow, is_bulk: bool) -> Option<FairPermit> {
        const LOOKS: u32 = 5;
        if !is_bulk && !self.room.has_place_for(flow, self.queue_capacity) {
            return None;
        }

        let looks = if is_bulk { LOOKS } else { 1 };
        let mut turn = std::pin::pin!(self.room.acquire(flow));
        for _ in 0..looks {
            let responses = self.responses.load(Ordering::Relaxed);
            if self.stalled_at.load(Ordering::Relaxed) == responses {
                break;
            }
            match timeout(self.deadline / LOOKS, &mut turn).await {
                Ok(turn) => return Some(turn),
                Err(_) if self.responses.load(Ordering::Relaxed) == responses => {
                    self.stalled_at.store(responses, Ordering::Relaxed)
                }
                Err(_) => {}
            }
        }
        None
    }
}

/// A storage node on another machine. It knows no device by itself: their names go with the calls, so that a
/// map can be made while the peer is down.
///
/// A call is made once. An error leaves open whether a write was done, as the contract allows; a call that is
/// dropped is cancelled at the peer too, unless its writer has it already.
pub struct RemoteNode {
    peer: Arc<Peer>,
    /// Of the map by which calls are placed; 0: by none.
    epoch: u64,
}

/// What all handles of a node share.
pub struct Peer {
    party: Arc<Party>,
    link: Arc<Link>,
    devices: RwLock<Vec<(Arc<str>, Arc<Latency>)>>,
    messages: Lane,
    blocks: Lane,
    meters: Meters,
    distance: AtomicU32,
    filling: Filling,
    missed_writes: MissedWrites,
}

impl RemoteNode {
    /// The node called `peer` in the rings, at `address` (`host:port`). `config` has this node's certificate
    /// and the cluster's authority. Nothing is connected before the first call.
    pub fn new(
        party: Arc<Party>,
        peer: &str,
        address: &str,
        config: &ClientConfig,
        settings: Settings,
    ) -> Arc<RemoteNode> {
        let peer = Peer {
            link: Link::new(party.clone(), peer, address, config, settings.connect_deadline),
            party,
            devices: RwLock::default(),
            messages: Lane::new(settings.messages, settings.message_deadline),
            blocks: Lane::new(settings.blocks, settings.block_deadline),
            meters: Meters::new(peer),
            distance: AtomicU32::new(0),
            filling: Filling::default(),
            missed_writes: MissedWrites::default(),
        };
        Arc::new(RemoteNode { peer: Arc::new(peer), epoch: 0 })
    }

    /// The same node, for calls that are placed by the map of an epoch.
    pub fn placed_by(&self, epoch: u64) -> Arc<RemoteNode> {
        Arc::new(RemoteNode { peer: self.peer.clone(), epoch })
    }

    /// The peer has moved: later calls go to this address.
    pub fn moved(&self, address: &str) {
        self.link.moved(address);
    }

    /// Sets a second address, which connections try if the first one fails or is slow.
    pub fn set_fallback(&self, address: Option<String>) {
        self.link.set_fallback(address);
    }

    /// The peer has started anew and serves: the next call goes to it, however many have failed.
    pub fn restarted(&self) {
        self.link.reset();
    }

    /// How far away it is, as readers see it.
    pub fn set_distance(&self, distance: u32) {
        self.distance.store(distance, Ordering::Relaxed);
    }

    fn unavailable(&self, why: impl std::fmt::Display) -> NodeError {
        NodeError::Unavailable(format!("node {}: {why}", self.link.peer()))
    }

    fn name(&self, device: DeviceIndex) -> Result<String, NodeError> {
        let devices = self.devices.read();
        let name = devices.get(usize::from(device.0)).map(|(name, _)| name.to_string());
        name.ok_or_else(|| self.unavailable(format!("unknown device {}", device.0)))
    }

    fn frame(
        &self,
        device: DeviceIndex,
        (call, suffix): (Call, Option<Suffix>),
        payload: Vec<Bytes>,
        lane: &Lane,
    ) -> Result<Frame, NodeError> {
        let row = match &call {
            Call::WriteObject(write) | Call::LearnObject(write) => write.row,
            _ => None,
        };
        let request = Request {
            head: self.party.head(self.epoch),
            patience: lane.deadline.as_millis() as u32,
            device: self.name(device)?,
            row_device: row.map(|row| self.name(row.device)).transpose()?,
            call,
        };
        let version = self.party.versions().newest;
        let frame = match suffix {
            Some(suffix) => Frame::new(&(request, suffix), payload, version),
            None => Frame::new(&request, payload, version),
        };
        frame.map_err(|error| self.unavailable(error))
    }

    /// Makes a call, with the bytes that go with it.
    fn ask(
        &self,
        device: DeviceIndex,
        call: Call,
        payload: Vec<Bytes>,
    ) -> impl Future<Output = Result<(Reply, Vec<Bytes>), NodeError>> {
        self.ask_with(device, call, None, payload)
    }

    async fn ask_with(
        &self,
        device: DeviceIndex,
        call: Call,
        suffix: Option<Suffix>,
        payload: Vec<Bytes>,
    ) -> Result<(Reply, Vec<Bytes>), NodeError> {
        let (name, bulk, begun) = (call.name(), call.is_bulk(), Instant::now());
        let lane = if bulk { &self.blocks } else { &self.messages };
        let is_write = matches!(
            call,
            Call::WriteObject { .. }
                | Call::WriteBlock { .. }
                | Call::WriteRows { .. }
                | Call::WriteDirectory { .. }
        );
        let write = is_write.then(|| self.missed_writes.begin());
        let room = lane.room.try_acquire().ok_or_else(|| call.flow());
        let route = Route::of(&call);
        let frame = self.frame(device, (call, suffix), payload, lane)?;
        let ended = |outcome| self.meters.ended(name, outcome, begun.elapsed());
        let room = match room {
            Err(flow) if self.link.breaker.is_closed() => Box::pin(lane.wait(flow, bulk)).await,
            room => room.ok(),
        };
        let Some(_room) = room else {
            ended(Outcome::Overloaded);
            return Err(NodeError::Overloaded);
        };
        let (breaker, begun) = (&self.link.breaker, Instant::now());
        let _leave = breaker.admit(begun).map_err(|why| {
            ended(Outcome::Down);
            self.unavailable(format_args!("circuit breaker open: {why}"))
        })?;
        let send = self.link.send(route, frame);
        let failed = |error: String| {
            breaker.failed(Instant::now(), error.clone());
            self.unavailable(error)
        };
        let (outcome, result) = match timeout(lane.deadline, send).await {
            Ok(Ok(received)) => {
                breaker.succeeded();
                lane.pace.record(begun.elapsed());
                lane.responses.fetch_add(1, Ordering::Relaxed);
                match self.read(received) {
                    Ok(result) => (Outcome::Answered, result),
                    Err(why) => (Outcome::Failed, Err(self.unavailable(why))),
                }
            }
            Ok(Err(Failure::Overloaded)) => {
                breaker.succeeded();
                (Outcome::Overloaded, Err(NodeError::Overloaded))
            }
            Ok(Err(Failure::Refused(why))) => {
                breaker.succeeded();
                (Outcome::Failed, Err(self.unavailable(format_args!("request refused: {why}"))))
            }
            Ok(Err(Failure::Connect(why))) => (Outcome::Failed, Err(self.unavailable(why))),
            Ok(Err(Failure::Broken(why))) => (Outcome::Failed, Err(failed(why))),
            Err(_) => (Outcome::Late, Err(failed(format!("timed out after {:?}", lane.deadline)))),
        };
        if matches!(outcome, Outcome::Answered)
            && !matches!(result, Err(NodeError::Overloaded))
            && let Some(write) = write
        {
            write.confirm();
        }
        ended(outcome);
        result
    }

    fn read(&self, received: Received) -> Result<Result<(Reply, Vec<Bytes>), NodeError>, String> {
        let response: Response = received.read(self.party.versions()).map_err(|error| error.to_string())?;
        self.party.hear(self.link.peer(), &response.head)?;
        if response.result.as_ref().is_err_and(|error| *error == Share::no_vote()) {
            self.filling.note();
        }
        Ok(response.result.map(|reply| (reply, received.payload)))
    }

    /// As [`RemoteNode::ask`], for calls without bytes.
    async fn say(&self, device: DeviceIndex, call: Call) -> Result<Reply, NodeError> {
        self.ask(device, call, Vec::new()).await.map(|(reply, _)| reply)
    }

    fn odd<T>(&self) -> Result<T, NodeError> {
        Err(self.unavailable("unexpected response type"))
    }

    async fn done(&self, device: DeviceIndex, call: Call, payload: Vec<Bytes>) -> Result<(), NodeError> {
        match self.ask(device, call, payload).await? {
            (Reply::Done, _) => Ok(()),
            _ => self.odd(),
        }
    }
}

impl Deref for RemoteNode {
    type Target = Peer;

    fn deref(&self) -> &Peer {
        &self.peer
    }
}

#[async_trait]
impl StorageNode for RemoteNode {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        let index =
            |devices: &[(Arc<str>, Arc<Latency>)]| devices.iter().position(|(known, _)| **known == *name);
        let mut found = index(&self.devices.read());
        if found.is_none() {
            let mut devices = self.devices.write();
            found = index(&devices).or_else(|| {
                devices.push((name.into(), Arc::default()));
                Some(devices.len() - 1)
            });
        }
        found.and_then(|index| u16::try_from(index).ok()).map(DeviceIndex)
    }

    fn latency(&self, device: DeviceIndex) -> Option<Arc<Latency>> {
        self.devices.read().get(usize::from(device.0)).map(|(_, latency)| latency.clone())
    }

    fn take_missed_writes(&self) -> bool {
        self.missed_writes.take()
    }

    fn health(&self) -> Health {
        if self.link.breaker.is_closed() {
            let distance = self.distance.load(Ordering::Relaxed);
            let distance = if self.filling.is_so() { u32::MAX } else { distance };
            Health::Remote { late: self.messages.pace.late(), distance }
        } else {
            Health::Down
        }
    }

    async fn write_object(&self, device: DeviceIndex, mut write: ObjectWrite) -> Result<(), NodeError> {
        let inline = std::mem::take(&mut write.inline);
        self.done(device, Call::WriteObject(Box::new(write)), inline).await
    }

    async fn prepare(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        ballot: Timestamp,
        origin: Timestamp,
    ) -> Result<Promise, NodeError> {
        match self.say(device, Call::Prepare { key, ballot, origin }).await? {
            Reply::Promise(promise) => Ok(promise),
            Reply::Doubtful(promise) => Ok(Promise { doubtful: true, ..promise }),
            _ => self.odd(),
        }
    }

    async fn note(&self, device: DeviceIndex, note: Note) -> Result<NoteReply, NodeError> {
        // The note is the payload of a call that does nothing. An older node ignores the payload.
        let payload = postcard::to_vec(&note).map_err(|error| self.unavailable(error))?;
        match self.ask(device, Call::BlockInfos { keys: Vec::new() }, vec![payload.into()]).await? {
            (Reply::Bytes, reply) => postcard::from_bytes(&Received::joined(reply)).or_else(|_| self.odd()),
            _ => Ok(NoteReply::Unsupported),
        }
    }

    async fn read_object(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        data: bool,
    ) -> Result<Option<StoredVersion>, NodeError> {
        match self.ask(device, Call::ReadObject { key, data }, Vec::new()).await? {
            (Reply::Object { stored: Some(mut stored), inline }, payload) => {
                stored.inline = inline.then(|| Received::joined(payload));
                Ok(Some(stored))
            }
            (Reply::Object { stored: None, .. }, _) => Ok(None),
            _ => self.odd(),
        }
    }

    async fn write_block(&self, device: DeviceIndex, mut block: BlockWrite) -> Result<(), NodeError> {
        let data = std::mem::take(&mut block.data);
        self.done(device, Call::WriteBlock(Box::new(block)), data).await
    }

    async fn read_block(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<Bytes, NodeError> {
        let wanted = range.len();
        match self.ask(device, Call::ReadBlock { key, range }, Vec::new()).await? {
            (Reply::Bytes, payload) => {
                let bytes = Received::joined(payload);
                if bytes.len() == wanted { Ok(bytes) } else { self.odd() }
            }
            _ => self.odd(),
        }
    }

    async fn write_fragment(
        &self,
        device: DeviceIndex,
        mut fragment: BlockWrite,
        checksums: BlockChecksums,
    ) -> Result<(), NodeError> {
        let data = std::mem::take(&mut fragment.data);
        let call = Call::WriteBlock(Box::new(fragment));
        match self.ask_with(device, call, Some(Suffix::WriteFragment(checksums)), data).await? {
            (Reply::Done, _) => Ok(()),
            _ => self.odd(),
        }
    }

    async fn read_fragment(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<FragmentRead, NodeError> {
        let wanted = range.len();
        let call = Call::ReadBlock { key, range };
        let asked = self.ask_with(device, call, Some(Suffix::ReadFragment), Vec::new()).await?;
        let (Reply::Bytes, payload) = asked else { return self.odd() };
        let mut data = Received::joined(payload);
        let stored = match data.get(wanted..) {
            Some([]) => None,
            Some(rest) => postcard::from_bytes(rest).or_else(|_| self.odd())?,
            None => return self.odd(),
        };
        data.truncate(wanted);
        Ok(FragmentRead::new(data, stored))
    }

    async fn block_checksums(
        &self,
        device: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockChecksums>>, NodeError> {
        let count = keys.len();
        let call = Call::BlockInfos { keys };
        match self.ask_with(device, call, Some(Suffix::BlockChecksums), Vec::new()).await? {
            (Reply::Bytes, reply) => postcard::from_bytes(&Received::joined(reply)).or_else(|_| self.odd()),
            _ => Ok(vec![None; count]),
        }
    }

    async fn delete_blocks(&self, device: DeviceIndex, keys: Vec<BlockKey>) -> Result<(), NodeError> {
        self.done(device, Call::DeleteBlocks { keys }, Vec::new()).await
    }

    async fn write_directory(
        &self,
        device: DeviceIndex,
        write: DirectoryWrite,
    ) -> Result<(DirectoryInfo, bool), NodeError> {
        match self.say(device, Call::WriteDirectory(Box::new(write))).await? {
            Reply::Changed(info, created) => Ok((info, created)),
            _ => self.odd(),
        }
    }

    async fn read_directory(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, NodeError> {
        match self.say(device, Call::ReadDirectory { key }).await? {
            Reply::Directory(info) => Ok(info),
            _ => self.odd(),
        }
    }

    async fn write_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        rows: Vec<Row>,
        durability: RowDurability,
    ) -> Result<(), NodeError> {
        self.done(device, Call::WriteRows { key, rows, durability }, Vec::new()).await
    }

    async fn list_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        match self.say(device, Call::ListRows { key, query }).await? {
            Reply::Page(page) => Ok(page),
            _ => self.odd(),
        }
    }

    async fn list_first_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        let payload = vec![Bytes::from_static(super::FIRST_ROWS)];
        match self.ask(device, Call::ListRows { key, query }, payload).await? {
            (Reply::Page(page), _) => Ok(page),
            _ => self.odd(),
        }
    }

    async fn next_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
    ) -> Result<Vec<WorkItem>, NodeError> {
        match self.say(device, Call::NextWork { kind, now, limit }).await? {
            Reply::Work(items) => Ok(items),
            _ => self.odd(),
        }
    }

    async fn finish_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        ids: Vec<WorkId>,
    ) -> Result<(), NodeError> {
        self.done(device, Call::FinishWork { kind, ids }, Vec::new()).await
    }

    async fn digests(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partitions: Partitions,
    ) -> Result<Vec<(Partition, Digest)>, NodeError> {
        match self.say(device, Call::Digests { tree, partitions }).await? {
            Reply::Digests(digests) => Ok(digests),
            _ => self.odd(),
        }
    }

    async fn buckets(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partition: Partition,
    ) -> Result<Vec<Digest>, NodeError> {
        match self.say(device, Call::Buckets { tree, partition }).await? {
            Reply::Buckets(digests) => Ok(digests),
            _ => self.odd(),
        }
    }

    async fn scan(&self, device: DeviceIndex, query: ScanQuery) -> Result<ScanPage, NodeError> {
        match self.say(device, Call::Scan(query)).await? {
            Reply::Scanned(page) => Ok(page),
            _ => self.odd(),
        }
    }

    async fn read_items(
        &self,
        device: DeviceIndex,
        keys: Vec<ItemKey>,
    ) -> Result<Vec<Result<Option<ItemCopy>, NodeError>>, NodeError> {
        let asked = self.ask(device, Call::ReadItems { keys }, Vec::new()).await?;
        let (Reply::Items { mut items, lengths }, payload) = asked else { return self.odd() };
        let mut content = Received::joined(payload);
        let mut lengths = lengths.into_iter().map(|len| len as usize);
        for slot in items.iter_mut().flatten().flatten().filter_map(ItemCopy::content) {
            match lengths.next() {
                Some(len) if len <= content.len() => *slot = content.split_to(len),
                _ => return self.odd(),
            }
        }
        Ok(items)
    }

    async fn block_infos(
        &self,
        device: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockInfo>>, NodeError> {
        match self.say(device, Call::BlockInfos { keys }).await? {
            Reply::BlockInfos(infos) => Ok(infos),
            _ => self.odd(),
        }
    }

    async fn learn_object(&self, device: DeviceIndex, mut write: ObjectWrite) -> Result<(), NodeError> {
        let inline = std::mem::take(&mut write.inline);
        self.done(device, Call::LearnObject(Box::new(write)), inline).await
    }

    async fn missing(&self, device: DeviceIndex) -> Result<Vec<(Tree, Partition)>, NodeError> {
        match self.say(device, Call::Missing).await? {
            Reply::Missing(partitions) => Ok(partitions),
            _ => self.odd(),
        }
    }

    async fn filled(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partitions: Vec<Partition>,
    ) -> Result<(), NodeError> {
        self.done(device, Call::Filled { tree, partitions }, Vec::new()).await
    }

    async fn forget(&self, device: DeviceIndex, items: Vec<Item>) -> Result<usize, NodeError> {
        match self.say(device, Call::Forget { items }).await? {
            Reply::Forgotten(count) => Ok(count),
            _ => self.odd(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::KeyHash;

    const DEADLINE: Duration = Duration::from_secs(5);

    fn full_lane() -> (Lane, Vec<FairPermit>) {
        let lane = Lane::new(1024, DEADLINE);
        let in_flight = std::iter::from_fn(|| lane.room.try_acquire()).collect();
        (lane, in_flight)
    }

    async fn message(lane: &Lane, bucket: u128) -> Option<FairPermit> {
        let key = DirectoryKey { hash: KeyHash(bucket.to_le_bytes()) };
        lane.wait(Call::ReadDirectory { key }.flow(), false).await
    }

    #[tokio::test(start_paused = true)]
    async fn the_heaviest_bucket_is_refused_while_another_gets_a_turn() {
        let (lane, mut in_flight) = full_lane();
        let mut flood: Vec<_> = (0..1000).map(|_| Box::pin(message(&lane, 1))).collect();
        flood.retain_mut(|call| call.now_or_never().is_none());
        assert_eq!(flood.len(), 29);

        let mut quiet = Box::pin(message(&lane, 2));
        assert!(quiet.as_mut().now_or_never().is_none());
        in_flight.truncate(1022);
        assert!(quiet.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn few_messages_wait_for_a_silent_peer_and_only_once() {
        let (lane, _in_flight) = full_lane();
        let mut calls: Vec<_> = (0..1000).map(|bucket| Box::pin(message(&lane, bucket))).collect();
        calls.retain_mut(|call| call.now_or_never().is_none());
        assert_eq!(calls.len(), 256);

        let (lane, _in_flight) = full_lane();
        let start = Instant::now();
        for bucket in 0..3 {
            assert!(message(&lane, bucket).await.is_none());
        }
        assert_eq!(start.elapsed().as_secs(), 1);
    }
}

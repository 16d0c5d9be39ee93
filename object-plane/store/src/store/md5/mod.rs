//! MD5 of uploads, off the threads that serve: the ETag of both APIs, and the most that a large PUT costs.
//!
//! A thread of its own goes over the blocks of all uploads side by side ([`lanes`]); a block that comes while
//! others are under way joins them.

#[cfg(target_arch = "x86_64")]
mod avx2;
mod lanes;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};
use kodiak_storage_api::fair::{FairQueue, Flow};
use md5_simd::{Md5, STATE_INIT};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::StoreError;
use lanes::{LANES, State};

/// Up to so many bytes are hashed where they are: ~70 µs, less than a hand-over to another thread.
const AT_ONCE: usize = 64 * 1024;
/// Bytes of each stream between looks for more streams: whole blocks, a fifth of a millisecond.
const STRIDE: usize = 128 * 1024;
/// The longest time for which a block waits for others to share the lanes with.
const MAX_SLACK: Duration = Duration::from_millis(50);

/// MD5 of pieces that are in memory.
pub(super) async fn md5(pieces: Vec<Bytes>, length: usize) -> Result<([u8; 16], Vec<Bytes>), StoreError> {
    let hash = move || {
        let mut md5 = Md5::new();
        pieces.iter().for_each(|piece| md5.update(piece));
        (md5.finalize(), pieces)
    };
    if length <= AT_ONCE {
        return Ok(hash());
    }
    let broken = |error: tokio::task::JoinError| StoreError::Unavailable(format!("hashing: {error}"));
    tokio::task::spawn_blocking(hash).await.map_err(broken)
}

/// The MD5 of an upload so far.
pub(super) struct Md5Stream {
    state: State,
    length: u64,
    /// What follows the last whole 64 bytes. Nothing comes after it.
    tail: Bytes,
    /// Nobody wants to know it: nothing is hashed.
    off: bool,
    /// See [`Md5Stream::with_slack`].
    slack: Duration,
    /// Shared by the streams that use the hashing threads, which it counts.
    company: Option<Arc<()>>,
}

impl Md5Stream {
    pub(super) fn new() -> Md5Stream {
        Md5Stream {
            state: STATE_INIT,
            length: 0,
            tail: Bytes::new(),
            off: false,
            slack: Duration::ZERO,
            company: None,
        }
    }

    /// One that comes to nothing, for free.
    pub(super) fn off() -> Md5Stream {
        Md5Stream { off: true, ..Md5Stream::new() }
    }

    /// Lets the next block wait this long for those of other uploads, because its upload waits for the disks anyway.
    ///
    /// A block that is hashed alone takes several times the CPU time of one that shares the lanes.
    pub(super) fn with_slack(self, slack: Duration) -> Md5Stream {
        // Blocks leave the disks in groups, so only the first of a group is seen to wait.
        Md5Stream { slack: slack.max(self.slack * 3 / 4).min(MAX_SLACK), ..self }
    }

    /// The number of uploads that use the hashing threads.
    fn uploads(&self) -> usize {
        self.company.as_ref().map_or(0, |company| Arc::strong_count(company) - 1)
    }

    /// Whether it is.
    pub(super) fn is_off(&self) -> bool {
        self.off
    }

    /// Goes on over the last piece, if that is small enough to be hashed here.
    pub(super) fn last(mut self, data: &Bytes) -> Result<Md5Stream, Md5Stream> {
        if self.off {
            return Ok(self);
        }
        if data.len() > AT_ONCE {
            return Err(self);
        }
        let whole = data.len() / 64 * 64;
        md5_simd::hazmat::compress_blocks(&mut self.state, &data[..whole]);
        self.length += data.len() as u64;
        self.tail = data.slice(whole..);
        Ok(self)
    }

    /// The digest: a one, zeros, and the length in bits fill the last 64 bytes (RFC 1321, 3.1).
    pub(super) fn finalize(mut self) -> [u8; 16] {
        let mut last = self.tail.to_vec();
        last.push(0x80);
        last.resize((last.len() + 8).next_multiple_of(64) - 8, 0);
        last.extend_from_slice(&self.length.wrapping_mul(8).to_le_bytes());
        md5_simd::hazmat::compress_blocks(&mut self.state, &last);
        let mut digest = [0; 16];
        for (bytes, word) in digest.as_chunks_mut::<4>().0.iter_mut().zip(self.state) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        digest
    }
}

/// The MD5 of an upload that is hashed block after block, each in its own task.
pub(super) enum Md5Chain {
    /// All blocks so far are in.
    Ready(Md5Stream),
    /// The last block is being hashed.
    Pending(oneshot::Receiver<Md5Stream>),
}

impl Md5Chain {
    /// Waits for the blocks before.
    pub(super) async fn stream(self) -> Result<Md5Stream, StoreError> {
        match self {
            Md5Chain::Ready(stream) => Ok(stream),
            Md5Chain::Pending(receiver) => {
                receiver.await.map_err(|_| StoreError::Unavailable("the upload was aborted".into()))
            }
        }
    }
}

/// Bytes that a stream is to go over.
struct Job {
    stream: Md5Stream,
    /// Whole blocks of 64 bytes.
    data: Bytes,
    /// The pieces after `data`. The hashing thread produces each when it needs it.
    more: Box<dyn Iterator<Item = Bytes> + Send>,
    done: oneshot::Sender<Md5Stream>,
}

impl Job {
    /// Takes the next piece if `data` is used up. Returns whether anything is left to hash.
    fn refill(&mut self) -> bool {
        while self.data.is_empty() {
            let Some(mut piece) = self.more.next() else { return false };
            debug_assert!(self.stream.tail.is_empty(), "a stream goes on after its last piece");
            self.stream.length += piece.len() as u64;
            self.stream.tail = piece.slice(piece.len() / 64 * 64..);
            piece.truncate(piece.len() / 64 * 64);
            self.data = piece;
        }
        true
    }
}

/// The threads that hash.
pub(super) struct Hashers {
    /// Unbounded: the blocks of uploads are (see [`super::partial`]). The threads own it, so no job outlives them.
    queue: Weak<Mutex<FairQueue<Job>>>,
    /// One message for each queued job.
    queued: Sender<()>,
    company: Arc<()>,
}

impl Hashers {
    /// One thread for each four processors: with more, streams would be spread over threads rather than lanes.
    pub(super) fn start() -> Hashers {
        let queue = Arc::new(Mutex::new(FairQueue::<Job>::default()));
        let (queued, waiting) = unbounded();
        let gathering = Arc::new(Mutex::new(()));
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        for number in 0..processors.div_ceil(4) {
            let queue = queue.clone();
            let (waiting, gathering) = (waiting.clone(), gathering.clone());
            let thread = std::thread::Builder::new().name(format!("md5-{number}"));
            if let Err(error) = thread.spawn(move || run(&queue, &waiting, &gathering)) {
                tracing::error!(%error, "failed to start a hashing thread");
            }
        }
        Hashers { queue: Arc::downgrade(&queue), queued, company: Arc::default() }
    }

    /// Goes on over `data`. Only the last piece of a stream may be other than whole blocks of 64 bytes.
    pub(super) async fn update(
        &self,
        flow: Flow,
        stream: Md5Stream,
        data: Bytes,
    ) -> Result<Md5Stream, StoreError> {
        self.update_from(flow, stream, data.len() as u64, std::iter::once(data)).await
    }

    /// As [`Hashers::update`], for pieces that are produced on demand. Fails unless they add up to `length`.
    pub(super) async fn update_from(
        &self,
        flow: Flow,
        mut stream: Md5Stream,
        length: u64,
        pieces: impl Iterator<Item = Bytes> + Send + 'static,
    ) -> Result<Md5Stream, StoreError> {
        let expected = stream.length + length;
        let gone = || StoreError::Unavailable("no hashing thread is running".into());
        let stream = if length <= AT_ONCE as u64 {
            // If the pieces are longer than announced, the check below fails.
            stream.last(&pieces.collect::<Vec<_>>().concat().into()).unwrap_or_else(|unchanged| unchanged)
        } else {
            let (done, hashed) = oneshot::channel();
            stream.company.get_or_insert_with(|| self.company.clone());
            let job = Job { stream, data: Bytes::new(), more: Box::new(pieces), done };
            self.queue.upgrade().ok_or_else(gone)?.lock().push(flow, job, length as u32);
            self.queued.send(()).map_err(|_| gone())?;
            hashed.await.map_err(|_| gone())?
        };
        match stream.length == expected {
            true => Ok(stream),
            false => Err(StoreError::Corrupt("an uploaded block was damaged in memory".into())),
        }
    }
}

/// Hashes until nobody can send any more.
fn run(queue: &Mutex<FairQueue<Job>>, waiting: &Receiver<()>, gathering: &Mutex<()>) {
    let next = |()| queue.lock().pop().map(|(job, _)| job);
    let mut jobs: Vec<Job> = Vec::with_capacity(LANES);
    loop {
        if jobs.is_empty() {
            // Idle threads would otherwise take one block each.
            let _turn = gathering.lock();
            let Some(job) = waiting.iter().find_map(next) else { return };
            let (wanted, mut deadline) = (job.stream.uploads().min(LANES), Instant::now() + job.stream.slack);
            jobs.push(job);
            while jobs.len() < wanted
                && let Some(job) = waiting.recv_deadline(deadline).ok().and_then(next)
            {
                deadline = deadline.min(Instant::now() + job.stream.slack);
                jobs.push(job);
            }
        }
        jobs.extend(waiting.try_iter().take(LANES - jobs.len()).filter_map(next));
        for job in jobs.extract_if(.., |job| !job.refill()) {
            // Nobody waits if the upload was given up.
            let _ = job.done.send(job.stream);
        }
        let Some(shortest) = jobs.iter().map(|job| job.data.len()).min() else { continue };
        let pieces: Vec<Bytes> = jobs.iter_mut().map(|job| job.data.split_to(shortest.min(STRIDE))).collect();
        let states = jobs.iter_mut().map(|job| &mut job.stream.state);
        let mut streams: Vec<(&mut State, &[u8])> =
            states.zip(pieces.iter().map(|piece| &piece[..])).collect();
        lanes::advance(&mut streams);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn streams_side_by_side_have_the_digests_of_their_bytes() {
        let hashers = Hashers::start();
        let lengths = [0, 1, 55, 56, 63, 64, 65, 300_000, 1_000_001, 64, 130, 2_000_000];
        let digest = async |length: usize| {
            let bytes: Vec<u8> = (0..length).map(|at| (at * 7 + length) as u8).collect();
            let cut = length / 2 / 64 * 64;
            let mut stream = Md5Stream::new();
            for piece in [&bytes[..cut], &bytes[cut..]] {
                stream = hashers
                    .update(Flow::default(), stream, Bytes::copy_from_slice(piece))
                    .await
                    .expect("hashed");
            }
            assert_eq!(stream.finalize(), md5_simd::digest(&bytes), "{length} bytes");
        };
        futures_util::future::join_all(lengths.map(digest)).await;
    }

    #[tokio::test]
    async fn a_block_waits_only_for_uploads_in_progress() {
        let hashers = Hashers::start();
        let block = Bytes::from(vec![7; 2 * AT_ONCE]);
        let hash =
            |stream, slack| hashers.update(Flow::default(), Md5Stream { slack, ..stream }, block.clone());
        let forever = Duration::from_secs(3600);

        let first = hash(Md5Stream::new(), forever).await.unwrap();
        let first = hash(first, forever).await.unwrap();
        let second = hash(Md5Stream::new(), Duration::ZERO).await.unwrap();
        let (first, second) = tokio::try_join!(hash(first, forever), hash(second, forever)).unwrap();
        assert_eq!(first.finalize(), md5_simd::digest(&block.repeat(3)));
        assert_eq!(second.finalize(), md5_simd::digest(&block.repeat(2)));
    }

    #[test]
    fn a_short_block_passes_the_queued_blocks_of_another_bucket() {
        let queue = Arc::new(Mutex::new(FairQueue::<Job>::default()));
        let (queued, waiting) = unbounded();
        let hashers = Hashers { queue: Arc::downgrade(&queue), queued, company: Arc::default() };
        let (started, order) = unbounded();
        for (bucket, length) in
            [("flood", 2 * AT_ONCE); 2 * LANES].into_iter().chain([("quiet", AT_ONCE + 1)])
        {
            let started = started.clone();
            let pieces = std::iter::once_with(move || {
                started.send(bucket).unwrap();
                Bytes::from(vec![0u8; length])
            });
            let flow = Flow::of_bucket("a", bucket, ());
            assert!(
                hashers.update_from(flow, Md5Stream::new(), length as u64, pieces).now_or_never().is_none()
            );
        }

        drop(hashers);
        run(&queue, &waiting, &Mutex::new(()));
        assert_eq!(order.len(), 2 * LANES + 1);
        assert_eq!(order.try_recv(), Ok("quiet"));
    }
}

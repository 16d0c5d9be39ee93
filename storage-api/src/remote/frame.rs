//! What travels: a message, and bytes that follow it.
//!
//! | bytes | what |
//! | --- | --- |
//! | 1 | protocol version |
//! | 4 | length of the message, big-endian |
//! | … | the message in postcard: [`super::Request`], perhaps with a [`Suffix`], or [`super::Response`] |
//! | … | the payload, to the end: an object's or a block's bytes |
//!
//! The payload is not part of the message so that it is never copied into it or out of it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http_body::{Body, SizeHint};
use http_body_util::BodyExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Request, Suffix, Versions, wire};
use crate::fair::{Flow, cpu};
use crate::pool::POOL;
use crate::{BLOCK_SIZE, Buffer, Buffers};

const HEAD: usize = 5;
/// Bytes of a message before a block at most: a key, a name and a digest.
const MESSAGE: usize = 64 << 10;
/// Bytes of a usual message, which grows only beyond.
const USUAL: usize = 512;

/// Why bytes are not a frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Shorter than it says.
    #[error("the message is truncated")]
    Short,
    /// Longer than may be.
    #[error("the message is longer than {0} bytes")]
    Long(usize),
    /// There are as many blocks on their way as may be.
    #[error("too many concurrent block transfers")]
    Overloaded,
    /// Of another version.
    #[error(
        "the message uses node protocol version {theirs}, but this node supports {ours}: upgrade {}",
        if *.theirs < .ours.oldest { "the sender" } else { "the receiver" }
    )]
    Version {
        /// The sender's.
        theirs: u8,
        /// Those that are read here.
        ours: Versions,
    },
    /// Of this version, but it means nothing.
    #[error("malformed message: {0}")]
    Unreadable(String),
}

/// A message on its way out.
#[derive(Debug)]
pub struct Frame {
    /// Room for the head of a packet, and then what the frame begins with.
    pub(super) head: Vec<u8>,
    pub(super) payload: Vec<Bytes>,
}

impl Frame {
    /// A message and the bytes that follow it, in a version.
    pub fn new(message: &impl Serialize, payload: Vec<Bytes>, version: u8) -> Result<Frame, FrameError> {
        let mut head = Vec::with_capacity(USUAL);
        head.resize(wire::HEAD + HEAD, 0);
        postcard::to_extend(message, &mut head)
            .map_err(|error| FrameError::Unreadable(format!("{error:?}")))?;
        let len = head.len() - wire::HEAD - HEAD;
        let len = u32::try_from(len).map_err(|_| FrameError::Long(u32::MAX as usize))?;
        head[wire::HEAD] = version;
        head[wire::HEAD + 1..wire::HEAD + HEAD].copy_from_slice(&len.to_be_bytes());
        Ok(Frame { head, payload })
    }

    pub(super) fn len(&self) -> usize {
        self.head.len() + self.payload.iter().map(Bytes::len).sum::<usize>()
    }

    /// The same in the version of the connection that takes it. All versions so far write it alike.
    pub(super) fn in_version(mut self, version: u8) -> Frame {
        self.head[wire::HEAD] = version;
        self
    }
}

/// A message that came.
#[derive(Debug)]
pub struct Received {
    version: u8,
    message: Bytes,
    /// What followed the message, in the pieces in which it came.
    pub payload: Vec<Bytes>,
}

impl Received {
    /// Finds the message in the pieces in which a frame came.
    pub fn split(pieces: Vec<Bytes>) -> Result<Received, FrameError> {
        let mut pieces: VecDeque<Bytes> = pieces.into_iter().filter(|piece| !piece.is_empty()).collect();
        let head = take(&mut pieces, HEAD)?;
        let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
        let message = take(&mut pieces, len as usize)?;
        Ok(Received { version: head[0], message, payload: pieces.into() })
    }

    /// The version of the message.
    pub fn version(&self) -> u8 {
        self.version
    }

    /// Reads the message, if it is of one of these versions.
    pub fn read<M: DeserializeOwned>(&self, ours: Versions) -> Result<M, FrameError> {
        self.take(ours).map(|(message, _)| message)
    }

    /// Reads a request and its suffix. An unknown suffix is ignored, as an older node would.
    pub fn read_request(&self, ours: Versions) -> Result<(Request, Option<Suffix>), FrameError> {
        self.take(ours).map(|(request, rest)| (request, postcard::from_bytes(rest).ok()))
    }

    fn take<M: DeserializeOwned>(&self, ours: Versions) -> Result<(M, &[u8]), FrameError> {
        if !ours.contain(self.version) {
            return Err(FrameError::Version { theirs: self.version, ours });
        }
        postcard::take_from_bytes(&self.message).map_err(|error| FrameError::Unreadable(format!("{error:?}")))
    }

    /// The flow of a request. A malformed one is refused later, when the server reads it.
    fn flow(&self) -> Flow {
        postcard::from_bytes::<Request>(&self.message).map(|request| request.call.flow()).unwrap_or_default()
    }

    /// The payload in one piece: copied only if it came in several.
    pub fn joined(payload: Vec<Bytes>) -> Bytes {
        match <[Bytes; 1]>::try_from(payload) {
            Ok([only]) => only,
            Err(pieces) => {
                let mut all = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
                pieces.iter().for_each(|piece| all.extend_from_slice(piece));
                all.freeze()
            }
        }
    }
}

fn take(pieces: &mut VecDeque<Bytes>, len: usize) -> Result<Bytes, FrameError> {
    let there: usize = pieces.iter().map(Bytes::len).sum();
    if there < len {
        return Err(FrameError::Short);
    }
    let mut gathered = BytesMut::new();
    while gathered.len() < len {
        let mut first = pieces.pop_front().ok_or(FrameError::Short)?;
        let part = first.split_to(first.len().min(len - gathered.len()));
        if !first.is_empty() {
            pieces.push_front(first);
        }
        if part.len() == len {
            return Ok(part);
        }
        gathered.extend_from_slice(&part);
    }
    Ok(gathered.freeze())
}

/// Gathers a body of at most `limit` bytes, in the pieces in which it comes.
pub async fn collect<B>(mut body: B, limit: usize) -> Result<Received, FrameError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let (mut pieces, mut len) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| FrameError::Unreadable(error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };
        len += data.len();
        if len > limit {
            return Err(FrameError::Long(limit));
        }
        pieces.push(data);
    }
    Received::split(pieces)
}

/// Like [`collect`], but in one piece if the length is known. Each frame is copied while it is in the CPU cache,
/// and its memory is free for the next read.
pub(super) async fn collect_joined<B>(mut body: B, limit: usize) -> Result<Received, FrameError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let Some(announced) = body.size_hint().exact() else { return collect(body, limit).await };
    if announced > limit as u64 {
        return Err(FrameError::Long(limit));
    }

    let mut joined = POOL.take(announced as usize);
    let mut filled = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| FrameError::Unreadable(error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };
        let end = filled + data.len();
        joined.get_mut(filled..end).ok_or(FrameError::Long(announced as usize))?.copy_from_slice(&data);
        filled = end;
    }
    // The rest of the buffer holds the data of an earlier read.
    if filled < joined.len() {
        return Err(FrameError::Short);
    }
    Received::split(vec![joined.freeze()])
}

/// Gathers a message and a block that follows it, in memory from which a device takes it without another copy.
pub async fn collect_block<B>(mut body: B, buffers: &Buffers) -> Result<Received, FrameError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut pieces = Vec::new();
    let mut block: Option<(Received, Option<Buffer>)> = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| FrameError::Unreadable(error.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };
        let Some((received, buffer)) = &mut block else {
            pieces.push(data);
            match Received::split(pieces.clone()) {
                Ok(mut received) => {
                    cpu::charge_to(received.flow());
                    let mut buffer = None;
                    for piece in std::mem::take(&mut received.payload) {
                        gather(&mut buffer, buffers, &received, &piece).await?;
                    }
                    block = Some((received, buffer));
                }
                Err(FrameError::Short) if pieces.iter().map(Bytes::len).sum::<usize>() <= MESSAGE => {}
                Err(FrameError::Short) => return Err(FrameError::Long(MESSAGE)),
                Err(error) => return Err(error),
            }
            continue;
        };
        gather(buffer, buffers, received, &data).await?;
    }
    let (mut received, buffer) = block.ok_or(FrameError::Short)?;
    received.payload.extend(buffer.map(Buffer::freeze));
    Ok(received)
}

async fn gather(
    buffer: &mut Option<Buffer>,
    buffers: &Buffers,
    received: &Received,
    bytes: &[u8],
) -> Result<(), FrameError> {
    let buffer = match buffer {
        Some(buffer) => buffer,
        None => {
            let flow = if buffers.is_exhausted() { received.flow() } else { Flow::default() };
            buffer.insert(buffers.take_for(flow).await.map_err(|_| FrameError::Overloaded)?)
        }
    };
    if buffer.push(bytes).is_empty() { Ok(()) } else { Err(FrameError::Long(BLOCK_SIZE)) }
}

/// A [`Frame`] as the body of a request or response.
#[derive(Debug, Default)]
pub struct Chunks {
    pieces: VecDeque<Bytes>,
    left: u64,
}

impl Chunks {
    /// Puts it into another version, as [`Frame::in_version`].
    pub(super) fn set_version(&mut self, version: u8) {
        if let Some(first) = self.pieces.front_mut().filter(|first| first.first() != Some(&version)) {
            let mut head = BytesMut::from(&first[..]);
            head[0] = version;
            *first = head.freeze();
        }
    }
}

impl From<Frame> for Chunks {
    fn from(frame: Frame) -> Chunks {
        let mut pieces = VecDeque::with_capacity(frame.payload.len() + 1);
        pieces.push_back(Bytes::from(frame.head).slice(wire::HEAD..));
        pieces.extend(frame.payload);
        Chunks { left: pieces.iter().map(|piece| piece.len() as u64).sum(), pieces }
    }
}

impl Body for Chunks {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
        let piece = self.pieces.pop_front();
        self.left -= piece.as_ref().map_or(0, |piece| piece.len() as u64);
        Poll::Ready(piece.map(|piece| Ok(http_body::Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote::{Call, Head, Response};
    use crate::{BlockKey, BlockWrite, DataId, KeyHash, ObjectPath, PolicyIndex, Timestamp};
    use futures_util::FutureExt;
    use proptest::prelude::*;

    fn wire(frame: Frame) -> Vec<u8> {
        let mut all = frame.head[wire::HEAD..].to_vec();
        frame.payload.iter().for_each(|piece| all.extend_from_slice(piece));
        all
    }

    #[test]
    fn the_first_bytes_are_the_version_and_the_length() {
        let frame = Frame::new(&("ab", 7u8), vec![Bytes::from_static(b"xyz")], 5).expect("a frame");
        let frame = frame.in_version(6);
        assert_eq!(wire(frame), [6, 0, 0, 0, 4, 2, b'a', b'b', 7, b'x', b'y', b'z']);
        let frame = Frame::new(&("ab", 7u8), vec![], 5).expect("a frame");
        let mut chunks = Chunks::from(frame);
        chunks.set_version(6);
        assert_eq!(chunks.pieces[0][..], [6, 0, 0, 0, 4, 2, b'a', b'b', 7]);
    }

    #[test]
    fn another_version_says_who_is_to_be_upgraded() {
        let ours = Versions { oldest: 3, newest: 4 };
        for (theirs, who) in [(2, "the sender"), (5, "the receiver")] {
            let received = Received::split(vec![Bytes::from(vec![theirs, 0, 0, 0, 0])]).expect("a frame");
            let error = received.read::<Request>(ours).expect_err("refused");
            assert!(error.to_string().ends_with(&format!("upgrade {who}")), "{error}");
        }
    }

    async fn came(frame: Frame, cut: usize) -> Result<Received, FrameError> {
        let pieces: Vec<_> = wire(frame).chunks(cut).map(Bytes::copy_from_slice).collect();
        let frames = pieces.into_iter().map(|piece| Ok::<_, Infallible>(http_body::Frame::data(piece)));
        let body = http_body_util::StreamBody::new(futures_util::stream::iter(frames));
        collect_block(body, &Buffers::default()).await
    }

    #[tokio::test]
    async fn a_block_comes_in_one_piece_that_begins_at_a_page_and_is_no_longer_than_a_block() {
        let frame = |payload: &[u8]| {
            Frame::new(&"text", vec![Bytes::copy_from_slice(payload)], Versions::CURRENT.newest)
                .expect("a frame")
        };
        let block: Vec<u8> = (0..BLOCK_SIZE).map(|at| (at % 251) as u8).collect();
        for (payload, cut) in [(&block[..], 100_000), (&block[..], 1 << 23), (b"few", 1)] {
            let received = came(frame(payload), cut).await.expect("a block");
            assert_eq!(received.read::<String>(Versions::CURRENT), Ok("text".into()));
            let [only] = &received.payload[..] else { panic!("several pieces") };
            assert!(only == payload && only.as_ptr().addr().is_multiple_of(4096));
        }
        assert!(came(frame(b""), 3).await.expect("no block").payload.is_empty());
        let long = came(frame(&[block, vec![0]].concat()), 100_000).await;
        assert_eq!(long.expect_err("too long"), FrameError::Long(BLOCK_SIZE));
        let message = || Frame::new(&"x".repeat(2 * MESSAGE), Vec::new(), 1).expect("a frame");
        assert_eq!(came(message(), MESSAGE - 1).await.expect_err("too long"), FrameError::Long(MESSAGE));
        let cut = wire(message())[..100].to_vec();
        let body = http_body_util::Full::new(Bytes::from(cut));
        assert_eq!(collect_block(body, &Buffers::default()).await.expect_err("cut"), FrameError::Short);
    }

    fn block_of(bucket: &str) -> Chunks {
        let place = KeyHash([0; 16]).place();
        let block = BlockWrite {
            key: BlockKey { policy: PolicyIndex(0), place, data: DataId([1; 16]), index: 0 },
            owner: ObjectPath::new("a", bucket, "o"),
            digest: [0; 32],
            data: Vec::new(),
        };
        let request = Request {
            head: Head { cluster: "c".into(), epoch: 1, clock: Timestamp::ZERO },
            patience: 1000,
            device: "d1".into(),
            row_device: None,
            call: Call::WriteBlock(Box::new(block)),
        };
        Frame::new(&request, vec![Bytes::from_static(b"data")], Versions::CURRENT.newest).unwrap().into()
    }

    #[tokio::test(start_paused = true)]
    async fn buckets_take_turns_for_the_buffers() {
        let buffers = Buffers::default();
        let mut held = Vec::new();
        while !buffers.is_exhausted() {
            held.push(buffers.take_small().await.unwrap());
        }

        let receive = |bucket| Box::pin(collect_block(block_of(bucket), &buffers));
        let mut flood = ["flood"; 20].map(receive);
        assert!(flood.iter_mut().all(|block| block.now_or_never().is_none()));
        let mut quiet = receive("quiet");
        assert!(quiet.as_mut().now_or_never().is_none());

        held.truncate(held.len() - 2);
        assert_eq!(Received::joined(quiet.await.unwrap().payload), "data");
    }

    #[tokio::test]
    async fn a_response_is_joined_up_to_its_limit() {
        let body = || {
            let payload = vec![Bytes::from_static(b"abc"), Bytes::from_static(b"def")];
            Chunks::from(Frame::new(&7u8, payload, Versions::CURRENT.newest).expect("a frame"))
        };
        let received = collect_joined(body(), 12).await.expect("a response");
        assert_eq!(received.read::<u8>(Versions::CURRENT), Ok(7));
        assert_eq!(received.payload, [Bytes::from_static(b"abcdef")]);
        assert_eq!(collect_joined(body(), 11).await.expect_err("too long"), FrameError::Long(11));
    }

    #[tokio::test]
    async fn a_response_of_another_length_than_announced_is_refused() {
        let body = |left: fn(u64) -> u64| {
            let payload = vec![Bytes::from(vec![7; 1 << 20])];
            let chunks = Chunks::from(Frame::new(&7u8, payload, Versions::CURRENT.newest).expect("a frame"));
            Announced(left(chunks.left), chunks)
        };
        assert!(collect_joined(body(|len| len), BLOCK_SIZE).await.is_ok());

        let short = collect_joined(body(|len| len + 1), BLOCK_SIZE).await;
        assert_eq!(short.expect_err("truncated"), FrameError::Short);
        let long = collect_joined(body(|len| len - 1), BLOCK_SIZE).await;
        assert!(matches!(long, Err(FrameError::Long(_))));
    }

    struct Announced(u64, Chunks);

    impl Body for Announced {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
            Pin::new(&mut self.1).poll_frame(context)
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(self.0)
        }
    }

    proptest! {
        #[test]
        fn a_frame_is_read_as_it_was_written_however_it_is_cut(
            text in ".{0,40}",
            payload in proptest::collection::vec(any::<u8>(), 0..300),
            cut in 1usize..64,
        ) {
            let frame = Frame::new(&text, payload.chunks(50).map(Bytes::copy_from_slice).collect(), Versions::CURRENT.newest);
            let pieces = wire(frame.expect("a frame")).chunks(cut).map(Bytes::copy_from_slice).collect();
            let received = Received::split(pieces).expect("a frame");
            prop_assert_eq!(received.read::<String>(Versions::CURRENT), Ok(text));
            prop_assert_eq!(&Received::joined(received.payload)[..], &payload[..]);
        }

        #[test]
        fn garbage_is_an_error_and_no_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            if let Some(first) = bytes.first_mut() {
                *first = Versions::CURRENT.newest;
            }
            if bytes.len() > 5 {
                let len = (bytes.len() - 5) as u32;
                bytes[1..5].copy_from_slice(&len.to_be_bytes());
            }
            if let Ok(received) = Received::split(vec![bytes.into()]) {
                let _ = (received.read::<Request>(Versions::CURRENT), received.read::<Response>(Versions::CURRENT));
            }
        }
    }
}

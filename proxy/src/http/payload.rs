//! The bytes of an answer: whole, one range, or several as `multipart/byteranges`.
//!
//! The first of them are read before the answer begins: what cannot be read at all is an error with a status, and not
//! 200 with a body that is cut. Nothing is lost by that: headers and first bytes go out together, and what is in memory
//! already (small objects) goes out as before.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::response::Builder;
use http::{Response, StatusCode};
use rand::Rng;

use super::{Payload, Ranges, ResponseBody, empty, full, streamed};
use crate::store::{ByteStream, StoreError};

/// Why an answer with bytes cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    /// Its first bytes cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// One of its headers cannot be one.
    #[error(transparent)]
    Http(#[from] http::Error),
}

/// Completes an answer that has its other headers: status, lengths, ranges and body. With `head`, the
/// body stays away.
pub async fn payload(
    builder: Builder,
    content_type: &str,
    source: &dyn Payload,
    ranges: Ranges,
    head: bool,
) -> Result<Response<ResponseBody>, PayloadError> {
    let length = source.length();
    let part = async |builder: Builder, range: Range<u64>| {
        let size = range.end - range.start;
        let body = match (head, size) {
            (true, _) | (_, 0) => empty(),
            _ => match source.in_memory(range.clone()) {
                Some(bytes) => full(bytes),
                None => streamed(begun(source.stream(range)).await?),
            },
        };
        Ok(builder.header(CONTENT_LENGTH, size).header(CONTENT_TYPE, content_type).body(body)?)
    };
    match ranges {
        Ranges::Whole => part(builder.status(StatusCode::OK), 0..length).await,
        Ranges::Unsatisfiable => Ok(builder
            .status(StatusCode::RANGE_NOT_SATISFIABLE)
            .header("content-range", format!("bytes */{length}"))
            .header("content-length", 0)
            .body(empty())?),
        Ranges::Parts(parts) => match <[Range<u64>; 1]>::try_from(parts) {
            Ok([range]) => {
                let content_range = format!("bytes {}-{}/{length}", range.start, range.end - 1);
                part(
                    builder.status(StatusCode::PARTIAL_CONTENT).header("content-range", content_range),
                    range,
                )
                .await
            }
            Err(parts) => several(builder, content_type, source, parts, head).await,
        },
    }
}

/// A stream whose first bytes have been read.
async fn begun(mut stream: ByteStream) -> Result<ByteStream, StoreError> {
    let first = stream.next().await.transpose()?;
    Ok(stream::iter(first.map(Ok)).chain(stream).boxed())
}

async fn several(
    builder: Builder,
    content_type: &str,
    source: &dyn Payload,
    parts: Vec<Range<u64>>,
    head: bool,
) -> Result<Response<ResponseBody>, PayloadError> {
    let boundary = format!("{:016x}{:016x}", rand::rng().next_u64(), rand::rng().next_u64());
    let length = source.length();
    let mut total = 0;
    let mut pieces: Vec<ByteStream> = Vec::new();
    let text =
        |text: String| -> ByteStream { stream::iter([Ok::<_, StoreError>(Bytes::from(text))]).boxed() };
    for range in parts {
        let begin = format!(
            "--{boundary}\r\nContent-Type: {content_type}\r\nContent-Range: bytes {}-{}/{length}\r\n\r\n",
            range.start,
            range.end - 1
        );
        total += begin.len() as u64 + (range.end - range.start) + 2;
        // The text of the first part is all that comes before its bytes.
        let first = pieces.is_empty();
        pieces.push(text(begin));
        if !head {
            let bytes = source.stream(range);
            pieces.push(if first { begun(bytes).await? } else { bytes });
        }
        pieces.push(text("\r\n".into()));
    }
    let end = format!("--{boundary}--");
    total += end.len() as u64;
    pieces.push(text(end));
    let body = if head { empty() } else { streamed(stream::iter(pieces).flatten()) };
    Ok(builder
        .status(StatusCode::PARTIAL_CONTENT)
        .header("content-length", total)
        .header("content-type", format!("multipart/byteranges;boundary={boundary}"))
        .body(body)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten bytes in two pieces; that with the byte `bad` cannot be read.
    struct Bytes10 {
        bad: u64,
    }

    impl Payload for Bytes10 {
        fn length(&self) -> u64 {
            10
        }

        fn in_memory(&self, _: Range<u64>) -> Option<Bytes> {
            None
        }

        fn stream(&self, range: Range<u64>) -> ByteStream {
            let bad = self.bad;
            let pieces = [0..5u64, 5..10].into_iter().filter_map(move |piece| {
                let (start, end) = (piece.start.max(range.start), piece.end.min(range.end));
                let readable = if piece.contains(&bad) {
                    Err(StoreError::Corrupt("it is damaged".into()))
                } else {
                    Ok(Bytes::from(vec![b'x'; end.saturating_sub(start) as usize]))
                };
                (start < end).then_some(readable)
            });
            stream::iter(pieces.collect::<Vec<_>>()).boxed()
        }
    }

    async fn answered(bad: u64, ranges: Ranges, head: bool) -> Result<StatusCode, StoreError> {
        let source = Bytes10 { bad };
        match payload(Response::builder(), "text/plain", &source, ranges, head).await {
            Ok(response) => {
                let status = response.status();
                let body = http_body_util::BodyExt::collect(response.into_body()).await;
                // What comes later cannot change the status any more.
                assert_eq!(body.is_ok(), bad > 9 || head);
                Ok(status)
            }
            Err(PayloadError::Store(error)) => Err(error),
            Err(PayloadError::Http(error)) => panic!("{error}"),
        }
    }

    #[tokio::test]
    async fn what_cannot_be_read_from_the_first_byte_on_is_an_error_and_no_answer() {
        let one = |range: Range<u64>| Ranges::Parts(vec![range]);
        let damaged = Err(StoreError::Corrupt("it is damaged".into()));
        assert_eq!(answered(0, Ranges::Whole, false).await, damaged);
        assert_eq!(answered(0, one(1..7), false).await, damaged);
        assert_eq!(answered(0, Ranges::Parts(vec![2..3, 8..9]), false).await, damaged);
        assert_eq!(answered(0, Ranges::Whole, true).await, Ok(StatusCode::OK));
        assert_eq!(answered(5, Ranges::Whole, false).await, Ok(StatusCode::OK));
        assert_eq!(
            answered(5, Ranges::Parts(vec![2..3, 8..9]), false).await,
            Ok(StatusCode::PARTIAL_CONTENT)
        );
        assert_eq!(answered(10, Ranges::Whole, false).await, Ok(StatusCode::OK));
        assert_eq!(answered(10, one(1..7), false).await, Ok(StatusCode::PARTIAL_CONTENT));
    }
}

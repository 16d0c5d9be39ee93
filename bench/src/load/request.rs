//! An HTTP request, and the S3 checksum encodings of its body.

use std::fmt::Write as _;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use super::content::Payload;

/// boto3's chunk size in `aws-chunked` bodies.
const AWS_CHUNK: u64 = 1 << 20;

/// A request header. The name is in lower case.
#[derive(Clone, Debug)]
pub struct Header {
    pub name: &'static str,
    pub value: String,
}

/// A request that is ready to be signed and sent.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: &'static str,
    /// Path and query, percent-encoded. Query parameters are sorted, as SigV4 requires.
    pub target: String,
    /// All headers but `Content-Length` and `Transfer-Encoding`.
    pub headers: Vec<Header>,
    /// The bytes that follow the head on the wire.
    pub body: Vec<Bytes>,
    /// Whether `body` is `aws-chunked` within HTTP's chunked transfer coding.
    pub chunked: bool,
}

impl Request {
    /// A request without a body.
    pub fn new(method: &'static str, target: String, host: &str) -> Request {
        let mut request =
            Request { method, target, headers: Vec::with_capacity(8), body: Vec::new(), chunked: false };
        request.add_header("host", host);
        request
    }

    /// Appends a header.
    pub fn add_header(&mut self, name: &'static str, value: impl Into<String>) {
        self.headers.push(Header { name, value: value.into() });
    }

    /// Sets the body, with its CRC32 in a header. boto3 does this over HTTP.
    pub fn set_body_with_crc32(&mut self, mut payload: Payload) {
        self.body = payload.take(u64::MAX);
        let mut crc = crc32fast::Hasher::new();
        self.body.iter().for_each(|slice| crc.update(slice));
        self.add_header("x-amz-sdk-checksum-algorithm", "CRC32");
        self.add_header("x-amz-checksum-crc32", encode_crc32(crc));
    }

    /// Sets an `aws-chunked` body, with its CRC32 in a trailer. boto3 does this over HTTPS.
    pub fn set_body_with_crc32_trailer(&mut self, mut payload: Payload) {
        self.add_header("content-encoding", "aws-chunked");
        self.add_header("x-amz-decoded-content-length", payload.remaining().to_string());
        self.add_header("x-amz-sdk-checksum-algorithm", "CRC32");
        self.add_header("x-amz-trailer", "x-amz-checksum-crc32");
        self.chunked = true;
        let mut crc = crc32fast::Hasher::new();
        // Each aws-chunked chunk is one HTTP chunk.
        while payload.remaining() > 0 {
            let length = payload.remaining().min(AWS_CHUNK);
            let size_line = format!("{length:x}\r\n");
            self.body.push(format!("{:x}\r\n{size_line}", size_line.len() as u64 + length + 2).into());
            for slice in payload.take(length) {
                crc.update(&slice);
                self.body.push(slice);
            }
            self.body.push(Bytes::from_static(b"\r\n\r\n"));
        }
        let trailer = format!("0\r\nx-amz-checksum-crc32:{}\r\n\r\n", encode_crc32(crc));
        self.body.push(format!("{:x}\r\n{trailer}\r\n0\r\n\r\n", trailer.len()).into());
    }

    /// Replaces `head` with the request line and the headers.
    pub fn write_head(&self, head: &mut String) {
        head.clear();
        head.extend([self.method, " ", &self.target, " HTTP/1.1\r\n"]);
        for header in &self.headers {
            head.extend([header.name, ": ", &header.value, "\r\n"]);
        }
        if self.chunked {
            head.push_str("transfer-encoding: chunked\r\n");
        } else if matches!(self.method, "PUT" | "POST") {
            // Infallible for strings.
            let _ = write!(head, "content-length: {}\r\n", self.body.iter().map(Bytes::len).sum::<usize>());
        }
        head.push_str("\r\n");
    }
}

fn encode_crc32(crc: crc32fast::Hasher) -> String {
    BASE64_STANDARD.encode(crc.finalize().to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::content::{Content, Object};
    use crate::units::Sizes;

    #[test]
    fn a_trailer_follows_the_last_chunk() {
        // An object begins with its number, so this one holds "abc".
        let payload = Content::new(1, Sizes::one(3)).payload(Object { number: 0x63_6261, generation: 0 });
        let mut request = Request::new("PUT", "/bucket/key".into(), "host");
        request.set_body_with_crc32_trailer(payload);
        let want = "8\r\n3\r\nabc\r\n\r\n24\r\n0\r\nx-amz-checksum-crc32:NSRBwg==\r\n\r\n\r\n0\r\n\r\n";
        assert_eq!(request.body.concat(), want.as_bytes());
    }
}

//! One persistent HTTP/1.1 connection.
//!
//! The client usually shares its cores with the server. This implementation reads into one reused buffer and
//! needs no task or channel per connection, which a general HTTP client would.

use std::io::{self, IoSlice};

use super::request::Request;
use super::transport::{Address, READ_SIZE, Stream, Transport};

const MAX_HEADERS: usize = 64;
/// `read_text` discards the rest of a longer body.
const MAX_TEXT: usize = 64 << 10;

/// How the end of a response body is marked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Framing {
    Length(u64),
    Chunked,
    UntilClose,
}

/// The status and headers of a response.
#[derive(Debug)]
pub struct Response {
    /// HTTP status code.
    pub status: u16,
    /// The `Content-Length` header.
    pub content_length: Option<u64>,
    head: Vec<u8>,
    framing: Framing,
    keep_alive: bool,
}

impl Response {
    /// Returns `None` if `data` does not hold the whole head yet.
    fn parse(data: &[u8], method: &str) -> io::Result<Option<Response>> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut parsed = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(length) = parsed.parse(data).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let status = parsed.code.unwrap_or_default();
        let find = |name: &str| {
            let header = parsed.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
            std::str::from_utf8(header.value).ok()
        };
        let has = |name, value: &str| find(name).is_some_and(|found| found.eq_ignore_ascii_case(value));
        let content_length = find("content-length").map(str::parse).transpose().map_err(io::Error::other)?;
        let framing = if method == "HEAD" || matches!(status, 100..200 | 204 | 304) {
            Framing::Length(0)
        } else if has("transfer-encoding", "chunked") {
            Framing::Chunked
        } else {
            content_length.map_or(Framing::UntilClose, Framing::Length)
        };
        let keep_alive =
            parsed.version == Some(1) && framing != Framing::UntilClose && !has("connection", "close");
        Ok(Some(Response { status, content_length, head: data[..length].to_vec(), framing, keep_alive }))
    }

    /// Whether the status is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let lines = self.head.split(|&byte| byte == b'\n').filter_map(|line| std::str::from_utf8(line).ok());
        let mut fields = lines.filter_map(|line| line.split_once(':'));
        fields.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}

/// An open connection.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    quickack: bool,
    head: String,
    /// `buffer[start..end]` has been received and not yet consumed.
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    /// Whether the last read of this response emptied the socket, so that the next one may have to wait.
    drained: bool,
    reusable: bool,
}

impl Connection {
    /// Connects.
    pub async fn open(address: &Address, transport: &Transport) -> anyhow::Result<Connection> {
        Ok(Connection {
            stream: Stream::open(address, transport).await?,
            quickack: transport.quickack,
            head: String::new(),
            buffer: vec![0; READ_SIZE].into(),
            start: 0,
            end: 0,
            drained: false,
            reusable: true,
        })
    }

    /// Sends a request and waits for the head of its response. The caller then reads the body.
    pub async fn send(&mut self, request: &Request) -> io::Result<Response> {
        self.reusable = false;
        self.drained = false;
        request.write_head(&mut self.head);
        let mut slices = vec![IoSlice::new(self.head.as_bytes())];
        slices.extend(request.body.iter().map(|slice| IoSlice::new(slice)));
        let written = self.stream.write_all(&mut slices).await;
        let response = self.read_head(request.method).await;
        match (written, response) {
            (Ok(()), response) => response,
            // A server may reject an upload and close the connection without reading the body.
            (Err(_), Ok(response)) if !response.is_success() => {
                Ok(Response { keep_alive: false, ..response })
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Passes the body to `sink` in pieces.
    pub async fn read_body(&mut self, response: &Response, mut sink: impl FnMut(&[u8])) -> io::Result<()> {
        match response.framing {
            Framing::Length(length) => self.read_exactly(length, &mut sink).await?,
            Framing::Chunked => self.read_chunks(&mut sink).await?,
            Framing::UntilClose => match self.read_exactly(u64::MAX, &mut sink).await {
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                _ => {}
            },
        }
        self.reusable = response.keep_alive && self.start == self.end;
        Ok(())
    }

    /// Reads a short body as text.
    pub async fn read_text(&mut self, response: &Response) -> io::Result<String> {
        let mut text = Vec::new();
        let keep = |data: &[u8]| text.extend_from_slice(&data[..data.len().min(MAX_TEXT - text.len())]);
        self.read_body(response, keep).await?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// The beginning of the body on one line, for an error message.
    pub async fn read_summary(&mut self, response: &Response) -> String {
        summary(&self.read_text(response).await.unwrap_or_default())
    }

    /// Whether another request can be sent.
    pub fn is_open(&self) -> bool {
        self.reusable
    }

    async fn read_head(&mut self, method: &str) -> io::Result<Response> {
        loop {
            if self.start < self.end
                && let Some(response) = Response::parse(self.pending(), method)?
            {
                self.start += response.head.len();
                if response.status >= 200 {
                    return Ok(response);
                }
            } else {
                self.fill().await?;
            }
        }
    }

    async fn read_exactly(&mut self, mut left: u64, sink: &mut impl FnMut(&[u8])) -> io::Result<()> {
        while left > 0 {
            if self.start == self.end {
                self.fill().await?;
            }
            let length = left.min(self.pending().len() as u64) as usize;
            sink(&self.pending()[..length]);
            self.start += length;
            left -= length as u64;
        }
        Ok(())
    }

    async fn read_chunks(&mut self, sink: &mut impl FnMut(&[u8])) -> io::Result<()> {
        loop {
            let Ok(httparse::Status::Complete((_, size))) =
                httparse::parse_chunk_size(self.read_line().await?)
            else {
                return Err(io::Error::other("invalid chunk size in the response"));
            };
            self.read_exactly(size, sink).await?;
            // Skips the line end after the data, and any trailers after the last chunk.
            while self.read_line().await? != b"\r\n" {}
            if size == 0 {
                return Ok(());
            }
        }
    }

    async fn read_line(&mut self) -> io::Result<&[u8]> {
        loop {
            if let Some(last) = self.pending().iter().position(|&byte| byte == b'\n') {
                let line = self.start..self.start + last + 1;
                self.start = line.end;
                return Ok(&self.buffer[line]);
            }
            self.fill().await?;
        }
    }

    fn pending(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Appends at least one byte to the pending data.
    async fn fill(&mut self) -> io::Result<()> {
        self.buffer.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
        if self.end == self.buffer.len() {
            return Err(io::Error::other("a response header is too long"));
        }
        if self.quickack && self.drained {
            self.stream.quickack()?;
        }
        let length = self.stream.read(&mut self.buffer[self.end..]).await?;
        if length == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection"));
        }
        self.end += length;
        self.drained = self.end < self.buffer.len();
        Ok(())
    }
}

/// The first 300 characters of a text, on one line.
pub fn summary(text: &str) -> String {
    let mut short: String = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = short.char_indices().nth(300) {
        short.truncate(end);
        short.push('…');
    }
    short
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[derive(Debug)]
    struct Received {
        body: String,
        reusable: bool,
    }

    /// Makes a request to a server that sends `response` byte by byte and then closes the connection.
    async fn receive(response: &'static str) -> io::Result<Received> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, _) = Address::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
            for byte in response.bytes() {
                let _ = socket.write_u8(byte).await;
                tokio::task::yield_now().await;
            }
        });
        let mut connection = Connection::open(&address, &Transport::default()).await.unwrap();
        let response = connection.send(&Request::new("GET", "/".into(), address.host())).await?;
        Ok(Received { body: connection.read_text(&response).await?, reusable: connection.is_open() })
    }

    #[tokio::test]
    async fn bodies_are_read_in_every_framing() {
        for (response, reusable) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", true),
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", true),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\nA: b\r\n\r\n",
                true,
            ),
            ("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 3\r\n\r\nabc", false),
            ("HTTP/1.1 200 OK\r\n\r\nabc", false),
        ] {
            let received = receive(response).await.unwrap();
            assert_eq!((received.body.as_str(), received.reusable), ("abc", reusable), "{response}");
        }
    }

    #[tokio::test]
    async fn truncated_and_malformed_responses_are_errors() {
        for response in [
            "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nabc",
            "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
            "SSH-2.0\r\n",
        ] {
            assert!(receive(response).await.is_err(), "{response}");
        }
    }
}

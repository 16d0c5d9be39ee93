//! Messages in a tunnel: a big-endian 32-bit length, then that many bytes.

use std::io::{self, ErrorKind};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The longest message, in bytes.
pub const MAX_FRAME: usize = 1 << 20;

fn check_length(length: usize, limit: usize) -> io::Result<()> {
    match length <= limit {
        true => Ok(()),
        false => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("a message of {length} bytes exceeds {limit}"),
        )),
    }
}

pub async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    check_length(bytes.len(), MAX_FRAME)?;
    stream.write_u32(bytes.len() as u32).await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Fails if the stream ends before the message does, or if the message has more than `limit` bytes.
pub async fn read(stream: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    check_length(length, limit)?;
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

pub async fn write_json(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &(impl Serialize + Sync),
) -> io::Result<()> {
    write(stream, &serde_json::to_vec(value)?).await
}

pub async fn read_json<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    Ok(serde_json::from_slice(&read(stream, kodiak_tunnel::BUFFER).await?)?)
}

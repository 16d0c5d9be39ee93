//! Makes each change durable before it is acknowledged, by setting the FUA flag. Every writable export honours it.

use std::convert::Infallible;
use std::io;

use bytes::Buf;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use super::wire::{self, Peer, flush_if_idle, forward, read_array};
use crate::Duplex;

/// Starts a request with a 64-bit length. QEMU negotiates these since 8.2.
const EXTENDED_MAGIC: u32 = 0x21e4_1c71;
/// In an extended request, the length is that of a payload.
const PAYLOAD_LENGTH: u16 = 1 << 5;

/// Relays an NBD connection until either side closes. The two sides may negotiate what they like.
pub async fn write_through(client: impl Duplex, export: impl Duplex) {
    let (mut client, mut export) = (Peer::new(client), Peer::new(export));
    let error = tokio::select! {
        Err(error) = forward_requests(&mut client.reader, &mut export.writer) => error,
        result = forward(&mut export.reader, &mut client.writer, u64::MAX) => match result {
            Ok(()) => return,
            Err(error) => error,
        },
    };
    tracing::debug!(%error, "a volume's connection ended");
}

async fn forward_requests(
    client: &mut BufReader<impl AsyncRead + Unpin>,
    export: &mut (impl AsyncWrite + Unpin),
) -> io::Result<Infallible> {
    // The client's handshake flags.
    forward(client, export, 4).await?;
    loop {
        flush_if_idle(client, export).await?;
        let mut header = [0; 32];
        let start = read_array::<8>(client).await?;
        header[..8].copy_from_slice(&start);
        let mut fields = &start[..];
        let (magic, flags, command) = (fields.get_u32(), fields.get_u16(), fields.get_u16());
        // Each header ends with its length field.
        let (size, length_size, has_payload) = match magic {
            wire::REQUEST_MAGIC => (28, 4, command == wire::WRITE),
            EXTENDED_MAGIC => (32, 8, command == wire::WRITE || flags & PAYLOAD_LENGTH != 0),
            _ if start == *wire::OPTION_MAGIC => (16, 4, true),
            _ => return Err(wire::invalid("request")),
        };
        client.read_exact(&mut header[8..size]).await?;
        if start != *wire::OPTION_MAGIC && wire::is_change(command) {
            header[4..6].copy_from_slice(&(flags | wire::FUA).to_be_bytes());
        }
        export.write_all(&header[..size]).await?;
        if has_payload {
            let length = (&header[size - length_size..]).get_uint(length_size);
            forward(client, export, length).await?;
        }
    }
}

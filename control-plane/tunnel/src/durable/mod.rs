//! Keeps a guest's acknowledged writes when the node that exports its volume loses power.
//!
//! QEMU reconnects by itself and never repeats a write that was acknowledged. So either the host records such writes until
//! they are flushed and replays them (`relay`), or none is acknowledged before it is durable (`write_through`).

mod journal;
mod relay;
#[cfg(test)]
mod tests;
mod wire;
mod write_through;

use futures_util::future::BoxFuture;
use tokio::net::UnixStream;

use crate::ByteStream;
pub use journal::Journal;
use relay::relay;
pub(crate) use write_through::write_through;

/// Relays a guest's connection until either side closes. Without a journal, each write is flushed.
#[inline(never)]
pub fn serve(client: UnixStream, export: ByteStream, journal: Option<Journal>) -> BoxFuture<'static, ()> {
    let pid = client.peer_cred().ok().and_then(|peer| peer.pid()).map(i32::cast_unsigned);
    match journal {
        Some(journal) => Box::pin(relay(client, pid, export, journal)),
        None => Box::pin(write_through(client, export)),
    }
}

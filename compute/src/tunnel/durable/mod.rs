//! Keeps a guest's acknowledged writes when the node that exports its volume loses power.
//!
//! QEMU reconnects by itself and never repeats a write that was acknowledged. So either the host records such writes until
//! they are flushed and replays them ([`relay`]), or none is acknowledged before it is durable ([`write_through`]).

mod journal;
mod relay;
#[cfg(test)]
mod tests;
mod wire;
mod write_through;

pub use journal::Journal;
pub use relay::relay;
pub use write_through::write_through;

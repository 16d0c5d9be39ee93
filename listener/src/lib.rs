//! The accept loop of every client listener.
//!
//! A [`Listener`] bounds connections, terminates [`Tls`] and passes each [`Connection`] to a handler that speaks
//! HTTP. For each request, the connection's [`Peer`] identifies the [`Client`], which may be behind one of the
//! [`TrustedProxies`]. The [`access`] module writes the access log, and [`audit`] collects audit entries.
//! [`PinnedTls`] gives Kodiak's own commands an encrypted connection on every port.

mod accept;
pub mod access;
pub mod audit;
mod crypto;
mod forwarded;
mod pem;
mod pinned;
mod stream;
mod tls;
mod trust;

pub use accept::{Connection, Limits, Listener, Transport, WhenFull};
pub use crypto::crypto_provider;
pub use forwarded::{Client, ForwardingError, HeaderFamily, InvalidNetwork, Peer, TrustedProxies};
pub use pem::{TlsError, read_certificates, read_pem};
pub use pinned::{PINNED_PROTOCOL, PinnedTls};
pub use stream::Stream;
pub use tls::{Tls, TlsFiles};
pub use trust::Trust;

//! The browser behind a request from the dashboard. Policies judge it, and not the dashboard's connection.

use std::net::SocketAddr;
use std::time::UNIX_EPOCH;

use http::{HeaderMap, HeaderName};
use kodiak_listener::audit::browser;
use kodiak_listener::{Client, ForwardingError};

use crate::http::header;

/// Counts only next to a signed address, which a dashboard never reveals to its users.
static SCHEME: HeaderName = HeaderName::from_static("x-kodiak-browser-scheme");
/// Seconds for which [`browser::verify`] accepts a signature.
const LIFETIME: u64 = 300;

/// The browser if a node of this cluster vouches for it, and otherwise `sender`, such as another cluster's dashboard.
pub(super) fn behind(sender: Client, headers: &HeaderMap) -> Result<Client, ForwardingError> {
    let Some(scheme) = headers.get(&SCHEME) else { return Ok(sender) };
    if let Some(address) = browser::verify(headers) {
        return Ok(Client { address: SocketAddr::new(address, 0), secure: scheme == "https" });
    }
    // A wrong clock or a delayed request must not give the browser the dashboard's address.
    let now = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    match header(headers, "x-kodiak-browser").and_then(|claim| claim.split(' ').nth(1)?.parse().ok()) {
        Some(signed_at) if now.abs_diff(signed_at) < LIFETIME => Ok(sender),
        _ => Err(ForwardingError::Invalid(
            "time. Synchronize the clocks of the dashboard and the object store",
        )),
    }
}

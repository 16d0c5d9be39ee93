//! The ID and the address of the client's request that a task works for.

use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;

tokio::task_local! {
    static REQUEST: Option<Arc<str>>;
    static CLIENT: Option<IpAddr>;
}

/// Where the request came from that the caller answers, if it came over a network.
pub fn client() -> Option<IpAddr> {
    CLIENT.try_with(Clone::clone).unwrap_or_default()
}

/// Answers a request that came from there.
pub fn coming_from<F: Future>(client: Option<IpAddr>, work: F) -> impl Future<Output = F::Output> {
    CLIENT.scope(client, work)
}

/// The id of the request that the caller works for, if it is for one.
pub fn id() -> Option<Arc<str>> {
    REQUEST.try_with(Clone::clone).unwrap_or_default()
}

/// Does something for the request with this id.
pub fn on_behalf<F: Future>(id: Option<Arc<str>>, work: F) -> impl Future<Output = F::Output> {
    REQUEST.scope(id, work)
}

//! The client's request that something is done for: its id is in the logs of all that comes of it.
//!
//! [`crate::frame`] gives a request its id, or keeps the one that it came with. It goes along with changes that are made in
//! a group, with jobs of the [`crate::queue`], to agents, and with what is asked of other services. What a handler gives to
//! `tokio::spawn` is no longer its request's.

use http::HeaderName;
pub(crate) use kodiak_sql::request::coming_from;
pub use kodiak_sql::request::{client, id, on_behalf};

/// Of requests and answers: who has one passes it on, so that one id is in the logs of all services.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-openstack-request-id");

/// A question to another service of ours, which gets the id of the request that it is for.
pub fn passed_on(question: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
    match id() {
        Some(id) => question.header(REQUEST_ID, &*id),
        None => question,
    }
}

//! The framework under the control plane's services. It has no routes, tables or rules of any one service.
//!
//! In the order in which a request meets its modules:
//!
//! - [`serve`] accepts and limits connections. [`frame`] gives each [`request`] its ID, its timeout and its line in the access
//!   log, and renders errors in the service's own format.
//! - [`routes`] is the table of a service: method, path, rule and handler. [`microversion`] negotiates the version of an API.
//! - [`context`] identifies the caller by a token that a [`context::Verifier`] has checked. That is identity in this process,
//!   or an external [`keystone`]. [`delegation`] has trusts and application credentials, and [`policy`] authorizes.
//! - [`body`], [`page`], [`call`] and [`fields`] parse the request. [`unsupported`] refuses documented input that a service
//!   does not implement.
//! - [`once`] implements idempotency keys, and [`quota`] counts resources before they are created.
//! - [`queue`] runs work that outlasts a request. A job is written with the rows that it concerns, and is finished or rolled
//!   back after any crash.
//! - [`peer`] calls other services with a [`client`]. [`heartbeat`] runs periodic work, and a [`schedule`] says when the
//!   backups of volumes and servers are due.
//! - [`audit`] describes logins and changes for the audit trail, and [`log`] controls the log of the process.
//! - [`openapi`] and [`version`] are the discovery documents.
//!
//! It re-exports [`db`], [`error`], [`clock`], [`vault`] and [`brake`] from `kodiak-sql`, and the block store from
//! `kodiak-blocks`: [`chunks`], [`nbd`], [`objects`] and [`elsewhere`].

pub mod audit;
pub mod body;
pub mod call;
pub mod client;
pub mod context;
pub mod delegation;
pub mod fields;
pub mod frame;
pub mod heartbeat;
pub mod keystone;
pub mod log;
pub mod microversion;
pub mod once;
pub mod openapi;
pub mod openid;
pub mod page;
pub mod peer;
pub mod policy;
pub mod queue;
pub mod quota;
pub mod request;
pub mod routes;
pub mod schedule;
pub mod serve;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod unsupported;
pub mod version;

pub use context::Context;
pub use error::{Error, Result};
pub use kodiak_blocks::{chunks, elsewhere, nbd, objects};
pub use kodiak_sql::{brake, clock, db, error, ids, record, values, vault, words};
pub use routes::Routes;

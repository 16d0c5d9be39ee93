//! What every control-plane service is made of.
//!
//! Knows no service: it has no word for users, servers or volumes. In the order in which a request meets it:
//!
//! - [`serve`] accepts and bounds connections; [`frame`] gives each request its id, its time limit and its line in the
//!   access log, and renders errors once, in the service's own shape. The id goes with all that comes of the [`request`].
//! - [`routes`] is the table of a service: method, path, rule, handler. [`context`] says who asks, by a token that a
//!   [`context::Verifier`] has checked, which is identity in this process or a [`keystone`] elsewhere; [`delegation`] by whose leave, [`policy`] whether they may.
//! - [`body`] and [`page`] read what was sent: JSON with precise complaints, filters, sort keys, limit and marker.
//!   [`unsupported`] refuses documented input that a service does not implement.
//! - [`call`] and [`fields`] parse what the project-based APIs have in common. [`peer`] calls other services, and
//!   [`heartbeat`] runs periodic work. A [`schedule`] says when backups are due.
//! - [`db`] is SQLite or PostgreSQL behind queries that are written once.
//! - [`audit`] describes logins and changes for the audit trail.
//! - [`log`] is what the process logs, and changes while it runs.
//! - [`vault`] seals what nobody may read in the database.
//! - [`once`] gives a request that comes again its first answer; [`quota`] counts before something is made.
//! - [`queue`] has done what takes longer than a request: jobs that are written with the rows they are about, and that are
//!   finished or undone whatever dies.
//! - [`objects`] is what a service needs of the object store, [`elsewhere`] are others that can take its place, and [`chunks`] the large bytes that it keeps there; [`nbd`] lets
//!   others read and write them as block devices.
//! - [`brake`] delays and checks the deletion of data that has no owner.
//! - [`openapi`] says to programs what is served, and [`version`] are the discovery documents; [`microversion`] is what a client asks for of
//!   an API that changes in small steps.

pub mod audit;
pub mod body;
pub mod brake;
pub mod call;
pub mod chunks;
pub mod client;
pub mod clock;
pub mod context;
pub mod db;
pub mod delegation;
pub mod elsewhere;
pub mod error;
pub mod fields;
pub mod frame;
pub mod heartbeat;
pub mod keystone;
pub mod log;
pub mod microversion;
pub mod nbd;
pub mod objects;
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
pub mod vault;
pub mod version;

pub use context::Context;
pub use error::{Error, Result};
pub use routes::Routes;

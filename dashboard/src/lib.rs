//! The web dashboard, a client of the public APIs.
//!
//! It has no database and no credentials of its own: every call carries the token of the user who is logged in.
//! Without a Keystone, users log in with an S3 key, which signs every call (`session::key`).
//! A request passes through these modules:
//!
//! - `server` routes it, refuses cross-origin writes and adds the security headers.
//! - `context` finds the `session` and checks the CSRF token.
//! - `pages` has one file for each resource. Most are a `resource::Kind`: a table of API paths, columns and actions.
//! - `api` calls the services.
//! - `ui` has the components that every page is built from, and `i18n` translates their text.
//! - `manual` renders the manual's Markdown.

mod api;
mod assets;
mod commands;
mod context;
mod error;
mod i18n;
mod key_logins;
mod manual;
mod names;
mod navigation;
mod node;
mod pages;
mod resource;
mod s3;
mod server;
mod session;
mod settings;
pub mod status;
mod ui;

pub use key_logins::{KeyBackend, KeyHolder, KeyLogins};
pub use manual::install_manual;
pub use node::Node;
pub use pages::audit::audit_sentence;
pub use server::{Upstream, https_router, node_router, router};
pub use session::{SsoProvider, SsoSettings};
pub use settings::Settings;

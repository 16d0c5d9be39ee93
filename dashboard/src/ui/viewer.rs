//! The session of the request that this task serves, for components that have no `Context`.

use std::sync::{Arc, OnceLock};

use crate::session::Session;

/// Resources that belong to the user, whatever their role.
const PERSONAL: [&str; 4] = ["account", "credentials", "keypairs", "s3-keys"];
const ADMINISTRATIVE: [&str; 7] =
    ["flavors", "groups", "hypervisors", "operations", "projects", "roles", "users"];

tokio::task_local! {
    pub static VIEWER: OnceLock<Arc<Session>>;
}

pub fn set(session: &Arc<Session>) {
    tracing::Span::current().record("user", &session.user.name);
    let _ = VIEWER.try_with(|viewer| viewer.set(session.clone()));
}

fn get() -> Option<Arc<Session>> {
    VIEWER.try_with(|viewer| viewer.get().cloned()).ok().flatten()
}

pub(super) fn is_admin() -> bool {
    get().is_some_and(|session| session.is_admin)
}

/// Adds the project to a path on the dashboard.
pub fn scoped(href: &str) -> String {
    match get() {
        Some(session) if href.starts_with('/') && href != "/login" => {
            format!("/p/{}{href}", session.project.id)
        }
        _ => href.to_owned(),
    }
}

/// Whether the user's role allows the form at `/forms/KIND/ACTION`.
pub(super) fn may_open(url: &str) -> bool {
    let kind = url.split('/').nth(2).unwrap_or_default();
    get().is_none_or(|session| match ADMINISTRATIVE.contains(&kind) {
        true => session.is_admin,
        false => session.may_write || PERSONAL.contains(&kind),
    })
}

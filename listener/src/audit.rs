//! Collects the audit entry of the current request.
//!
//! Every listener runs its requests in [`record`]. A request gets an entry if it calls [`describe`]. The functions
//! that fill the entry do nothing outside a request. Never pass them a secret, or unverified text that may be one.

pub mod browser;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use http::HeaderMap;
use serde::{Deserialize, Serialize};

/// The action of every kind of login.
pub const LOGIN: &str = "Login";
/// The detail of an entry whose caller has named a user, but has not proved to be that user.
pub const UNVERIFIED: &str = "unverified";
/// The detail of an entry whose caller was a cloud administrator.
pub const AS_ADMIN: &str = "as_admin";
/// The detail with the ID of the resource's user, if that is not the caller.
pub const OWNER_USER: &str = "owner_user";
/// The detail of an administrator's entry whose resource belongs to no project, such as a user or a flavor.
pub const NO_PROJECT: &str = "no_project";
/// How the keys of the details begin that name each further account whose resources a request has changed.
pub const OTHER_OWNER: &str = "other_owner.";
/// The status of a request whose client left before the response. It may have taken effect.
pub const CLIENT_CLOSED: u16 = 499;

static SINK: OnceLock<Arc<dyn Sink>> = OnceLock::new();

tokio::task_local! {
    static DRAFT: RefCell<Option<Box<Entry>>>;
}

/// One login or change, as it is stored and exported. Unknown values are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Entry {
    /// Unique, and ordered by time.
    pub id: String,
    /// When the request ended, in RFC 3339.
    pub time: String,
    /// Such as `s3` or `compute`.
    pub service: String,
    /// The operation or policy rule.
    pub action: String,
    /// A name, path or ARN.
    pub resource: String,
    /// The caller's ID or ARN. For a failed login, the existing user that it named.
    pub user: String,
    /// The readable name, if `user` is an ID.
    pub user_name: String,
    /// The caller's storage account.
    pub account: String,
    /// The name of the caller's project.
    pub project: String,
    /// The resource's storage account, if it is not the caller's.
    pub owner: String,
    /// The client's IP address.
    pub address: String,
    /// `success`, `denied`, `failure` or `unknown`.
    pub result: String,
    /// The HTTP status.
    pub status: u16,
    /// The ID in the response and in the node's log.
    pub request_id: String,
    /// The node that served the request.
    pub node: String,
    /// Further facts, which depend on the action.
    pub details: BTreeMap<String, String>,
}

/// Work that a [`Sink`] has started.
pub type Pending = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Stores entries.
pub trait Sink: Send + Sync {
    /// Adds the ID, time, result and node, and queues the entry. Await the result before acknowledging the change.
    fn submit(&self, entry: Entry) -> Pending;

    /// Tries to make the entries of this process visible to searches.
    fn flush(self: Arc<Self>) -> Pending;
}

/// Turns recording on for this process. Only the first call counts.
pub fn install(sink: Arc<dyn Sink>) {
    let _ = SINK.set(sink);
}

/// `None` while the audit trail is off.
pub fn sink() -> Option<Arc<dyn Sink>> {
    SINK.get().cloned()
}

/// Where a request came from.
#[derive(Clone, Copy)]
pub struct Origin<'a> {
    request_id: &'a str,
    client: Option<IpAddr>,
    browser: Option<IpAddr>,
}

impl<'a> Origin<'a> {
    /// The browser's address replaces `client` if a dashboard has signed it.
    #[inline]
    pub fn new(request_id: &'a str, client: Option<IpAddr>, headers: &HeaderMap) -> Origin<'a> {
        Origin { request_id, client, browser: browser::verify(headers) }
    }
}

/// Submits the entry on drop too, so a client cannot hide a change by disconnecting.
struct Recording<'a>(Origin<'a>);

impl Recording<'_> {
    fn finish(&self, status: u16) -> Option<Pending> {
        let mut entry = DRAFT.try_with(RefCell::take).ok()?.filter(|entry| !entry.action.is_empty())?;
        let Origin { request_id, client, browser } = self.0;
        entry.status = status;
        entry.request_id = request_id.to_owned();
        entry.address = browser.or(client).map(|address| address.to_string()).unwrap_or_default();
        entry.details.extend(browser.map(|_| ("via".into(), "dashboard".into())));
        Some(SINK.get()?.submit(*entry))
    }
}

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        drop(self.finish(CLIENT_CLOSED));
    }
}

/// Runs a request, and returns once its entry is saved. It allocates nothing for a request without an entry.
pub fn record<T>(
    origin: Origin<'_>,
    handler: impl Future<Output = T> + Unpin,
    status: fn(&T) -> u16,
) -> impl Future<Output = T> {
    DRAFT.scope(RefCell::new(None), async move {
        let recording = Recording(origin);
        let response = handler.await;
        if let Some(saved) = recording.finish(status(&response)) {
            saved.await;
        }
        response
    })
}

fn edit(change: impl FnOnce(&mut Entry)) {
    if SINK.get().is_some() {
        let _ = DRAFT.try_with(|draft| change(draft.borrow_mut().get_or_insert_default()));
    }
}

/// Changes the request's entry, if it has one already. `change` must not call this module.
pub fn amend(change: impl FnOnce(&mut Entry)) {
    let _ = DRAFT.try_with(|draft| draft.borrow_mut().as_deref_mut().map(change));
}

/// Gives the request an entry. A later call replaces these values.
pub fn describe(service: &'static str, action: &str, resource: &str) {
    edit(|entry| {
        (entry.service, entry.action, entry.resource) = (service.into(), action.into(), resource.into())
    });
}

/// Names the caller. The owners of the storage account, such as `AUTH_test`, see the entry.
pub fn set_actor(account: &str, user: &str) {
    edit(|entry| (entry.account, entry.user) = (account.into(), user.into()));
}

/// Names the storage account of the resource. Its owners see the entry too.
pub fn set_owner(account: &str) {
    edit(|entry| entry.owner = account.into());
}

/// Adds a fact to the entry.
pub fn detail(name: &'static str, value: &str) {
    edit(|entry| drop(entry.details.insert(name.into(), value.into())));
}

//! The facts of one request, in buffers that the next request reuses.

use std::fmt::{Display, Write};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kodiak_listener::audit::CLIENT_CLOSED;

use super::Start;
use super::calls::Calls;
use crate::policy::Action;
use crate::store::StoreError;

/// Longer texts are cut. Every valid name fits.
const MAX_TEXT: usize = 1024;
const RESPONSE_ABORTED: &str = "ResponseAborted";

/// A request is in exactly one phase at a time, so the phases add up to its duration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    #[default]
    Auth,
    RateLimit,
    Receive,
    Store,
    Send,
}

/// A string of bounded length.
#[derive(Clone, Default)]
pub struct Text(String);

impl Text {
    pub fn set(&mut self, text: &str) {
        self.0.clear();
        let _ = self.write_str(text);
    }

    pub fn format(&mut self, value: impl Display) {
        self.0.clear();
        let _ = write!(self, "{value}");
    }
}

impl Write for Text {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        let mut end = text.len().min(MAX_TEXT - self.0.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        self.0.push_str(&text[..end]);
        Ok(())
    }
}

impl std::ops::Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// What the fronts say of a request. Never put a secret here, or an unverified credential.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Names {
    /// The HTTP method, until the operation is known.
    pub operation: Text,
    pub user: Text,
    pub limited_key: Text,
    /// The key that the request names, whether or not its signature is right. An unknown one is shortened.
    pub access_key: Text,
    /// The bucket's account.
    pub account: Text,
    pub bucket: Text,
    pub key: Text,
}

#[derive(Clone, Default)]
pub struct Draft {
    pub(crate) id: Text,
    pub(crate) api: &'static str,
    pub(crate) address: Option<IpAddr>,
    pub(crate) names: Names,
    pub(crate) status: u16,
    pub(crate) error: &'static str,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// Whether the bucket exists, and the caller was allowed something in it.
    pub(crate) is_authorized: bool,
    pub(crate) calls: Vec<Calls>,
    /// Calls to devices that `calls` had no room for.
    pub(crate) other_calls: u32,
    pub(crate) took: Duration,
    /// Microseconds since 1970. The sink sets it if it keeps the draft.
    pub(crate) ended: u64,
    pub(super) expected: u64,
    pub(super) is_hidden: bool,
    pub(super) message: Text,
    /// The last refusal, and its action if it has one.
    pub(super) rule: Text,
    pub(super) refused: Option<Action>,
    /// The phase whenever the request is not `waiting`.
    working: Phase,
    waiting: Option<Phase>,
    since: Option<Instant>,
    spent: [Duration; 5],
}

impl Draft {
    pub(in crate::observe) fn reset(&mut self, start: Start<'_>) {
        let Draft { id, names, message, rule, calls, .. } = std::mem::take(self);
        *self = Draft { id, names, message, rule, calls, ..Draft::default() };

        let Names { operation, user, limited_key, access_key, account, bucket, key } = &mut self.names;
        for text in [user, limited_key, access_key, account, bucket, key, &mut self.message, &mut self.rule] {
            text.0.clear();
        }
        self.calls.clear();

        operation.set(start.method);
        self.id.set(start.id);
        self.api = start.api;
        self.address = Some(start.address);
        self.status = CLIENT_CLOSED;
        self.since = Some(start.at);
    }

    fn end_phase(&mut self, now: Instant) {
        if let Some(since) = self.since.replace(now) {
            let elapsed = now - since;
            self.spent[self.waiting.unwrap_or(self.working) as usize] += elapsed;
            self.took += elapsed;
        }
    }

    pub(super) fn admit(&mut self) {
        self.end_phase(Instant::now());
        self.working = Phase::Store;
    }

    pub(super) fn wait(&mut self, phase: Option<Phase>) {
        if self.waiting != phase {
            self.end_phase(Instant::now());
            self.waiting = phase;
        }
    }

    pub(super) fn stop_sending(&mut self) {
        if self.waiting == Some(Phase::Send) {
            self.wait(None);
        }
    }

    /// The response's body has failed after its status was sent.
    pub(super) fn abort(&mut self, error: &StoreError) {
        self.error = RESPONSE_ABORTED;
        self.message.format(error);
    }

    pub(in crate::observe) fn finish(&mut self, now: Instant) {
        self.end_phase(now);
        self.calls.iter_mut().for_each(|calls| calls.end_interval(now));
        if self.error.is_empty() && (self.status == CLIENT_CLOSED || self.sent < self.expected) {
            self.error = "ClientClosed";
        }
    }

    pub(in crate::observe) fn spent(&self, phase: Phase) -> Duration {
        self.spent[phase as usize]
    }

    /// The duration without the waits for the client.
    pub(in crate::observe) fn own_time(&self) -> Duration {
        self.took - self.spent(Phase::Receive) - self.spent(Phase::Send)
    }

    pub(in crate::observe) fn is_denied(&self) -> bool {
        matches!(self.status, 401 | 403)
    }

    pub(in crate::observe) fn is_server_error(&self) -> bool {
        self.status >= 500 || self.error == RESPONSE_ABORTED
    }

    /// Why the request failed. Handlers also test permissions that they can do without, so a refusal has decided only if
    /// the error gives no other cause.
    pub(in crate::observe) fn reason(&self) -> &str {
        let names_action = self.refused.is_some_and(|action| self.message.contains(action.name()));
        if self.is_denied() && (self.message.is_empty() || names_action) { &self.rule } else { &self.message }
    }
}

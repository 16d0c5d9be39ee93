//! Fixed limits on the requests and bytes of an account or an access key, counted for each node.
//!
//! While there are limits, [`RateLimits::enforce`] gives each request a `ticket` and wraps its bodies. The front end
//! names the account once it has verified the caller. The ticket then waits for its turn at each `limit`, and from then
//! on paces each `body`. A request whose account is never named, such as a health check, is not limited.

mod body;
mod limit;
#[cfg(test)]
mod tests;
mod ticket;

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use parking_lot::RwLock;

use crate::http::{Front, RequestBody, RequestContext, ResponseBody};
use crate::observe::Observer;
pub(crate) use body::Throttled;
use limit::Limit;
pub(crate) use ticket::{SlowDown, admit, charge, is_active, note_access_key};
use ticket::{TICKET, Ticket};

/// The callers that share a limit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Subject {
    /// All users and keys of a storage account, such as `AUTH_test`.
    Account(String),
    /// A long-term access key and its sessions.
    AccessKey(String),
}

/// One configured limit.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rule {
    /// The label in the metrics.
    pub name: String,
    /// `None` is unlimited.
    pub requests_per_second: Option<NonZeroU64>,
    /// Request and response bodies together. `None` is unlimited.
    pub bytes_per_second: Option<NonZeroU64>,
}

impl Rule {
    /// A rule that limits nothing yet.
    pub fn named(name: &str) -> Rule {
        Rule { name: name.to_owned(), requests_per_second: None, bytes_per_second: None }
    }
}

/// The limits of one node, which its front ends share.
#[derive(Default)]
pub struct RateLimits {
    /// Whether `limits` has entries. Requests read nothing else while it has none.
    is_active: AtomicBool,
    limits: RwLock<HashMap<Subject, Arc<Limit>>>,
}

impl RateLimits {
    /// Replaces all rules. Running transfers follow a changed or removed rule, but not a new one.
    pub fn replace(&self, rules: HashMap<Subject, Rule>) {
        let mut limits = self.limits.write();
        let mut previous = std::mem::take(&mut *limits);
        for (subject, rule) in rules {
            let limit = previous.remove(&subject).unwrap_or_default();
            limit.configure(rule);
            limits.insert(subject, limit);
        }
        for removed in previous.values() {
            removed.configure(Rule::named(""));
        }
        self.is_active.store(!limits.is_empty(), Ordering::Relaxed);
    }

    /// Returns `front` with these limits applied to its requests.
    pub fn enforce(self: &Arc<Self>, front: Arc<dyn Front>) -> Arc<dyn Front> {
        Arc::new(LimitedFront { front, limits: self.clone() })
    }

    fn find(&self, subject: &Subject) -> Option<Arc<Limit>> {
        self.limits.read().get(subject).cloned()
    }
}

#[derive(Clone)]
struct Delay(Duration);

/// How long rate limits have held back the request of this response.
pub(crate) fn delay_of<B>(response: &Response<B>) -> Duration {
    response.extensions().get::<Delay>().map_or(Duration::ZERO, |Delay(delay)| *delay)
}

struct LimitedFront {
    front: Arc<dyn Front>,
    limits: Arc<RateLimits>,
}

impl Front for LimitedFront {
    fn name(&self) -> &'static str {
        self.front.name()
    }

    fn claims(&self, host: &str) -> bool {
        self.front.claims(host)
    }

    fn is_stopping(&self) -> bool {
        self.front.is_stopping()
    }

    fn observer(&self) -> Option<Arc<Observer>> {
        self.front.observer()
    }

    // `async_trait` would allocate a second future even when there are no limits.
    fn handle<'front, 'future>(
        &'front self,
        request: Request<RequestBody>,
        context: RequestContext,
    ) -> BoxFuture<'future, Response<ResponseBody>>
    where
        'front: 'future,
        Self: 'future,
    {
        if !self.limits.is_active.load(Ordering::Relaxed) {
            return self.front.handle(request, context);
        }

        let ticket = Ticket::new(self.limits.clone());
        let request = request.map(|body| RequestBody::throttled(Throttled::new(body, ticket.clone())));
        let api = self.front.name();
        let handler = self.front.handle(request, context);
        Box::pin(async move {
            let mut response = TICKET.scope(ticket.clone(), handler).await;
            // Alerts subtract this from the server's errors. IAM and STS refuse with 400, which is not among those.
            if ticket.is_refused() && response.status() == StatusCode::SERVICE_UNAVAILABLE {
                metrics::counter!("kodiak_requests_throttled_total", "api" => api).increment(1);
            }
            if ticket.limits().is_empty() {
                return response;
            }
            let delay = *ticket.delay.lock();
            if !delay.is_zero() {
                response.extensions_mut().insert(Delay(delay));
            }
            response.map(|body| Throttled::new(body, ticket).boxed_unsync())
        })
    }
}

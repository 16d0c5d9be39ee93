//! Who asks, what they act on, and whether they may.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use axum::extract::FromRequestParts;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, Method};
use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;
use crate::delegation::Delegation;
use crate::error::{Error, Result};
use crate::policy::{Policy, Target, Verdict};

/// The header with the asker's token.
pub const AUTH_TOKEN: &str = "x-auth-token";
/// A longer one is no token of any kind that OpenStack knows.
const MAX_TOKEN: usize = 8192;

/// An id and the name that people know it by.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Named {
    /// The id.
    pub id: String,
    /// The name.
    pub name: String,
}

/// A user or a project: names are unique within a domain.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Owned {
    /// The id.
    pub id: String,
    /// The name.
    pub name: String,
    /// The domain it belongs to.
    pub domain: Named,
}

/// What a token is good for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Only for getting another token.
    Unscoped,
    /// A project.
    Project {
        /// Which one.
        project: Owned,
        /// Whether administrators of this project administrate the cloud.
        is_admin_project: bool,
    },
    /// A domain.
    Domain(Named),
    /// The cloud itself.
    System,
}

/// Somebody, what they act on, and their roles there, implied ones included.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Asker {
    /// The user.
    pub user: Owned,
    /// What the token is good for.
    pub scope: Scope,
    /// Roles there.
    pub roles: Vec<Named>,
    /// When the user's password ends.
    pub password_expires_at: Option<Timestamp>,
    /// By whose leave they act, if they have not logged in as themselves.
    pub delegation: Option<Delegation>,
}

/// What a valid token says.
#[derive(Clone, Debug)]
pub struct Token {
    /// Whose it is.
    pub asker: Arc<Asker>,
    /// How they proved it: `password`, `token`, …
    pub methods: Vec<String>,
    /// Since when it is good.
    pub issued_at: Timestamp,
    /// Until when.
    pub expires_at: Timestamp,
    /// Its own id for the records, and that of the first token it was got with.
    pub audit_ids: Vec<String>,
}

/// An access key of EC2's and S3's APIs, and who signs with it.
#[derive(Clone, Debug)]
pub struct AccessKey {
    /// What signs.
    pub secret: Secret,
    /// Whose it is, in the project that it is good for.
    pub asker: Arc<Asker>,
}

/// Knows who somebody is: identity does it in process, all others ask identity.
#[async_trait]
pub trait Verifier: Send + Sync + 'static {
    /// What the token says, or [`Error::Unauthenticated`].
    async fn verify(&self, token: &str) -> Result<Token>;

    /// The access key of this name, or [`Error::Unauthenticated`].
    async fn access_key(&self, access: &str) -> Result<AccessKey>;

    /// False if the project with this ID does not exist, or if it or its domain is disabled. The result is not cached.
    async fn is_project_enabled(&self, _id: &str) -> Result<bool> {
        Ok(true)
    }

    /// The name of the project with this ID, for the audit trail. `None` if it is not known.
    async fn project_name(&self, _id: &str) -> Result<Option<String>> {
        Ok(None)
    }

    /// Every project, enabled or not. Their domains have only an ID. `None` if they cannot be listed.
    async fn all_projects(&self) -> Result<Option<Vec<Scope>>> {
        Ok(None)
    }

    /// The user with this ID, and the default domain's user with this name. Their domains have only an ID. `None` if
    /// such a user could exist without being found.
    async fn users_called(&self, _id_or_name: &str) -> Result<Option<Vec<Owned>>> {
        Ok(None)
    }
}

/// What stands before every route that names a rule.
#[derive(Clone)]
pub struct Gate {
    /// The service's type in the catalog, which access rules name.
    pub service: &'static str,
    /// Checks tokens.
    pub verifier: Arc<dyn Verifier>,
    /// Checks rights.
    pub policy: Arc<Policy>,
}

impl Gate {
    /// Lets in whoever may pass the rule, whatever it will be about. Whoever may for some targets only is let in, and
    /// [`Context::permit`] has to decide.
    pub async fn admit(
        &self,
        rule: &'static str,
        (method, path): (&Method, &str),
        headers: &HeaderMap,
    ) -> Result<Context> {
        let token = token(headers).filter(|token| token.len() <= MAX_TOKEN).ok_or(Error::Unauthenticated)?;
        let token = self.verifier.verify(token).await?;
        crate::audit::set_sender(&token.asker);
        let token = crate::peer::assume(token, headers)?;
        crate::audit::set_caller(&token.asker);
        let leave = token.asker.delegation.as_ref();
        if leave.is_some_and(|leave| !leave.permits(self.service, method.as_str(), path)) {
            return Err(Error::Unauthenticated);
        }
        let verdict = self.policy.judge(rule, &token.asker, None);
        if verdict == Verdict::No {
            return Err(Error::Forbidden(rule.into()));
        }
        let decided = Arc::new(AtomicBool::new(verdict == Verdict::Yes));
        Ok(Context { token, rule, policy: self.policy.clone(), decided })
    }
}

/// The token that a request comes with.
pub fn token(headers: &HeaderMap) -> Option<&str> {
    headers.get(AUTH_TOKEN).and_then(|token| token.to_str().ok()).or_else(|| bearer(headers))
}

/// The token as OAuth 2.0 has it (RFC 6750).
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Who asks. A handler that takes it runs only if the route's rule lets them in.
#[derive(Clone)]
pub struct Context {
    /// What the token says.
    pub token: Token,
    rule: &'static str,
    policy: Arc<Policy>,
    decided: Arc<AtomicBool>,
}

impl Context {
    /// Whether they may do it to this target. A route whose rule compares anything with a target must ask before it
    /// answers or changes anything; the answer of one that never asked is withheld.
    pub fn permit(&self, target: &Target) -> Result<()> {
        crate::audit::set_target(target);
        self.check_route(target)
    }

    /// As [`Context::permit`], but the target's project is not recorded as the resource's.
    pub(crate) fn check_route(&self, target: &Target) -> Result<()> {
        self.decided.store(true, Ordering::Relaxed);
        match self.policy.judge(self.rule, &self.token.asker, Some(target)) {
            Verdict::Yes => Ok(()),
            _ => Err(Error::Forbidden(self.rule.into())),
        }
    }

    /// As [`Context::permit`], by another rule: that of an action which only the body names.
    pub fn permit_as(&self, rule: &str, target: &Target) -> Result<()> {
        crate::audit::set_target(target);
        self.decided.store(true, Ordering::Relaxed);
        if self.passes(rule, target) { Ok(()) } else { Err(Error::Forbidden(rule.into())) }
    }

    /// Whether they may do it to what was looked for. Who has no right to it does not learn whether it exists.
    pub fn permit_found<T>(&self, found: Result<T>, target: impl FnOnce(&T) -> Target) -> Result<T> {
        match found {
            Ok(found) => self.permit(&target(&found)).map(|()| found),
            Err(error @ Error::NotFound { .. }) => self.permit(&Target::new()).and(Err(error)),
            Err(error) => Err(error),
        }
    }

    /// Whether they pass another rule, for what is only a part of the request.
    pub fn passes(&self, rule: &str, target: &Target) -> bool {
        self.policy.judge(rule, &self.token.asker, Some(target)) == Verdict::Yes
    }

    /// The asker.
    pub fn asker(&self) -> &Asker {
        &self.token.asker
    }

    /// The domain to which a domain-scoped token confines lists.
    pub fn domain(&self) -> Option<&str> {
        match &self.asker().scope {
            Scope::Domain(domain) => Some(&domain.id),
            _ => None,
        }
    }

    /// Whether the question was put, or needed no target.
    pub(crate) fn decided(&self) -> bool {
        self.decided.load(Ordering::Relaxed)
    }
}

impl<S: Sync> FromRequestParts<S> for Context {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Context> {
        parts.extensions.get().cloned().ok_or_else(|| Error::internal("the route has no policy rule"))
    }
}

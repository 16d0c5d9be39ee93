//! One browser's login, which has a session for each project that its tabs show.

use std::collections::VecDeque;
use std::sync::Arc;

use http::StatusCode;
use kodiak_auth::Secret;
use parking_lot::Mutex;
use time::{Duration, OffsetDateTime};

use super::portable::Ticket;
use super::{Session, random_secret, scope, scope_to_any};
use crate::api::Id;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::pages::archive::Archives;
use crate::server::App;

/// An older login is not renewed.
pub const MAX_AGE: Duration = Duration::days(7);
/// Sessions that are cached. Any other is created again when it is needed.
const MAX_PROJECTS: usize = 8;

pub struct Login {
    pub id: Secret,
    /// A value that the login page also put in the browser's local storage. Unlike cookies, local storage is
    /// separate for each port, so the script can detect a cookie that a page on another port has planted.
    pub binding: String,
    pub user: Id,
    /// The user logged in at a provider, and usually has no password here.
    pub is_sso: bool,
    /// The lifetime of one token.
    pub lifetime: Duration,
    pub archives: Archives,
    started: OffsetDateTime,
    csrf_key: [u8; 32],
    state: Mutex<State>,
    /// Held during calls to Keystone, so that concurrent requests make one.
    fetching: tokio::sync::Mutex<()>,
}

struct State {
    unscoped: Secret,
    expires: OffsetDateTime,
    renew_at: OffsetDateTime,
    /// The project of a URL that names none.
    default_project: Id,
    sessions: VecDeque<Arc<Session>>,
}

/// Every node must accept a login's forms, so the key is derived from the login's secret id.
fn csrf_key(id: &Secret) -> [u8; 32] {
    blake3::derive_key("kodiak dashboard csrf", id.expose().as_bytes())
}

impl Login {
    pub fn new(unscoped: Secret, session: Session, binding: String) -> Login {
        let started = OffsetDateTime::now_utc();
        let lifetime = session.expires - started;
        let id = random_secret();
        let csrf_key = csrf_key(session.key.as_ref().map_or(&id, |key| &key.claims.id));
        Login {
            id,
            binding,
            user: session.user.id.clone(),
            is_sso: false,
            lifetime,
            archives: Archives::default(),
            started,
            csrf_key,
            state: Mutex::new(State {
                unscoped,
                expires: session.expires,
                renew_at: started + lifetime / 12,
                default_project: session.project.id.clone(),
                sessions: [Arc::new(session)].into(),
            }),
            fetching: tokio::sync::Mutex::default(),
        }
    }

    /// Continues a login that began on another node, or before a restart. Fails with 401 if it has ended.
    pub async fn resume(app: &App, ticket: Ticket) -> Result<Login> {
        let session = scope_to_any(app, &ticket.unscoped, Some(&ticket.project.to_string())).await;
        let session = session.map_err(|error| match error.status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Error::expired(),
            _ => error,
        })?;

        let lifetime = Duration::seconds(ticket.lifetime);
        let renew_at = session.expires - lifetime + lifetime / 12;
        let login = Login {
            csrf_key: csrf_key(&ticket.id),
            id: ticket.id,
            is_sso: ticket.is_sso,
            lifetime,
            started: OffsetDateTime::from_unix_timestamp(ticket.started).map_err(Error::unexpected)?,
            ..Login::new(ticket.unscoped, session, ticket.binding)
        };
        login.state.lock().renew_at = renew_at;
        Ok(login)
    }

    /// What [`Login::resume`] needs.
    pub fn ticket(&self) -> Ticket {
        let state = self.state.lock();
        Ticket {
            id: self.id.clone(),
            binding: self.binding.clone(),
            is_sso: self.is_sso,
            unscoped: state.unscoped.clone(),
            project: state.default_project.clone(),
            started: self.started.unix_timestamp(),
            expires: state.expires.unix_timestamp(),
            lifetime: self.lifetime.whole_seconds(),
        }
    }

    /// Each project has its own token, so that a page cannot act on another project.
    pub fn csrf(&self, project: &Id) -> Secret {
        Secret::new(blake3::keyed_hash(&self.csrf_key, project.0.as_bytes()).to_hex().as_str())
    }

    pub fn expires(&self) -> OffsetDateTime {
        self.state.lock().expires
    }

    pub fn default_project(&self) -> Id {
        self.state.lock().default_project.clone()
    }

    pub fn set_default_project(&self, project: Id) {
        self.state.lock().default_project = project;
    }

    pub async fn session(&self, app: &App, project: &Id) -> Result<Arc<Session>> {
        if self.expires() <= OffsetDateTime::now_utc() {
            return Err(Error::expired());
        }
        let cached = || self.state.lock().sessions.iter().find(|it| it.project.id == *project).cloned();
        if let Some(session) = cached() {
            return Ok(session);
        }
        if app.node.key_logins.is_some() {
            return Err(Error::new(StatusCode::FORBIDDEN, t("This page belongs to another account.")));
        }
        let _fetching = self.fetching.lock().await;
        if let Some(session) = cached() {
            return Ok(session);
        }
        let unscoped = self.state.lock().unscoped.clone();
        let session = Arc::new(scope(app, &unscoped, project).await?);
        let sessions = &mut self.state.lock().sessions;
        sessions.push_front(session.clone());
        sessions.truncate(MAX_PROJECTS);
        Ok(session)
    }

    /// Drops the cached sessions, after a service has refused a token.
    pub fn forget_sessions(&self) {
        self.state.lock().sessions.clear();
    }

    /// Notes activity, and renews the token if that is due. After a failure, the old token lasts until it expires.
    pub async fn touch(&self, app: &App) {
        let now = OffsetDateTime::now_utc();
        let is_due = || {
            let state = self.state.lock();
            (state.renew_at..state.expires).contains(&now) && now - self.started < MAX_AGE
        };
        let Some(renew) = app.node.renew_token.as_ref().filter(|_| is_due()) else { return };
        let _fetching = self.fetching.lock().await;
        if !is_due() {
            return;
        }
        let unscoped = self.state.lock().unscoped.clone();
        let renewed = renew(unscoped).await;
        let mut state = self.state.lock();
        state.renew_at = now + self.lifetime / 12;
        if let Some(renewed) = renewed.filter(|_| state.expires > now) {
            (state.unscoped, state.expires) = (renewed, now + self.lifetime);
            state.sessions.clear();
        }
    }

    /// Ends the login, also for requests in progress. Returns the tokens to revoke, with the unscoped one last.
    pub fn end(&self) -> Vec<Secret> {
        let mut state = self.state.lock();
        state.expires = OffsetDateTime::UNIX_EPOCH;
        state.sessions.iter().map(|session| &session.token).chain([&state.unscoped]).cloned().collect()
    }
}

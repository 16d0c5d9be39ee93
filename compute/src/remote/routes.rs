//! The gateway's handlers. `protocol` lists them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, UPGRADE};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Connection;
use kodiak_service::queue::agents::{self, Session, SessionHandler};
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use rcgen::PublicKeyData;
use serde::Serialize;
use tokio::sync::mpsc;
use tonic::body::Body;

use super::authority::{CERTIFICATE_LIFE, Kind, digest, requested_key};
use super::gateway::Shared;
use super::peers::Peer;
use super::protocol::{self, HostKey, Join, Joined, Renew, Renewed, read_json};
use super::store::{self, NewSession};
use super::{HostSession, HostSessions};
use crate::tunnel::ByteStream;

/// The identity that a connection's client certificate proves.
pub enum Caller {
    Anonymous,
    Known(Arc<Peer>),
    /// Each request is refused with this message.
    Refused(String),
    /// The caller could not be checked, and should try again.
    Unavailable(String),
}

impl Caller {
    pub fn failed(error: Error) -> Caller {
        match error.status().is_server_error() {
            true => Caller::Unavailable(describe(&error)),
            false => Caller::Refused(error.to_string()),
        }
    }
}

/// One connection.
pub struct Visit {
    pub shared: Arc<Shared>,
    pub caller: Caller,
    pub tunnel: Mutex<Option<AcceptedTunnel>>,
    pub _in_use: mpsc::Sender<()>,
}

/// A tunnel that begins when its response has been sent.
pub struct AcceptedTunnel {
    pub upgrade: OnUpgrade,
    pub far_end: ByteStream,
}

pub fn revoked(name: &str) -> Error {
    Error::Refused(format!(
        "The certificate of host {name} has been revoked. Join again with a token from `kodiak host token {name}`."
    ))
}

/// The message for the host. The cause of an internal error goes only to the log.
fn describe(error: &Error) -> String {
    if let Error::Internal(source) = error {
        tracing::error!(error = %source, "a host's request failed");
    }
    error.to_string()
}

pub fn respond(visit: Arc<Visit>, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
    Box::pin(async move {
        let path = request.uri().path().to_owned();
        let result = match path.as_str() {
            _ if request.method() != Method::POST => Err(Error::MethodNotAllowed),
            agents::PATH => return agents::serve_session(request, visit).await,
            protocol::JOIN => visit.join(request).await.and_then(json),
            protocol::RENEW => visit.renew(request).await.and_then(json),
            protocol::GATEWAYS => visit.gateways().await.and_then(json),
            protocol::REVOKED => visit.revoked_keys(request).await.and_then(json),
            protocol::TUNNEL => visit.open_tunnel(request).await,
            _ => Err(Error::NoRoute),
        };
        result.unwrap_or_else(|error| {
            let mut response = Response::new(protocol::body(describe(&error)));
            *response.status_mut() = error.status();
            response
        })
    })
}

fn json<T: Serialize>(value: T) -> Result<Response<Body>> {
    protocol::json_body(&value).map(Response::new)
}

impl Visit {
    /// A host or a control node.
    fn peer(&self) -> Result<&Peer> {
        match &self.caller {
            Caller::Known(peer) => Ok(peer),
            Caller::Anonymous => Err(Error::Refused("This request requires a host's certificate.".into())),
            Caller::Refused(message) => Err(Error::Refused(message.clone())),
            Caller::Unavailable(message) => Err(Error::Unavailable(message.clone())),
        }
    }

    fn host(&self) -> Result<&Peer> {
        let peer = self.peer()?;
        match peer.subject.kind {
            Kind::Host => Ok(peer),
            _ => Err(Error::Refused("A control node's certificate is valid only for tunnels.".into())),
        }
    }

    async fn join(&self, request: Request<Incoming>) -> Result<Joined> {
        let join: Join = read_json(request.into_body()).await?;
        let (Shared { given, authority, .. }, now) = (&*self.shared, Timestamp::now());
        let key = requested_key(&join.signing_request)?;
        let key_digest = digest(&key.subject_public_key_info());
        // A caller without a valid token must not get to hold the write lock.
        check_token(&mut *given.db.read().await?, &join, &key_digest).await?;
        let certificate = authority.sign(Kind::Host, &join.name, &key, now)?;
        let mut db = given.db.write().await?;
        check_token(&mut db, &join, &key_digest).await?;
        crate::store::hosts::check_name_is_free(&mut db, &join.name).await?;
        store::enrol(&mut db, &join.name, &key_digest, now.after(CERTIFICATE_LIFE)).await?;
        let gateways = store::gateways(&mut db).await?;
        db.commit().await?;
        tracing::info!(host = join.name, "host joined");
        Ok(Joined { authority: authority.pem.clone(), certificate, gateways })
    }

    async fn renew(&self, request: Request<Incoming>) -> Result<Renewed> {
        let subject = &self.host()?.subject;
        let renew: Renew = read_json(request.into_body()).await?;
        let (key, now) = (requested_key(&renew.signing_request)?, Timestamp::now());
        if digest(&key.subject_public_key_info()) != subject.key_digest {
            return Err(Error::Refused("A certificate can be renewed only for its own key.".into()));
        }
        let certificate = self.shared.authority.sign(Kind::Host, &subject.name, &key, now)?;
        let mut db = self.shared.given.db.write().await?;
        if !store::renew(&mut db, &subject.name, &subject.key_digest, now.after(CERTIFICATE_LIFE)).await? {
            return Err(revoked(&subject.name));
        }
        db.commit().await?;
        tracing::info!(host = subject.name, "renewed a host's certificate");
        Ok(Renewed { certificate })
    }

    async fn gateways(&self) -> Result<Vec<protocol::GatewayEntry>> {
        self.host()?;
        store::gateways(&mut *self.shared.given.db.read().await?).await
    }

    async fn revoked_keys(&self, request: Request<Incoming>) -> Result<Vec<HostKey>> {
        if self.peer()?.subject.kind != Kind::Node {
            return Err(Error::Refused("This request requires a control node's certificate.".into()));
        }
        let mut keys: Vec<HostKey> = read_json(request.into_body()).await?;
        let identities = store::identities(&mut *self.shared.given.db.read().await?).await?;
        keys.retain(|(name, key)| identities.iter().any(|it| it.name == *name && !it.has_key(key)));
        Ok(keys)
    }

    async fn open_tunnel(&self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        let host = &self.peer()?.subject.name;
        if request.version() != Version::HTTP_11 || !request.headers().contains_key(UPGRADE) {
            return Err(Error::invalid("A tunnel requires an HTTP/1.1 upgrade."));
        }
        let tunnel = protocol::decode_tunnel(request.headers())?;
        let upgrade = hyper::upgrade::on(&mut request);
        let far_end = self.shared.given.tunnels.open(host, tunnel).await?;
        *self.tunnel.lock() = Some(AcceptedTunnel { upgrade, far_end });
        let response = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
        let response = response.header(CONNECTION, "upgrade").header(UPGRADE, protocol::TUNNEL_HEADER);
        response.body(Body::empty()).map_err(Error::internal)
    }

    fn sessions(&self) -> Result<&dyn HostSessions> {
        let missing = || Error::Unavailable("This gateway does not run the conductor role.".into());
        self.shared.given.sessions.as_deref().ok_or_else(missing)
    }

    fn session(&self, stream: &Session) -> Result<HostSession> {
        Ok(HostSession { host: self.host()?.subject.name.clone(), stream: stream.clone() })
    }
}

async fn check_token(db: &mut Connection, join: &Join, key_digest: &str) -> Result<()> {
    let problem = match store::token(db, &digest(join.secret.as_bytes())).await? {
        None => "is unknown: it may have expired or been replaced",
        Some(token) if token.name != join.name => "is for another host",
        Some(token) if token.key_digest.as_deref().is_some_and(|used| used != key_digest) => {
            "has already been used"
        }
        Some(token) if token.expires_at <= Timestamp::now() => "has expired",
        Some(_) => return Ok(()),
    };
    Err(Error::Refused(format!("The token {problem}. Create a new one with `kodiak host token`.")))
}

#[async_trait]
impl SessionHandler for Visit {
    async fn open(&self, topic: &str) -> Result<i64> {
        let peer = self.host()?;
        let name = &peer.subject.name;
        if topic != crate::agent::topic(name) {
            return Err(Error::Refused(format!("Host {name} may not do the work of another host.")));
        }
        self.sessions()?;
        let new = NewSession {
            name: name.clone(),
            key_digest: peer.subject.key_digest.clone(),
            gateway: self.shared.own.address.clone(),
            address: peer.address.to_string(),
        };
        // Grouped, because all the hosts of a failed conductor arrive at once.
        let epoch = self.shared.given.db.group(new, |new, db| Box::pin(store::next_session(db, new))).await?;
        let epoch = epoch.ok_or_else(|| revoked(name))?;
        // The connection keeps the epoch of its first session, so a second one gets it cut as superseded.
        let _ = peer.session.compare_exchange(0, epoch, Ordering::Relaxed, Ordering::Relaxed);
        Ok(epoch)
    }

    async fn report(&self, session: &Session, payload: Vec<u8>) -> Result<Vec<u8>> {
        let (sessions, session) = (self.sessions()?, self.session(session)?);
        sessions.report(&session, payload).await
    }

    async fn work(&self, session: &Session) {
        if let (Ok(sessions), Ok(session)) = (self.sessions(), self.session(session)) {
            sessions.work(&session).await;
        }
    }

    async fn closed(&self, session: &Session) {
        if let (Ok(sessions), Ok(session)) = (self.sessions(), self.session(session)) {
            sessions.closed(&session).await;
        }
    }
}

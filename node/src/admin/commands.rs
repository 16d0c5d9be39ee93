//! The node's side of `/_admin/` on the S3 port: decides who may run a command, and streams its events.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use hyper::{Response, StatusCode};
use kodiak_proxy::http::{ResponseBody, full, streamed};
use kodiak_proxy::s3::admin_api::{AdminApi, AdminRequest, DOCUMENT, S3Error, Scope, VERSION};
use serde::Deserialize;
use serde_json::{Map, json};

use crate::command::admin_keys::Login;
use crate::command::{Command, Effect, Events, Prepared, Request, openapi};
use crate::config::settings::Settings;
use crate::control_plane::chunk_usage;
use crate::output::redirect::{Caller, Event};
use crate::output::with_causes;
use crate::running_node::RunningNode;

pub(super) const EVENTS: &str = "application/x-ndjson";

pub struct Commands {
    running: Arc<RunningNode>,
    node: String,
    /// The first `[[user]]`, as `account:name`.
    root_user: Option<String>,
}

impl Commands {
    pub fn new(settings: &Settings, running: Arc<RunningNode>) -> Commands {
        let root_user = settings.users.first().map(|user| format!("{}:{}", user.account, user.name));
        Commands { running, node: settings.cluster.node.clone(), root_user }
    }

    fn is_root(&self, request: &AdminRequest) -> bool {
        request.principal.member.is_none() && self.root_user.as_ref() == Some(&request.principal.user)
    }

    /// For `kodiak usage`. Other administrators of the store see all buckets, but no project's volumes.
    async fn chunk_usage(&self, request: &AdminRequest) -> Result<Response<ResponseBody>, S3Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Query {
            limit: usize,
        }

        let is_allowed = match &request.key {
            Some(key) => key.invited_until.is_none() && matches!(key.scope, Scope::Full | Scope::ReadOnly),
            None => self.is_root(request),
        };
        if !is_allowed {
            return Err(S3Error::denied("Their names need a read-only or full admin key, or the root key."));
        }
        let Query { limit } = serde_json::from_slice(&request.body)
            .map_err(|error| S3Error::invalid_argument(format!("The body is invalid: {error}.")))?;

        let usage = self.running.chunks.largest(self.running.health.database(), limit).await;
        respond("application/json", full(json!(usage).to_string()))
    }

    fn authorize(&self, request: &AdminRequest, command: &Prepared) -> Result<(), S3Error> {
        let name = &command.request.name;
        let scope = match &request.key {
            Some(key) if key.invited_until.is_some() && name != Login::NAME => {
                return Err(S3Error::denied("A login token works only with `kodiak login`."));
            }
            Some(key) => key.scope,
            None if self.is_root(request) => Scope::Full,
            // Such a user administers the buckets, but must not get the secrets of the whole cloud.
            None => Scope::ReadOnly,
        };

        let is_allowed = match (scope, command.effect) {
            (Scope::Full, _) | (Scope::ReadOnly, Effect::Reads) => true,
            (_, effect) => effect == Effect::OwnKey && request.key.is_some(),
        };
        if !is_allowed {
            let access = if command.effect == Effect::Reads { "read-only or full" } else { "full" };
            return Err(S3Error::denied(format!(
                "`kodiak {name}` needs an admin key with {access} access, or the root key."
            )));
        }
        if command.effect == Effect::Reads {
            return Ok(());
        }
        if request.is_unconfirmed {
            let message =
                "The store is unavailable, so the key cannot be checked. Only commands that read work now.";
            return Err(S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message));
        }
        // An eavesdropper could repeat a signed request, and read its response.
        if !request.is_private {
            return Err(S3Error::denied(format!("`kodiak {name}` needs TLS. Use HTTPS, or `kodiak login`.")));
        }
        Ok(())
    }
}

fn prepare(request: &AdminRequest) -> Result<Prepared, S3Error> {
    let Some(path) = request.path.strip_prefix(VERSION) else {
        let version = crate::process::version();
        let message = format!("The node runs Kodiak {version}, whose admin API is below /_admin/{VERSION}.");
        return Err(S3Error::new(StatusCode::NOT_FOUND, "NoSuchApi", message));
    };
    let parameters = match request.body.trim_ascii() {
        [] => Map::new(),
        body => serde_json::from_slice(body)
            .map_err(|error| S3Error::invalid_argument(format!("The body is not a JSON object: {error}.")))?,
    };
    let prepared = Prepared::new(Request { name: path.replace('/', " "), parameters });
    prepared.map_err(|error| S3Error::invalid_argument(with_causes(&error)))
}

fn lines(events: &[Event]) -> Bytes {
    let line = |event: &Event| serde_json::to_string(event).unwrap_or_default() + "\n";
    events.iter().map(line).collect::<String>().into()
}

pub(super) fn event_lines(events: Events) -> impl Stream<Item = Bytes> {
    stream::unfold(events, async |mut events: Events| {
        let batch = events.next_batch().await;
        (!batch.is_empty()).then(|| (lines(&batch), events))
    })
}

fn respond(content_type: &str, body: ResponseBody) -> Result<Response<ResponseBody>, S3Error> {
    // nginx would otherwise hold the events back.
    let builder = Response::builder().header("x-accel-buffering", "no");
    Ok(builder.header(CONTENT_TYPE, content_type).header(CACHE_CONTROL, "no-store").body(body)?)
}

#[async_trait]
impl AdminApi for Commands {
    async fn respond(&self, request: AdminRequest) -> Result<Response<ResponseBody>, S3Error> {
        if request.path == DOCUMENT {
            return respond("application/json", full(format!("{:#}\n", openapi::document())));
        }
        if request.path == chunk_usage::ROUTE {
            return self.chunk_usage(&request).await;
        }
        let command = prepare(&request)?;
        self.authorize(&request, &command)?;

        let accepted = Event::Accepted {
            node: self.node.clone(),
            version: crate::process::version().to_owned(),
            addresses: self.running.commands.addresses().await,
        };
        let caller = Caller {
            user: request.principal.user,
            address: Some(request.address),
            admin_key: request.key.map(|key| key.access_key),
        };
        let events = stream::iter([lines(&[accepted])])
            .chain(event_lines(self.running.commands.start(command, caller)));
        respond(EVENTS, streamed(events.map(Ok)))
    }
}

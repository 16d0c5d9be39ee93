//! The node's side of `/_admin/` on the S3 port: decides who may run a command, and streams its events.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use hyper::{Response, StatusCode};
use kodiak_proxy::http::{ResponseBody, full, streamed};
use kodiak_proxy::s3::admin_api::{AdminApi, AdminRequest, DOCUMENT, S3Error, Scope, VERSION};
use serde_json::Map;

use crate::command::admin_keys::Login;
use crate::command::{Command, Effect, Events, Prepared, Request, Runner, openapi};
use crate::config::settings::Settings;
use crate::output::redirect::{Caller, Event};
use crate::output::with_causes;

pub(super) const EVENTS: &str = "application/x-ndjson";

pub struct Commands {
    runner: Arc<Runner>,
    node: String,
    /// The first `[[user]]`, as `account:name`.
    root_user: Option<String>,
}

impl Commands {
    pub fn new(settings: &Settings, runner: Arc<Runner>) -> Commands {
        let root_user = settings.users.first().map(|user| format!("{}:{}", user.account, user.name));
        Commands { runner, node: settings.cluster.node.clone(), root_user }
    }

    fn authorize(&self, request: &AdminRequest, command: &Prepared) -> Result<(), S3Error> {
        let name = &command.request.name;
        let is_root =
            request.principal.member.is_none() && self.root_user.as_ref() == Some(&request.principal.user);
        let scope = match &request.key {
            Some(key) if key.invited_until.is_some() && name != Login::NAME => {
                return Err(S3Error::denied("A login token works only with `kodiak login`."));
            }
            Some(key) => key.scope,
            None if is_root => Scope::Full,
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
        let command = prepare(&request)?;
        self.authorize(&request, &command)?;

        let accepted = Event::Accepted {
            node: self.node.clone(),
            version: crate::process::version().to_owned(),
            addresses: self.runner.addresses().await,
        };
        let caller = Caller {
            user: request.principal.user,
            address: Some(request.address),
            admin_key: request.key.map(|key| key.access_key),
        };
        let events =
            stream::iter([lines(&[accepted])]).chain(event_lines(self.runner.start(command, caller)));
        respond(EVENTS, streamed(events.map(Ok)))
    }
}

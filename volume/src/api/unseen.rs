//! Responds with 404 on every route of a resource that the caller cannot see.
//!
//! A route's policy rule is checked before its handler looks the resource up. This layer replaces those refusals, so a
//! successful request costs nothing extra.

use axum::RequestExt;
use axum::extract::{RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use kodiak_service::context::{Context, Gate};
use kodiak_service::{Error, Result};

use super::call::see;
use crate::Volumes;
use crate::model::{Attachment, Backup, Group, GroupSnapshot, Message, Snapshot, Transfer, Volume};

/// The state of [`hide`].
#[derive(Clone)]
pub struct Unseen {
    pub volumes: Volumes,
    pub gate: Gate,
}

/// The middleware.
pub async fn hide(State(unseen): State<Unseen>, mut request: Request, next: Next) -> Response {
    let Some(id) = id(&mut request).await else { return next.run(request).await };
    let (method, uri, headers) = (request.method().clone(), request.uri().clone(), request.headers().clone());
    let response = next.run(request).await;
    if response.status() != StatusCode::FORBIDDEN {
        return response;
    }
    // A caller who can read in no project gets 403 for every id.
    let Ok(context) = unseen.gate.admit("reader", (&method, uri.path()), &headers).await else {
        return response;
    };
    let collection = uri.path().split('/').nth(2).unwrap_or_default();
    match look_up(&unseen.volumes, &context, collection, &id).await {
        Err(error @ Error::NotFound { .. }) => error.into_response(),
        _ => response,
    }
}

async fn id(request: &mut Request) -> Option<String> {
    let parameters = request.extract_parts::<RawPathParams>().await.ok()?;
    parameters.iter().find(|(name, _)| *name == "id").map(|(_, id)| id.to_owned())
}

async fn look_up(volumes: &Volumes, context: &Context, collection: &str, id: &str) -> Result<()> {
    match collection {
        "volumes" => see::<Volume>(volumes, context, id).await.map(drop),
        "snapshots" => see::<Snapshot>(volumes, context, id).await.map(drop),
        "backups" => see::<Backup>(volumes, context, id).await.map(drop),
        "attachments" => see::<Attachment>(volumes, context, id).await.map(drop),
        "messages" => see::<Message>(volumes, context, id).await.map(drop),
        "groups" | "consistencygroups" => see::<Group>(volumes, context, id).await.map(drop),
        "group_snapshots" | "cgsnapshots" => see::<GroupSnapshot>(volumes, context, id).await.map(drop),
        "volume-transfers" | "os-volume-transfer" => see::<Transfer>(volumes, context, id).await.map(drop),
        _ => Ok(()),
    }
}

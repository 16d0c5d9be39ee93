//! The tickets of a login by key are records in the store, because each of their requests can reach another node.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::{Archive, Progress};
use crate::api::Id;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::pages::object_listing::Item;
use crate::session::key::KeyLogin;

/// If the sending node stops, its progress record expires and the page reports a failure.
const LIFETIME: Duration = Duration::from_secs(120);
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Selection {
    bucket: Id,
    prefix: String,
    items: Vec<Item>,
    total_bytes: u64,
}

fn record(key: &KeyLogin, ticket: &str, part: &str) -> String {
    key.claims.record(&format!("zip/{}/{part}", blake3::hash(ticket.as_bytes())))
}

pub(super) async fn save(key: &KeyLogin, archive: Archive) -> Result<()> {
    publish(key, &archive).await?;
    let Archive { ticket, bucket, prefix, items, progress, .. } = archive;
    let selection = Selection { bucket, prefix, items, total_bytes: progress.into_inner().total_bytes };
    key.logins.put(&record(key, &ticket, "selection"), selection, LIFETIME).await
}

pub(super) async fn load(cx: &Context, key: &KeyLogin) -> Result<Arc<Archive>> {
    let ticket = cx.param("ticket").to_owned();
    let selection = key.logins.get::<Selection>(&record(key, &ticket, "selection")).await?;
    let Selection { bucket, prefix, items, total_bytes } = selection.ok_or_else(Error::not_found)?;
    let progress = Mutex::new(Progress { total_bytes, ..Progress::default() });
    let project = cx.project().clone();
    Ok(Arc::new(Archive { ticket, project, bucket, prefix, items, progress, cancelled: Notify::new() }))
}

pub(super) async fn progress(key: &KeyLogin, ticket: &str) -> Result<Value> {
    key.logins.get(&record(key, ticket, "progress")).await?.ok_or_else(Error::not_found)
}

pub(super) async fn cancel(key: &KeyLogin, ticket: &str) -> Result<()> {
    progress(key, ticket).await?;
    key.logins.put(&record(key, ticket, "cancelled"), true, LIFETIME).await
}

async fn publish(key: &KeyLogin, archive: &Archive) -> Result<()> {
    let progress = json!(&*archive.progress.lock());
    key.logins.put(&record(key, &archive.ticket, "progress"), progress, LIFETIME).await
}

/// Publishes a download's progress until it ends, and stops it after a cancellation or logout on any node.
pub(super) async fn follow(cx: Context, archive: Arc<Archive>) {
    let Some(key) = cx.key() else { return };
    loop {
        let cancelled = key.logins.get::<bool>(&record(key, &archive.ticket, "cancelled")).await;
        let login = key.claims.check_not_ended(&key.logins).await;
        if matches!(cancelled, Ok(Some(_)))
            || login.is_err_and(|error| error.status == StatusCode::UNAUTHORIZED)
        {
            archive.cancelled.notify_one();
        }

        tokio::time::sleep(INTERVAL).await;
        // The download's task holds the other reference.
        let has_ended = Arc::strong_count(&archive) == 1;
        if let Err(error) = publish(key, &archive).await {
            tracing::debug!(error = error.message, "failed to publish the progress of a ZIP download");
        }
        if has_ended {
            return;
        }
    }
}

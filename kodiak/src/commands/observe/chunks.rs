//! The part of `kodiak usage` that names the volumes, images and backups in the buckets `.kodiak/chunks*`.

use std::time::SystemTime;

use anyhow::{Context, Result};
use bytesize::ByteSize;
use hyper::Method;
use kodiak_dashboard::status::{ChunkOwner, ChunkUsage};
use kodiak_node::control_plane::chunk_usage::ROUTE;
use kodiak_node::s3_client::Connection;
use kodiak_node::text::age;
use kodiak_proxy::observe::UsageRow;
use kodiak_proxy::s3::admin_api::ROOT;
use serde_json::json;

use super::{INVALID_RESPONSE, table};

/// An older count says so.
const RECENT_SECONDS: u64 = 60;

pub(super) fn holds_chunks(row: &UsageRow) -> bool {
    row.account == ".kodiak" && row.bucket.as_ref().is_some_and(|name| name.starts_with("chunks"))
}

pub(super) fn fetch(server: &Connection, limit: usize) -> Result<ChunkUsage> {
    let path = format!("/{ROOT}/{ROUTE}");
    let query = json!({ "limit": limit }).to_string().into_bytes();
    let response = server.send(|client| client.sign(Method::POST, &path, query, SystemTime::now()))?;
    let counted: Result<ChunkUsage, String> = serde_json::from_slice(&response).context(INVALID_RESPONSE)?;
    counted.map_err(anyhow::Error::msg)
}

pub(super) fn lines(usage: &Result<ChunkUsage>) -> Vec<String> {
    let usage = match usage {
        Ok(usage) => usage,
        Err(error) => {
            let reason = format!("{error:#}");
            return vec![format!(
                "Volumes, images and backups are not listed: {}.",
                reason.trim_end_matches('.')
            )];
        }
    };

    let mut lines =
        table(["SIZE", "NOT SHARED", "KIND", "ID", "PROJECT/NAME"], usage.owners.iter().map(cells));
    lines.push(format!("Total: {}. Shared data counts once here.", ByteSize(usage.total_bytes)));
    if usage.other_bytes > 0 {
        let size = ByteSize(usage.other_bytes);
        lines.push(format!("The total includes {size} of temporary copies and writes in progress."));
    }
    if usage.omitted_owners > 0 {
        lines.push(format!("Smaller ones not shown: {}. Raise --limit to see them.", usage.omitted_owners));
    }
    if usage.age_seconds > RECENT_SECONDS {
        lines.push(format!("These figures are {} old.", age(usage.age_seconds)));
    }
    lines
}

fn cells(owner: &ChunkOwner) -> [String; 5] {
    let project = owner.project.as_ref().or(owner.project_id.as_ref());
    let [project, name] = [project, owner.name.as_ref()].map(|text| text.map_or("-", String::as_str));
    [
        ByteSize(owner.bytes).to_string(),
        ByteSize(owner.unshared_bytes).to_string(),
        owner.kind.clone(),
        owner.id.clone(),
        format!("{project}/{name}"),
    ]
}

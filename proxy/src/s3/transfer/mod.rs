//! The API of imports and bucket replication. `store::transfer` does the copying, and `s3::remote` is its client.

mod admin;
pub(super) mod document;
mod existing;
mod import;
mod loopback;
mod minio_defaults;
mod missing;
mod replication;
mod settings;
mod source;
mod translate;

use http::Response;
use serde::Serialize;

pub(super) use admin::{audit_bucket, is_admin, is_segment, parse};
pub(super) use replication::guard_replica;

use super::error::{Answer, S3Error};
use crate::http::full;

/// The query parameter of the administrator's route on `/`, and of a bucket's status.
pub(super) const ROUTE: &str = "kodiak-transfer";

pub(super) fn respond(value: impl Serialize) -> Answer {
    let json = serde_json::to_string(&value).map_err(|_| S3Error::internal())?;
    let builder = Response::builder()
        .header("content-type", "application/json")
        .header("cache-control", "no-store")
        .header("content-length", json.len());
    Ok(builder.body(full(json))?)
}

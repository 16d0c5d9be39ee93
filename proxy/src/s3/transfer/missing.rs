//! What a verification cannot find: buckets whose import never started, and keys that the source does not list.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::json;

use super::{admin, respond, source};
use crate::access::account_of;
use crate::s3::S3Front;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::{Answer, S3Error};
use crate::store::transfer::{Drive, Unlisted};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BucketsRequest {
    account: Option<String>,
    remote: String,
}

/// A scan sends one request for each key, and then one without a key. That one has the drive if all went well.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ScanRequest {
    account: Option<String>,
    bucket: String,
    found: Option<Unlisted>,
    drive: Option<Drive>,
}

fn can_be_hidden(key: &str) -> bool {
    key.len() <= MAX_KEY && key.contains('/') && !key.starts_with('/') && !key.contains('\0')
}

fn is_valid(drive: &Drive) -> bool {
    drive.sets.contains(&drive.set) && drive.sets.iter().all(|set| admin::is_segment(set))
}

impl S3Front {
    /// The remote's buckets that are neither imported nor the target of a replication.
    pub(super) async fn missing_buckets(&self, call: &Call, request: BucketsRequest) -> Answer {
        let account = admin::account(call, request.account.as_deref())?;
        let client = self.remote_client(account, Some(&request.remote))?;
        let mut names: BTreeSet<String> = match client.named_buckets() {
            Some(names) => names.iter().cloned().collect(),
            None => source::list_buckets(&client).await?,
        };
        for report in self.store.transfer_reports(None, None).await? {
            if let Some(name) = report.bucket_at(&request.remote) {
                names.remove(name);
            }
        }

        // A finished import is reported for only a day.
        for source in self.store.imported_sources(account).await? {
            if source.remote.as_ref() == Some(&request.remote) {
                names.remove(&source.bucket);
            }
        }
        respond(names)
    }

    pub(super) async fn record_scan(&self, call: &Call, request: ScanRequest) -> Answer {
        let bucket = self.managed_bucket(call, request.account.as_deref(), &request.bucket).await?;
        admin::audit_bucket(account_of(&bucket), &request.bucket);
        match (request.found, request.drive) {
            (Some(found), None) if can_be_hidden(&found.key) => {
                let left_out = self.store.import_unlisted(&bucket, found).await?;
                respond(json!({ "left_out": left_out }))
            }
            (None, drive) if drive.as_ref().is_none_or(is_valid) => {
                self.store.complete_scan(&bucket, drive).await?;
                respond(json!({}))
            }
            _ => Err(S3Error::invalid_argument("A scan takes either a valid key or a valid drive.")),
        }
    }
}

//! What a verification cannot find: buckets whose import never started, and keys that the source does not list.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use kodiak_transfer::{Drive, Import, TransferError, Unlisted, UnlistedVersion};
use serde::Deserialize;
use serde_json::json;

use super::{admin, respond, source};
use crate::access::account_of;
use crate::s3::S3Front;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::{Answer, S3Error};
use crate::s3::remote::{Client, error_code, failure};

const CONCURRENT_HEADS: usize = 16;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BucketsRequest {
    account: Option<String>,
    remote: String,
}

/// A scan sends requests for each key, and then one without a key. That one has the drives if all went well.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ScanRequest {
    account: Option<String>,
    bucket: String,
    found: Option<Unlisted>,
    #[serde(default)]
    drives: Vec<Drive>,
}

fn can_be_hidden(key: &str) -> bool {
    key.len() <= MAX_KEY && key.contains('/') && !key.starts_with('/') && !key.contains('\0')
}

/// False if a drive has missed the deletion of this version.
async fn is_served(
    client: &Client,
    bucket: &str,
    key: &str,
    version: &UnlistedVersion,
) -> Result<bool, TransferError> {
    let query = [("versionId", version.id.as_str())];
    let mut response = client.call(Method::HEAD, bucket, key, &query, &[], Bytes::new()).await?;
    if response.status() == StatusCode::NOT_FOUND {
        // Only a body tells a missing version from a missing bucket or a gateway's 404.
        response = client.call(Method::GET, bucket, key, &query, &[], Bytes::new()).await?;
    }

    let is_marker = response.headers().get("x-amz-delete-marker").is_some_and(|value| value == "true");
    match response.status().as_u16() {
        // An SSE-C object gets 400, and the copy reports it.
        200 | 400 => Ok(!version.is_marker),
        405 => Ok(version.is_marker),
        404 if matches!(error_code(&response).as_str(), "NoSuchKey" | "NoSuchVersion") => {
            Ok(is_marker && version.is_marker)
        }
        _ => Err(failure("HeadObject", &response)),
    }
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
        for report in self.transfers.transfer_reports(None, None).await? {
            if let Some(name) = report.bucket_at(&request.remote) {
                names.remove(name);
            }
        }

        // A finished import is reported for only a day.
        for source in self.transfers.imported_sources(account).await? {
            if source.remote.as_ref() == Some(&request.remote) {
                names.remove(&source.bucket);
            }
        }
        respond(names)
    }

    pub(super) async fn record_scan(&self, call: &Call, request: ScanRequest) -> Answer {
        let bucket = self.managed_bucket(call, request.account.as_deref(), &request.bucket).await?;
        admin::audit_bucket(account_of(&bucket), &request.bucket);
        let mut found = match request.found {
            Some(found) if can_be_hidden(&found.key) && request.drives.is_empty() => found,
            None if request.drives.iter().all(Drive::is_valid) => {
                let problem = self.transfers.complete_scan(&bucket, &request.drives).await?;
                return respond(json!({ "problem": problem }));
            }
            _ => return Err(S3Error::invalid_argument("A scan takes either a valid key or valid drives.")),
        };
        let Some(import) = self.store.setting::<Import>(&bucket)? else {
            self.transfers.require_unlisted(&bucket, found).await?;
            return respond(json!({}));
        };

        let mut deleted = 0;
        if let Some(versions) = found.versions.take() {
            let client = self.remote_client(account_of(&bucket), import.source.remote.as_deref())?;
            let heads: Vec<_> = versions
                .iter()
                .map(|version| is_served(&client, &import.source.bucket, &found.key, version))
                .collect();
            let served: Vec<bool> = stream::iter(heads).buffered(CONCURRENT_HEADS).try_collect().await?;
            deleted = served.iter().filter(|is_served| !**is_served).count();
            found.versions = Some(
                versions
                    .into_iter()
                    .zip(served)
                    .filter_map(|(version, is_served)| is_served.then_some(version))
                    .collect(),
            );
        }
        let problem = self.transfers.import_unlisted(&bucket, found).await?;
        respond(json!({ "problem": problem, "deleted": deleted }))
    }
}

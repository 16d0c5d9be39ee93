//! The `?replication` subresource, the replication status of objects, and the guard on a replica's settings.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use kodiak_listener::audit;
use kodiak_storage_api::{Directory, ObjectRecord};
use kodiak_transfer::{Replication, Rules};
use serde_json::json;

use super::{ROUTE, document, respond};
use crate::http::{RequestBody, empty, full};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::operation::Operation;
use crate::s3::remote::{Client, error_code};
use crate::s3::response::gone;
use crate::store::transfer::is_replica;
use crate::store::{LockConfiguration, Versioning};

/// The key of an upload that is never completed.
const PROBE_KEY: &str = "kodiak-replication-probe";

/// The source holds a key to its replica. With these operations, a stolen key could destroy versions or stop the copying.
pub(in crate::s3) fn guard_replica(call: &Call, operation: Operation) -> Result<(), S3Error> {
    use Operation::*;
    let is_guarded = matches!(
        operation,
        DeleteBucket
            | PutBucketLifecycleConfiguration
            | DeleteBucketLifecycle
            | PutObjectLockConfiguration
            | PutBucketEncryption
            | DeleteBucketEncryption
    );
    if is_guarded && call.record.as_deref().is_some_and(is_replica) && !super::admin::is_admin(call) {
        return Err(S3Error::denied(format!(
            "The bucket is a replica. Only a reseller administrator can call {operation:?} on it."
        )));
    }
    Ok(())
}

impl S3Front {
    pub(in crate::s3) async fn get_replication(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        if call.has(ROUTE) {
            return self.transfer_status(call, &bucket).await;
        }
        let Some(replication) = self.store.setting::<Replication>(&bucket)? else {
            let message = "The bucket has no replication configuration.";
            let error = S3Error::new(StatusCode::NOT_FOUND, "ReplicationConfigurationNotFoundError", message);
            return Err(error.with("BucketName", call.bucket()));
        };
        let document = replication.rules.document.clone();
        let builder = Response::builder().header("content-type", "application/xml");
        Ok(builder.header("content-length", document.len()).body(full(document))?)
    }

    async fn transfer_status(&self, call: &Call, bucket: &Directory) -> Answer {
        // Version 2 does not sign the parameter, so it could be appended to a presigned listing.
        if call.signature.is_some_and(|signature| !signature.v4) {
            return Err(S3Error::denied("This route requires signature version 4."));
        }
        let reports = self.transfers.transfer_reports(Some(call.account()), Some(call.bucket())).await?;
        respond(json!({"reports": reports, "replica": is_replica(bucket)}))
    }

    pub(in crate::s3) async fn put_replication(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let mut rules = document::parse(&self.receive_xml(call, body).await?)?;
        audit::detail("remote", rules.target.remote.as_deref().unwrap_or(""));
        audit::detail("destination", &rules.target.bucket);
        self.permit_remote(call, rules.target.remote.as_deref().unwrap_or(""))?;
        rules.rules.iter().try_for_each(|rule| self.permit_reading_all(call, &rule.prefix))?;
        if Versioning::of(&bucket) != Versioning::Enabled {
            // Terraform retries on these words.
            return Err(S3Error::invalid_request(
                "Versioning must be 'Enabled' on the bucket before it can replicate.",
            ));
        }

        let old = self.store.setting::<Replication>(&bucket)?.filter(|old| old.rules.target == rules.target);
        // Consent to a loss holds for one target.
        rules.approval = old.as_ref().and_then(|old| old.rules.approval.clone());
        match old {
            // Rules can be disabled while the target is down.
            Some(old) if rules.rules.is_empty() => rules.is_kodiak = old.rules.is_kodiak,
            _ => {
                rules.approval.get_or_insert_default();
                rules.is_kodiak = self.inspect_target(call, &bucket, &rules).await?;
                self.transfers.attach_target(&bucket, &rules).await?;
            }
        }
        self.transfers.set_replication(&bucket, Some(rules)).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    /// Refuses an unfit target without changing it. Returns whether it is a Kodiak.
    pub(in crate::s3) async fn inspect_target(
        &self,
        call: &Call,
        bucket: &Directory,
        rules: &Rules,
    ) -> Result<bool, S3Error> {
        let target = &rules.target;
        let client = self.remote_client(call.account(), target.remote.as_deref())?;
        if client.holds_checkpoints(&target.bucket) {
            return Err(S3Error::invalid_request(format!(
                "The bucket {} holds this cloud's checkpoints. Choose another destination.",
                target.bucket
            )));
        }
        let is_kodiak = client.is_kodiak(&target.bucket).await?;
        if is_kodiak && client.is_same_bucket(&target.bucket, bucket).await? {
            return Err(S3Error::invalid_request(
                "A bucket cannot replicate to itself. Choose another destination.",
            ));
        }
        // A key that may only replicate cannot read the setting, so a Kodiak checks it as it attaches.
        if !is_kodiak && self.store.setting::<LockConfiguration>(bucket)?.is_some() {
            let query = [("object-lock", "")];
            let lock = client.call(Method::GET, &target.bucket, "", &query, &[], Bytes::new()).await?;
            if error_code(&lock) == "ObjectLockConfigurationNotFoundError" {
                return Err(S3Error::invalid_request(format!(
                    "The bucket has object lock. Enable it on the destination {} too.",
                    target.bucket
                )));
            }
        }
        if !is_kodiak {
            Box::pin(self.refuse_aliased_target(&client, bucket, rules)).await?;
        }
        Ok(is_kodiak)
    }

    /// Two remotes can reach one store under different host names.
    async fn refuse_aliased_target(
        &self,
        client: &Client,
        bucket: &Directory,
        rules: &Rules,
    ) -> Result<(), S3Error> {
        let name = &rules.target.bucket;
        for (account, other) in self.transfers.rules_with_target_name(bucket, rules).await? {
            let Ok(other_client) = self.remote_client(&account, other.target.remote.as_deref()) else {
                continue;
            };
            if client.shares_bucket(&other_client, name, PROBE_KEY).await? {
                return Err(S3Error::invalid_request(format!(
                    "Another bucket already replicates to {name}."
                )));
            }
        }
        Ok(())
    }

    pub(in crate::s3) async fn delete_replication(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        self.transfers.set_replication(&bucket, None).await?;
        gone()
    }

    pub(in crate::s3) async fn add_replication_status(
        &self,
        (bucket, key): (&Directory, &str),
        record: &ObjectRecord,
        headers: &mut HeaderMap,
    ) {
        // The object stays readable while the queue is not.
        if let Some(status) =
            self.transfers.replication_status(bucket, key, record).await.unwrap_or(Some("PENDING"))
        {
            headers.insert("x-amz-replication-status", HeaderValue::from_static(status));
        }
    }
}

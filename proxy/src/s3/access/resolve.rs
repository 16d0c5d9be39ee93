//! Finds the bucket that a request names, and its account.

use http::StatusCode;
use http::request::Parts;
use kodiak_listener::audit::browser;

use super::{Supplied, check_expected_owner};
use crate::access::account_of;
use crate::policy::{Action, Policy};
use crate::s3::S3Front;
use crate::s3::auth::Sender;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::object::versions::Requested;
use crate::store::{BucketNames, is_user_account};

/// Separates account and bucket in a qualified name. SDKs accept it, and no valid bucket name contains it.
const QUALIFIER: &str = "__";

/// The account and bucket of a name such as `AUTH_test__photos`.
pub(in crate::s3) fn split_qualified(name: &str) -> Option<(&str, &str)> {
    let (account, bucket) = name.split_once(QUALIFIER)?;
    (is_user_account(account) && !bucket.is_empty() && !name.contains('/')).then_some((account, bucket))
}

impl S3Front {
    /// Loads the record and policy of the request's bucket into the call. A missing bucket is not an error here.
    pub(in crate::s3) async fn resolve(&self, call: &mut Call) -> Result<(), S3Error> {
        if let Some(qualified) = call.qualified.take() {
            call.bucket = Some(qualified);
        }
        (call.record, call.policy) = (None, None);
        let Some(name) = call.bucket.as_deref() else { return Ok(()) };
        // The signer's own account comes first, so a Swift container of any name stays reachable. The dashboard
        // qualifies every name, including such a container's.
        let is_qualified = split_qualified(name).is_some() && call.headers.contains_key(&browser::HEADER);
        let mut record = match is_qualified || call.is_anonymous() || name.contains('/') {
            true => None,
            false => self.store.find_bucket(&call.principal.account, name).await?,
        };
        if record.is_none() {
            if let Some((account, bucket)) = split_qualified(name) {
                record = self.store.find_bucket(account, bucket).await?;
                if record.is_some() {
                    let bucket = bucket.to_owned();
                    call.qualified = call.bucket.replace(bucket);
                }
            } else if call.is_anonymous() || self.store.bucket_names() == BucketNames::Global {
                record = Box::pin(self.store.named_bucket(name)).await?;
            }
        }
        let Some(record) = record else { return Ok(()) };
        // The owner must be able to replace a policy that cannot be read.
        let repairs = || call.key.is_none() && call.has("policy") && call.principal.owns(account_of(&record));
        call.policy = match self.store.setting::<Policy>(&record) {
            Err(_) if repairs() => None,
            policy => policy?,
        };
        call.record = Some(record);
        Ok(())
    }

    /// With per-account names, a missing bucket looks like a private one to other accounts.
    pub(super) fn reveals_missing_buckets(&self) -> bool {
        self.store.bucket_names() == BucketNames::Global
    }

    pub(in crate::s3) fn require_bucket(&self, call: &Call) -> Result<(), S3Error> {
        if call.record.is_none() {
            crate::observe::record::refusal("The bucket does not exist.");
        }
        match call.record {
            Some(_) => Ok(()),
            None if call.scope.is_some() => Err(S3Error::access_denied()),
            None if call.identity.is_some() => Err(call.missing_bucket()),
            None if self.reveals_missing_buckets() || call.principal.reads(call.account()) => {
                Err(call.missing_bucket())
            }
            None => Err(S3Error::access_denied()),
        }
    }

    /// An unsigned request for an existing bucket. Nothing is authorized yet.
    pub(in crate::s3) async fn anonymous_call(
        &self,
        parts: Parts,
        query: Vec<(String, String)>,
    ) -> Result<Call, S3Error> {
        let mut call = Call::new(parts, query, &self.settings, Sender::anonymous())?;
        self.resolve(&mut call).await?;
        self.require_bucket(&call)?;
        Ok(call)
    }

    /// [`S3Front::anonymous_call`] for a bucket and key that the caller has taken from the request.
    pub(in crate::s3) async fn anonymous_call_to(
        &self,
        parts: Parts,
        bucket: &str,
        key: Option<String>,
    ) -> Result<Call, S3Error> {
        let mut call = Call::new(parts, Vec::new(), &self.settings, Sender::anonymous())?;
        (call.bucket, call.key) = (Some(bucket.to_owned()), key);
        self.resolve(&mut call).await?;
        self.require_bucket(&call)?;
        Ok(call)
    }

    /// The read of a copy's source. It is authorized when the source is opened.
    pub(in crate::s3) async fn source_call(
        &self,
        call: &Call,
        bucket: &str,
        key: &str,
        version: Option<Requested>,
    ) -> Result<Call, S3Error> {
        let mut source = call.clone();
        source.key = Some(key.to_owned());
        source.query = version.iter().map(|version| ("versionId".to_owned(), version.to_string())).collect();
        source.action = Some(if version.is_some() { Action::GetObjectVersion } else { Action::GetObject });
        source.supplied = Supplied::default();
        if bucket != call.bucket_as_sent() {
            (source.bucket, source.qualified) = (Some(bucket.to_owned()), None);
            self.resolve(&mut source).await?;
        }
        self.require_bucket(&source)?;
        self.log_access(&source, key, || {
            format!("REST.COPY.{}_GET", if call.has("uploadId") { "PART" } else { "OBJECT" })
        });
        check_expected_owner(&source, "x-amz-source-expected-bucket-owner")?;
        Ok(source)
    }

    /// Makes the bucket reachable by unsigned requests under its bare name. Fails if another account holds that name,
    /// unless the request uses the qualified name.
    pub(in crate::s3) async fn claim_name(&self, call: &Call) -> Result<(), S3Error> {
        let (account, bucket) = (call.account(), call.bucket());
        if self.store.claim_bucket_name(account, bucket).await? || call.qualified.is_some() {
            return Ok(());
        }
        let message = match self.store.bucket_names() {
            BucketNames::Global => {
                "Another account has a bucket of this name. Choose a different name.".to_owned()
            }
            BucketNames::PerAccount => format!(
                "Unsigned requests for this name already go to another account's bucket. Choose a different name, or \
                 address your bucket as {account}{QUALIFIER}{bucket}."
            ),
        };
        Err(S3Error::new(StatusCode::CONFLICT, "BucketAlreadyExists", message).with("BucketName", bucket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_qualified_name_reaches_only_user_accounts() {
        assert_eq!(split_qualified("AUTH_a_b__c__d"), Some(("AUTH_a_b", "c__d")));
        for name in ["photos", "a__b", ".names__buckets", "SERVICE_a__b", "AUTH_a__", "AUTH_a/c__b"] {
            assert_eq!(split_qualified(name), None, "{name}");
        }
    }
}

//! Brings a bucket's settings from the source of an import. They pass through the same handlers as a client's.

use http::{HeaderMap, Method};
use kodiak_auth::Principal;

use super::import::Destination;
use super::source::Source;
use super::translate;
use crate::access::account_of;
use crate::http::RequestBody;
use crate::s3::auth::sigv4::Payload;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::operation::Operation;
use crate::s3::{S3Front, access, cors, encryption, lifecycle, lock, policy, tags, website};
use crate::store::Versioning;
use crate::store::encryption::Scheme;

/// The name, subresource and operation of each setting that can be skipped, in the order in which they are applied.
const OPTIONAL: [(&str, &str, Operation); 9] = [
    ("object-lock", "object-lock", Operation::PutObjectLockConfiguration),
    ("encryption", "encryption", Operation::PutBucketEncryption),
    ("lifecycle", "lifecycle", Operation::PutBucketLifecycleConfiguration),
    ("cors", "cors", Operation::PutBucketCors),
    ("tags", "tagging", Operation::PutBucketTagging),
    ("website", "website", Operation::PutBucketWebsite),
    ("ownership", "ownershipControls", Operation::PutBucketOwnershipControls),
    ("policy", "policy", Operation::PutBucketPolicy),
    ("public-access-block", "publicAccessBlock", Operation::PutPublicAccessBlock),
];

pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) operation: Operation,
    pub(super) document: String,
}

/// What an import would bring, what it would lose, and what prevents it.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) settings: Vec<Setting>,
    pub(super) warnings: Vec<String>,
    pub(super) errors: Vec<String>,
}

pub(super) fn check_names(verb: &str, chosen: &[String]) -> Result<(), S3Error> {
    let names = OPTIONAL.map(|(name, ..)| name);
    match chosen.iter().find(|name| !names.contains(&name.as_str())) {
        Some(name) => Err(S3Error::invalid_argument(format!(
            "Cannot {verb} {name:?}. Choose from: {}.",
            names.join(", ")
        ))),
        None => Ok(()),
    }
}

pub(super) fn refusal(name: &str, reason: &str) -> String {
    let reason = reason.trim_end_matches('.');
    format!("The setting {name} cannot be imported: {reason}. Fix that, or add --skip-setting {name}.")
}

impl S3Front {
    pub(super) async fn survey_settings(
        &self,
        source: &Source,
        to: &Destination,
        skipped: &[String],
    ) -> Result<Survey, S3Error> {
        let mut survey = Survey::default();
        if source.versioning != Versioning::Never {
            let status = if source.versioning == Versioning::Enabled { "Enabled" } else { "Suspended" };
            let document =
                format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
            survey.settings.push(Setting {
                name: "versioning",
                operation: Operation::PutBucketVersioning,
                document,
            });
        }
        for (name, subresource, operation) in OPTIONAL {
            if skipped.iter().any(|skipped| skipped == name) {
                continue;
            }
            let read = async {
                let Some(text) = source.get(subresource).await? else { return Ok(None) };
                let document = match operation {
                    Operation::PutBucketPolicy => {
                        translate::policy(text, source, &to.name, &mut survey.warnings)?
                    }
                    Operation::PutBucketLifecycleConfiguration => translate::lifecycle(&text),
                    // Ceph 16 gives the document another name.
                    Operation::PutPublicAccessBlock => {
                        text.replace("BlockPublicAccessBlockConfiguration", "PublicAccessBlockConfiguration")
                    }
                    // SeaweedFS returns an empty rule for a bucket without the setting.
                    Operation::PutBucketOwnershipControls if text.contains("<ObjectOwnership></") => {
                        return Ok(None);
                    }
                    _ => text,
                };
                self.check_setting(operation, document.as_bytes(), to).await?;
                Ok::<_, S3Error>(Some(Setting { name, operation, document }))
            };
            match read.await {
                Ok(setting) => survey.settings.extend(setting),
                Err(error) if error.status == 503 => return Err(error),
                Err(error) => survey.errors.push(refusal(name, error.message())),
            }
        }
        survey.warnings.sort();
        survey.warnings.dedup();
        Ok(survey)
    }

    async fn check_setting(
        &self,
        operation: Operation,
        text: &[u8],
        to: &Destination,
    ) -> Result<(), S3Error> {
        let claims_name = match operation {
            Operation::PutBucketPolicy => {
                let parsed = policy::parse_body(text, &to.name)?.0;
                self.iam.refuse_unmatched_denials(&parsed, None, &Principal::default()).await?;
                parsed.allows_anonymous()
            }
            Operation::PutBucketCors => cors::Cors::parse(text).map(|_| true)?,
            Operation::PutBucketWebsite => website::Website::parse(text).map(|_| true)?,
            Operation::PutObjectLockConfiguration => return lock::parse_configuration(text).map(drop),
            Operation::PutBucketLifecycleConfiguration => {
                return self.check_transitions(&to.account, to.policy, &lifecycle::parse(text)?).await;
            }
            Operation::PutBucketTagging => return tags::parse(text, tags::MAX_BUCKET).map(drop),
            Operation::PutBucketOwnershipControls => {
                return access::settings::parse_ownership(text).map(drop);
            }
            Operation::PutPublicAccessBlock => return access::settings::parse_block(text).map(drop),
            Operation::PutBucketEncryption => return self.check_master_key(text).await,
            _ => false,
        };
        if claims_name { self.check_name_is_free(to).await } else { Ok(()) }
    }

    pub(super) async fn check_name_is_free(&self, to: &Destination) -> Result<(), S3Error> {
        match self.store.named_bucket(&to.name).await?.as_deref().map(account_of) {
            Some(holder) if holder != to.account => Err(S3Error::invalid_request(format!(
                "The account {holder} has claimed the bucket name {}.",
                to.name
            ))),
            _ => Ok(()),
        }
    }

    /// PutBucketEncryption accepts a missing key, but every write would then fail. The default key is created on demand.
    async fn check_master_key(&self, text: &[u8]) -> Result<(), S3Error> {
        if let Some(Scheme::Kms(options)) = encryption::configuration::parse(text)?.default
            && !(options.key_id.is_empty() || options.key_id.ends_with("aws/s3"))
        {
            self.store.new_data_key(Scheme::Kms(options), None).await?;
        }
        Ok(())
    }

    /// Safe to repeat. It skips authorization, because the imported policy may deny the next setting.
    pub(super) async fn apply_settings(
        &self,
        admin: &Call,
        to: &Destination,
        mut settings: Vec<Setting>,
    ) -> Result<(), S3Error> {
        // The block of an interrupted start would refuse a public policy. The bucket is still empty.
        if let Some(&Setting { name, .. }) =
            settings.iter().find(|it| it.operation == Operation::PutPublicAccessBlock)
        {
            settings.insert(
                0,
                Setting { name, operation: Operation::DeletePublicAccessBlock, document: String::new() },
            );
        }
        let mut call = Call {
            method: Method::PUT,
            bucket: Some(to.name.clone()),
            query: Vec::new(),
            headers: HeaderMap::new(),
            payload: Payload::Unsigned,
            ..admin.clone()
        };
        for Setting { name, operation, document } in settings {
            call.record = self.store.find_bucket(&to.account, &to.name).await?;
            match Box::pin(self.dispatch(operation, &call, &mut RequestBody::full(document))).await {
                Err(error) if error.status.is_client_error() => {
                    return Err(S3Error::new(error.status, error.code, refusal(name, error.message())));
                }
                applied => drop(applied?),
            }
        }
        Ok(())
    }
}

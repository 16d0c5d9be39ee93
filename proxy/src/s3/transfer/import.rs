//! The dry run and the start of an import.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_listener::audit;
use kodiak_storage_api::{Directory, PolicyIndex};
use kodiak_transfer::{Address, Import, ImportRequest, RemoteQuery};
use serde::Deserialize;
use serde_json::{Value, json};

use super::settings::{self, Survey};
use super::source::Source;
use super::{ROUTE, admin, existing, respond};
use crate::access::{BUCKET_CREATOR, account_of};
use crate::s3::S3Front;
use crate::s3::call::{Call, valid_bucket_name};
use crate::s3::error::{Answer, S3Error};
use crate::store::transfer::is_replica;
use crate::store::{BucketNames, Location, Versioning};

/// The dry run sends one HEAD for each version of a page.
const PAGE: usize = 500;
const CONCURRENT_HEADS: usize = 32;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    account: Option<String>,
    remote: Option<String>,
    source: String,
    bucket: String,
    storage_policy: Option<String>,
    #[serde(default)]
    skip_settings: Vec<String>,
    #[serde(default)]
    replace_settings: Vec<String>,
    #[serde(default)]
    rate: u64,
    #[serde(default)]
    ignore_checksum: bool,
    #[serde(default)]
    of_all: bool,
    /// Continues a dry run.
    token: Option<String>,
}

impl Request {
    fn address(&self) -> Address {
        Address { remote: self.remote.clone(), bucket: self.source.clone() }
    }
}

/// The bucket that an import fills.
pub(super) struct Destination {
    pub(super) account: String,
    pub(super) name: String,
    pub(super) policy: PolicyIndex,
    pub(super) existing: Option<Arc<Directory>>,
}

impl S3Front {
    pub(super) async fn plan_import(&self, call: &Call, request: Request) -> Answer {
        let to = self.destination(call, &request).await?;
        let source = self.import_source(&to, &request).await?;
        let survey = match request.token {
            None => self.survey(&source, &to, &request).await?,
            Some(_) => Survey::default(),
        };
        let remote = self.transfers.open_remote(&to.account, &request.address())?;
        let versions = source.versioning != Versioning::Never;
        let page = remote
            .list(&RemoteQuery { versions, token: request.token, limit: PAGE, ..RemoteQuery::default() })
            .await?;
        let objects: Vec<_> = page.objects.iter().filter(|listed| !listed.is_marker).collect();
        let heads: Vec<_> = objects.iter().map(|listed| source.obstacle(&*remote, listed)).collect();
        let reasons: Vec<_> = stream::iter(heads).buffered(CONCURRENT_HEADS).try_collect().await?;
        let unreadable = objects
            .iter()
            .zip(reasons)
            .filter_map(|(listed, reason)| Some(json!({"key": listed.key, "reason": reason?})));
        respond(json!({
            "versions": page.objects.len(),
            "bytes": objects.iter().map(|listed| listed.size).fold(0, u64::saturating_add),
            "settings": survey.settings.iter().map(|setting| setting.name).collect::<Vec<_>>(),
            "warnings": survey.warnings,
            "errors": survey.errors,
            "unreadable": unreadable.collect::<Vec<_>>(),
            "token": page.next,
        }))
    }

    pub(super) async fn start_import(&self, call: &Call, request: Request) -> Answer {
        let account = admin::account(call, request.account.as_deref())?.to_owned();
        let whole_remote =
            request.remote.clone().filter(|remote| request.of_all && admin::is_segment(remote));
        let refusal = match self.start_bucket(call, request).await {
            Ok(response) => return Ok(response),
            Err(refusal) => refusal,
        };
        if let Some(remote) = whole_remote {
            Box::pin(self.transfers.record_refused_import(&account, &remote)).await?;
        }
        Err(refusal)
    }

    /// The import is recorded last, so a crash leaves at most an empty bucket, which the next start accepts.
    async fn start_bucket(&self, call: &Call, request: Request) -> Answer {
        if request.token.is_some() {
            return Err(S3Error::invalid_argument("Only plan takes a token."));
        }
        let to = self.destination(call, &request).await?;
        admin::audit_bucket(&to.account, &to.name);
        audit::detail("remote", request.remote.as_deref().unwrap_or(""));
        audit::detail("source", &request.source);
        let source = self.import_source(&to, &request).await?;
        let survey = self.survey(&source, &to, &request).await?;
        if !survey.errors.is_empty() {
            return Err(S3Error::invalid_request(survey.errors.join("\n")));
        }
        let query = RemoteQuery {
            versions: source.versioning != Versioning::Never,
            limit: 1,
            ..RemoteQuery::default()
        };
        let remote = self.transfers.open_remote(&to.account, &request.address())?;
        remote.list(&query).await?;
        let needs_scan = remote.hides_keys().await?;
        if to.existing.is_none() {
            self.create_destination(call, &to).await?;
        }
        self.apply_settings(call, &to, survey.settings).await?;
        let bucket = self.managed_bucket(call, Some(&to.account), &to.name).await?;
        let Request { rate, ignore_checksum, .. } = request;
        let import = ImportRequest {
            source: request.address(),
            source_time: source.time,
            rate,
            ignore_checksum,
            is_of_all: request.of_all,
        };
        let report = self.transfers.start_import(&bucket, import).await?;
        respond(json!({"report": report, "warnings": survey.warnings, "needs_scan": needs_scan}))
    }

    async fn import_source(&self, to: &Destination, request: &Request) -> Result<Source, S3Error> {
        let client = self.remote_client(&to.account, request.remote.as_deref())?;
        Ok(Source::open(client, &request.source, self.store.clock().wall_micros()).await?)
    }

    /// The name registry does not choose the account: any user could claim the name, and would receive the data.
    async fn destination(&self, call: &Call, request: &Request) -> Result<Destination, S3Error> {
        let (named, name) = (request.account.as_deref(), request.bucket.clone());
        settings::check_names("skip", &request.skip_settings)?;
        settings::check_names("replace", &request.replace_settings)?;
        if let Some(name) = request.replace_settings.iter().find(|name| request.skip_settings.contains(name))
        {
            return Err(S3Error::invalid_argument(format!("Cannot both skip and replace {name}.")));
        }
        let invalid =
            |bucket: &str| S3Error::invalid_argument(format!("{bucket:?} is not a valid bucket name."));
        for bucket in [&request.source, &name] {
            if !admin::is_segment(bucket) {
                return Err(invalid(bucket));
            }
        }
        let account = match request.remote {
            Some(_) => admin::account(call, named)?.to_owned(),
            None => account_of(&*self.managed_bucket(call, named, &request.source).await?).to_owned(),
        };
        let existing = self.store.find_bucket(&account, &name).await?;
        // Swift can create a container under a name that S3 would refuse.
        if existing.is_none() && !valid_bucket_name(&name) {
            return Err(invalid(&name));
        }
        let policies = self.store.policies();
        let policy = match &request.storage_policy {
            Some(wanted) => {
                let found = policies.find(wanted).filter(|(_, policy)| !policy.deprecated);
                let message = format!("The storage policy {wanted:?} is unknown or deprecated.");
                found.ok_or_else(|| S3Error::invalid_argument(message))?.0
            }
            None => existing.as_ref().map_or(policies.default_index(), |bucket| bucket.policy),
        };
        Ok(Destination { account, name, policy, existing })
    }

    async fn create_destination(&self, call: &Call, to: &Destination) -> Result<(), S3Error> {
        let Destination { account, name, policy, .. } = to;
        if self.store.bucket_names() == BucketNames::Global
            && !self.store.claim_bucket_name(account, name).await?
        {
            return Err(S3Error::invalid_request(format!(
                "Another account has claimed the bucket name {name}."
            )));
        }
        let creator = (*account == call.principal.account)
            .then(|| (BUCKET_CREATOR.to_owned(), call.principal.user.clone()));
        self.store.create_bucket(account, name, *policy, creator.into_iter().collect()).await?;
        Ok(())
    }

    async fn survey(&self, source: &Source, to: &Destination, request: &Request) -> Result<Survey, S3Error> {
        let running =
            to.existing.as_ref().map(|bucket| self.store.setting::<Import>(bucket)).transpose()?.flatten();
        // Clients may have changed the settings since the first start.
        let (mut survey, obstacle) = match running {
            Some(import) if import.source == request.address() => (Survey::default(), None),
            Some(_) => (
                Survey::default(),
                Some("it is being imported from another source. Finish that import first"),
            ),
            None => {
                (self.new_settings(source, to, request).await?, self.obstacle(source, to, request).await?)
            }
        };
        let differs = to.existing.as_ref().is_some_and(|bucket| !crate::store::has_policy(bucket, to.policy));
        let obstacle =
            obstacle.or(differs.then_some("it exists with another storage policy. Choose a new bucket"));
        survey.errors.extend(obstacle.map(|reason| format!("Cannot import into {}: {reason}.", to.name)));
        survey.warnings.extend(source.losses().await?);
        if source.is_kodiak {
            survey.warnings.push("The bucket's quota and Swift metadata are not imported.".into());
        }
        Ok(survey)
    }

    /// The settings that a new import writes.
    async fn new_settings(
        &self,
        source: &Source,
        to: &Destination,
        request: &Request,
    ) -> Result<Survey, S3Error> {
        let mut survey = self.survey_settings(source, to, &request.skip_settings).await?;
        if let Some(bucket) = &to.existing {
            existing::keep_own(&mut survey, bucket, &request.replace_settings)?;
        }
        if source.is_minio().await? {
            Box::pin(self.survey_minio_defaults(source, to, &request.skip_settings, &mut survey)).await?;
        }
        Ok(survey)
    }

    /// Why a new import cannot start.
    async fn obstacle(
        &self,
        source: &Source,
        to: &Destination,
        request: &Request,
    ) -> Result<Option<&'static str>, S3Error> {
        if self.store.is_available(to.policy) {
            return Ok(Some("its storage policy is in available mode. Choose a strict one"));
        }
        // Refusing every chain also refuses cycles, in which a miss would be forwarded for ever.
        if source.is_kodiak && is_importing(&source.peek(ROUTE).await?) {
            return Ok(Some("the source is itself being imported. Finish that import first"));
        }
        let Some(bucket) = &to.existing else {
            let is_global = self.store.bucket_names() == BucketNames::Global;
            let is_taken = is_global && self.store.named_bucket(&to.name).await?.is_some();
            return Ok(is_taken.then_some(
                "another account has a bucket of this name. Name that account, or another bucket",
            ));
        };
        let is_itself = match request.remote {
            Some(_) => source.is_kodiak && source.client.is_same_bucket(&source.bucket, bucket).await?,
            None => source.bucket == to.name,
        };
        Ok(if is_itself {
            Some("it is the source itself. Choose a new bucket")
        } else if is_replica(bucket) {
            Some("it is a replica. Choose a new bucket")
        } else if !self.transfers.is_empty_bucket(bucket).await? {
            Some("it is not empty. Choose a new or empty bucket")
        } else if Location::of(bucket).is_some()
            || ![Versioning::Never, source.versioning].contains(&Versioning::of(bucket))
        {
            Some("its versioning differs from the source's. Choose a new bucket")
        } else {
            None
        })
    }
}

fn is_importing(status: &str) -> bool {
    let status: Value = serde_json::from_str(status).unwrap_or_default();
    let mut reports = status["reports"].as_array().into_iter().flatten();
    reports.any(|report| report["kind"] == "import" && report["state"] != "finished")
}

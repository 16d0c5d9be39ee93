//! `POST /?kodiak-transfer=ACTION`, the route behind `kodiak import` and `kodiak replication`. Bodies are JSON.

use std::sync::Arc;

use http::Method;
use kodiak_listener::audit;
use kodiak_storage_api::Directory;
use kodiak_transfer::{Approval, Loss, Replication};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{ROUTE, respond, source};
use crate::access::account_of;
use crate::http::RequestBody;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::store::is_user_account;
use crate::store::transfer::is_replica;

const MAX_BODY: usize = 64 << 10;
/// The actions that change something, and their names in the audit trail.
const CHANGES: [(&str, &str); 8] = [
    ("start", "StartImport"),
    ("scan", "ScanImportSource"),
    ("finish", "FinishImport"),
    ("verify", "VerifyReplication"),
    ("confirm", "ConfirmReplication"),
    ("refill", "RefillReplica"),
    ("promote", "PromoteReplica"),
    ("demote", "DemoteToReplica"),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemoteRequest {
    account: Option<String>,
    remote: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StatusRequest {
    account: Option<String>,
    bucket: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BucketRequest {
    account: Option<String>,
    bucket: String,
    #[serde(default)]
    force: bool,
    #[serde(default)]
    repair: bool,
    #[serde(default)]
    deep: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfirmRequest {
    account: Option<String>,
    bucket: String,
    allow_loss: Vec<Loss>,
}

pub(in crate::s3) fn is_admin(call: &Call) -> bool {
    call.principal.reseller_admin && !call.is_restricted()
}

pub(in crate::s3) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, S3Error> {
    serde_json::from_slice(body)
        .map_err(|error| S3Error::invalid_request(format!("The body is not valid: {error}.")))
}

/// The named account, or the caller's. Hidden accounts cannot be named.
pub(super) fn account<'a>(call: &'a Call, named: Option<&'a str>) -> Result<&'a str, S3Error> {
    match named {
        Some(name) if !is_user_account(name) || !is_segment(name) => {
            Err(S3Error::invalid_argument(format!("{name:?} is not a storage account, such as AUTH_test.")))
        }
        named => Ok(named.unwrap_or(&call.principal.account)),
    }
}

/// Whether the name can be one segment of a path.
pub(in crate::s3) fn is_segment(name: &str) -> bool {
    (1..=256).contains(&name.len()) && !name.contains(|c: char| c == '/' || c.is_control())
}

pub(in crate::s3) fn audit_bucket(account: &str, bucket: &str) {
    audit::amend(|entry| (entry.owner, entry.resource) = (account.to_owned(), bucket.to_owned()));
}

impl S3Front {
    pub(in crate::s3) async fn manage_transfers(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let action = call.query(ROUTE).unwrap_or("");
        let change = CHANGES.iter().find(|(name, _)| *name == action);
        if let Some((_, name)) = change {
            crate::s3::audit::describe(call, name, "");
        }
        let is_owner = call.principal.owner && !call.is_restricted();
        if !(is_admin(call) || is_owner && action == "confirm") {
            return Err(S3Error::denied("Only a reseller administrator can manage imports and replicas."));
        }
        if call.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }
        let body = self.receive_xml(call, body).await?;
        if body.len() > MAX_BODY {
            return Err(S3Error::too_long("request", MAX_BODY));
        }
        match action {
            "buckets" => {
                let request: RemoteRequest = parse(&body)?;
                let client = self
                    .remote_client(account(call, request.account.as_deref())?, request.remote.as_deref())?;
                match client.named_buckets() {
                    Some(names) => respond(names),
                    None => respond(source::list_buckets(&client).await?),
                }
            }
            "plan" => Box::pin(self.plan_import(call, parse(&body)?)).await,
            "start" => Box::pin(self.start_import(call, parse(&body)?)).await,
            "status" => self.report_transfers(call, parse(&body)?).await,
            "confirm" => self.confirm_rules(call, parse(&body)?).await,
            "is-replica" => {
                let request: StatusRequest = parse(&body)?;
                let name = request.bucket.unwrap_or_default();
                let bucket = self.managed_bucket(call, request.account.as_deref(), &name).await?;
                respond(is_replica(&bucket))
            }
            "scan" => Box::pin(self.record_scan(call, parse(&body)?)).await,
            "refused-remotes" => {
                let request: StatusRequest = parse(&body)?;
                let mut refused = Box::pin(self.transfers.refused_imports()).await?;
                refused.retain(|(account, _)| request.account.as_ref().is_none_or(|named| named == account));
                respond(refused)
            }
            "missing-buckets" => Box::pin(self.missing_buckets(call, parse(&body)?)).await,
            _ if change.is_some() => self.change_transfer(call, action, parse(&body)?).await,
            _ => Err(S3Error::invalid_argument(format!("{ROUTE} has no action {action:?}."))),
        }
    }

    /// Without an account, the caller's own bucket comes before the one that has claimed the name.
    pub(in crate::s3) async fn managed_bucket(
        &self,
        call: &Call,
        named: Option<&str>,
        name: &str,
    ) -> Result<Arc<Directory>, S3Error> {
        let account = account(call, named)?;
        if !is_segment(name) {
            return Err(S3Error::invalid_bucket_name());
        }
        let found = match self.store.find_bucket(account, name).await? {
            None if named.is_none() => self.store.named_bucket(name).await?,
            found => found,
        };
        let message = format!("The account {account} has no bucket {name}. Check the name and the account.");
        found.ok_or_else(|| S3Error::new(http::StatusCode::NOT_FOUND, "NoSuchBucket", message))
    }

    async fn report_transfers(&self, call: &Call, request: StatusRequest) -> Answer {
        let (named, name) = (request.account.as_deref(), request.bucket.as_deref());
        account(call, named)?;
        let bucket = match name {
            Some(name) => Some(self.managed_bucket(call, named, name).await?),
            None => None,
        };
        respond(self.transfers.transfer_reports(bucket.as_deref().map(account_of).or(named), name).await?)
    }

    async fn confirm_rules(&self, call: &Call, request: ConfirmRequest) -> Answer {
        let mut named = request.account.as_deref();
        if !is_admin(call) && !call.principal.owns(named.get_or_insert(call.principal.account.as_str())) {
            return Err(S3Error::denied("Only the bucket's owner can confirm its replication rules."));
        }
        let bucket = self.managed_bucket(call, named, &request.bucket).await?;
        audit_bucket(account_of(&bucket), &request.bucket);
        let losses: Vec<_> = request.allow_loss.iter().map(|loss| loss.name()).collect();
        audit::detail("allow_loss", &losses.join(","));

        // Only an administrator decides which of two buckets keeps a target.
        if let Some(old) = self.store.setting::<Replication>(&bucket)?
            && old.rules.approval.is_none()
            && !is_admin(call)
        {
            Box::pin(self.inspect_target(call, &bucket, &old.rules)).await?;
            Box::pin(self.transfers.attach_target(&bucket, &old.rules)).await?;
        }
        let approval = Approval { allowed_losses: request.allow_loss };
        respond(self.transfers.confirm_replication(&bucket, approval).await?)
    }

    async fn change_transfer(&self, call: &Call, action: &str, request: BucketRequest) -> Answer {
        let bucket = self.managed_bucket(call, request.account.as_deref(), &request.bucket).await?;
        audit_bucket(account_of(&bucket), &request.bucket);
        audit::detail("force", if request.force { "true" } else { "" });
        audit::detail("repair", if request.repair { "true" } else { "" });
        match (action, request.force, request.repair) {
            ("finish", force, false) => {
                respond(self.transfers.finish_import(&bucket, force, request.deep).await?)
            }
            ("verify", false, repair) => {
                respond(self.transfers.verify_replication(&bucket, repair, request.deep).await?)
            }
            ("refill", false, false) => respond(self.transfers.refill_target(&bucket).await?),
            ("promote" | "demote", false, false) => {
                self.transfers.set_replica(&bucket, action == "demote").await?;
                respond(json!({}))
            }
            _ => Err(S3Error::invalid_argument("Only finish takes force, and only verify takes repair.")),
        }
    }
}

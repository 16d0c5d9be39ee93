//! `POST /?kodiak-move=ACTION`, the route behind `kodiak bucket move`. Bodies are JSON.

use std::sync::Arc;

use http::Method;
use kodiak_listener::audit;
use kodiak_storage_api::{Directory, PolicyIndex};
use serde::Deserialize;

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::storage_class::policy_of;
use super::transfer::{audit_bucket, is_admin, is_segment, parse, respond};
use crate::access::account_of;
use crate::http::RequestBody;
use crate::store::is_movable_service_container;

/// The query parameter of the route.
pub const ROUTE: &str = "kodiak-move";
/// Below this many bytes a second, a single block would take over a minute.
const MIN_RATE: u64 = 64 << 10;
/// The actions that change something, and their names in the audit trail.
const CHANGES: [(&str, &str); 3] =
    [("start", "MoveBucket"), ("pause", "PauseBucketMove"), ("resume", "ResumeBucketMove")];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanRequest {
    account: Option<String>,
    bucket: String,
    to: String,
    after: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StartRequest {
    account: Option<String>,
    bucket: String,
    to: String,
    rate: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StatusRequest {
    account: Option<String>,
    bucket: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PauseRequest {
    account: Option<String>,
    bucket: String,
}

fn name_of(bucket: &Directory) -> &str {
    bucket.name.split_once('/').map_or("", |(_, name)| name)
}

impl S3Front {
    pub(super) async fn manage_moves(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let action = call.query(ROUTE).unwrap_or("");
        if let Some((_, name)) = CHANGES.iter().find(|(name, _)| *name == action) {
            super::audit::describe(call, name, "");
        }
        if !is_admin(call) {
            return Err(S3Error::denied(
                "Only a reseller administrator can move buckets between storage policies.",
            ));
        }
        if call.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }

        let body = self.receive_xml(call, body).await?;
        match action {
            "plan" => self.plan_move(call, parse(&body)?).await,
            "start" => self.start_move(call, parse(&body)?).await,
            "pause" | "resume" => self.pause_move(call, parse(&body)?, action == "pause").await,
            "internal" => respond(self.store.moves().service_containers().await?),
            "status" => self.report_moves(call, parse(&body)?).await,
            _ => Err(S3Error::invalid_argument(format!("{ROUTE} has no action {action:?}."))),
        }
    }

    async fn plan_move(&self, call: &Call, request: PlanRequest) -> Answer {
        let bucket = self.movable_bucket(call, request.account.as_deref(), &request.bucket).await?;
        let to = self.move_target(&bucket, &request.to)?;
        respond(self.store.moves().plan_move(&bucket, to, request.after.as_deref()).await?)
    }

    async fn start_move(&self, call: &Call, request: StartRequest) -> Answer {
        let bucket = self.movable_bucket(call, request.account.as_deref(), &request.bucket).await?;
        let account = account_of(&bucket);
        audit_bucket(account, name_of(&bucket));
        let to = self.move_target(&bucket, &request.to)?;
        audit::detail("to", self.store.policies().name(to));

        if request.rate.is_some_and(|rate| rate < MIN_RATE) {
            return Err(S3Error::invalid_argument("The rate must be at least 64 KiB a second."));
        }
        respond(self.store.start_move(account, name_of(&bucket), to, request.rate).await?)
    }

    async fn pause_move(&self, call: &Call, request: PauseRequest, is_paused: bool) -> Answer {
        let bucket = self.movable_bucket(call, request.account.as_deref(), &request.bucket).await?;
        audit_bucket(account_of(&bucket), name_of(&bucket));
        respond(self.store.moves().pause_move(&bucket, is_paused).await?)
    }

    /// A user's bucket, or a container of the services.
    async fn movable_bucket(
        &self,
        call: &Call,
        account: Option<&str>,
        name: &str,
    ) -> Result<Arc<Directory>, S3Error> {
        match account.filter(|account| is_segment(name) && is_movable_service_container(account, name)) {
            Some(account) => Ok(self.store.container_record(account, name).await?),
            None => self.managed_bucket(call, account, name).await,
        }
    }

    async fn report_moves(&self, call: &Call, request: StatusRequest) -> Answer {
        let Some(name) = request.bucket else {
            let mut reports = self.store.unfinished_moves().await?;
            reports.retain(|report| request.account.as_ref().is_none_or(|named| *named == report.account));
            return respond(reports);
        };
        let bucket = self.movable_bucket(call, request.account.as_deref(), &name).await?;
        respond(Vec::from_iter(self.store.move_report(account_of(&bucket), name_of(&bucket)).await?))
    }

    /// The policy with this name or storage class, if the bucket may move there.
    fn move_target(&self, bucket: &Directory, name: &str) -> Result<PolicyIndex, S3Error> {
        let policies = self.store.policies();
        let name = policy_of(&policies, name).map_or(name, |policy| policies.name(policy));
        let Some((to, _)) = policies.find(name).filter(|(_, policy)| !policy.deprecated) else {
            let usable = policies.iter().filter(|(_, policy)| !policy.deprecated);
            let names = usable.map(|(_, policy)| policy.name.as_str()).collect::<Vec<_>>().join(", ");
            let message =
                format!("The storage policy {name:?} is unknown or deprecated. Use one of: {names}.");
            return Err(S3Error::invalid_argument(message));
        };

        // The rule would take the objects back out.
        let is_weaker =
            |class: &&str| policy_of(&policies, class).is_some_and(|it| self.store.moves().is_weaker(it, to));
        let lifecycle = self.store.setting::<super::lifecycle::Lifecycle>(bucket)?;
        if let Some(class) = lifecycle.as_ref().and_then(|rules| rules.enabled_classes().find(is_weaker)) {
            return Err(S3Error::invalid_request(format!(
                "A lifecycle rule of the bucket moves objects to {class}, which survives less than {name}. Change it first."
            )));
        }
        Ok(to)
    }
}

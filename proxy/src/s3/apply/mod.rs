//! Applies a file that declares an account's buckets, users and policies.
//!
//! `declaration` reads the file. `plan` and `iam::declared` compare it with the store and find every mistake, without
//! writing. `run` then makes the changes, and records in the `ledger` what the file owns. `export` writes such a file.

mod declaration;
mod documents;
mod export;
pub(super) mod ledger;
pub(super) mod node;
mod plan;
mod portability;
pub(super) mod report;
mod run;
mod settings;
mod trail;
mod undeclared;
mod yaml;

use http::{HeaderMap, Method, Request};
use kodiak_auth::Principal;
use kodiak_listener::audit;
use serde_json::json;

pub use declaration::{Declaration, SecretSource};
pub use report::{ApplyError, ApplyReport};

use super::S3Front;
use super::auth::sigv4::Payload;
use super::auth::{Holder, Sender};
use super::call::Call;
use super::error::{Answer, S3Error};
use super::keys::json as respond;
use crate::http::RequestBody;
use run::Trigger;

/// The query parameter of `/?kodiak-apply`. `POST` applies a [`Declaration`], and `GET` lists what the file owns.
/// With the value `export`, `GET` returns the account as a file.
pub const ROUTE: &str = "kodiak-apply";
const INVALID: &str = "InvalidFile";
const OUTDATED: &str = "OutdatedFile";

type Result<T = ()> = std::result::Result<T, S3Error>;

impl S3Front {
    /// For an admin key that may only apply its account's file.
    pub(super) async fn answer_apply_key(&self, call: &Call, body: &mut RequestBody) -> Answer {
        if call.method != Method::POST {
            return self.answer_apply(call, body).await;
        }
        super::audit::describe(call, "ApplyFile", "");
        self.require_iam_account(call).await?;
        self.apply_body(call, body).await
    }

    async fn apply_body(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let file: Declaration = serde_json::from_slice(&self.receive_xml(call, body).await?)
            .map_err(|_| S3Error::invalid_argument("The body is not a request of `kodiak apply`."))?;
        audit::detail("dry_run", &file.dry_run.to_string());
        audit::detail("rollback", &file.rollback.to_string());
        audit::detail("prune", if file.prune { "true" } else { "" });
        audit::detail("revision", &file.revision()?.to_string());
        let report = Box::pin(self.run_apply(call, &file, Trigger::Command)).await?;
        audit::detail("changes", &report.changes().len().to_string());
        respond(&report)
    }

    pub(super) async fn answer_apply(&self, call: &Call, body: &mut RequestBody) -> Answer {
        if call.method != Method::GET {
            super::audit::describe(call, "ApplyFile", "");
            self.authorize_chosen_keys(call, "apply a file").await?;
            return self.apply_body(call, body).await;
        }

        if call.is_anonymous() || call.is_restricted() || !call.principal.owns(call.account()) {
            return Err(S3Error::denied("This route requires an unlimited key of an owner of the account."));
        }
        let snapshot = self.iam_snapshot(call.account()).await?;
        if call.query(ROUTE) == Some("export") {
            return respond(&json!({"file": Box::pin(self.export_file(call, &snapshot)).await?}));
        }
        let mut owned = snapshot.declared_names();
        owned["revision"] = snapshot.ledger().revision.into();
        owned["buckets"] = json!({});
        for (name, settings) in &snapshot.ledger().buckets {
            owned["buckets"][name] = settings.keys().cloned().collect();
        }
        respond(&owned)
    }

    /// Applies a node's own file to the account of `owner`. For a retry, `earlier` is the last report, or an empty one.
    /// A retry of the same file repeats only its failures, so that it does not keep undoing an operator's changes.
    ///
    /// # Errors
    /// See [`ApplyError`]. The call is safe to repeat after any of them.
    pub async fn apply_file(
        &self,
        owner: Principal,
        mut file: Declaration,
        earlier: Option<&ApplyReport>,
    ) -> std::result::Result<ApplyReport, ApplyError> {
        let (parts, ()) = Request::new(()).into_parts();
        let call = Call::new(parts, Vec::new(), &self.settings, Sender::of(Holder::of(owner), None));
        let call = call.map_err(ApplyError::of)?;
        file.is_retry = earlier.is_some();
        let resumed = earlier.filter(|report| report.digest == file.digest());
        let trigger = resumed.map_or(Trigger::Start, |report| Trigger::Resume(&report.unfinished));
        Box::pin(self.run_apply(&call, &file, trigger)).await.map_err(ApplyError::of)
    }

    /// Whether the account has a bucket or any IAM record. `None` if the store cannot be read.
    pub async fn is_in_use(&self, account: &str) -> Option<bool> {
        if self.iam_snapshot(account).await.is_ok_and(|snapshot| !snapshot.is_empty()) {
            return Some(true);
        }
        Some(!self.store.container_names(account).await.ok()?.is_empty())
    }

    /// A request of the same caller for a bucket of its own account, without options.
    async fn bucket_call(&self, call: &Call, name: &str) -> Result<Call> {
        Ok(Call {
            bucket: Some(name.to_owned()),
            record: self.store.find_bucket(&call.principal.account, name).await?,
            query: Vec::new(),
            headers: HeaderMap::new(),
            payload: Payload::Unsigned,
            ..call.clone()
        })
    }
}

/// Whatever parses must mean the same after it is written as `kodiak export` writes it.
pub(super) fn fuzz(data: &[u8]) {
    let Ok(file) = Declaration::parse(data, &|source| Ok(source.name.to_owned())) else { return };
    let content = file.root.to_json();
    if let Ok(again) = yaml::parse(&yaml::render(&content).join("\n"), 1) {
        assert_eq!(again.to_json(), content);
    }
    for (_, bucket) in file.root.map("buckets").unwrap_or_default() {
        for (_, setting) in bucket.entries().unwrap_or_default() {
            let _ = documents::parse(setting, documents::LIFECYCLE, super::lifecycle::parse);
        }
    }
}

//! Makes the planned changes.
//!
//! 1. One compare-and-set writes all IAM changes and the ledger. It fails if either has changed since the plan.
//!    It comes first, so that a full store or an unreachable remote cannot prevent a revocation.
//! 2. Each bucket gets its settings in one write. Buckets have no compare-and-set, so step 1 names this run as their
//!    only writer. Other runs wait while its heartbeats continue.
//! 3. The ledger forgets the writer and the removed settings.
//!
//! After a crash the ledger owns both the old and the new settings, so the next run completes either.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use super::ledger::{BEING_WRITTEN, Ledger, OwnedSettings};
use super::plan::{BucketPlan, Planner};
use super::report::Change;
use super::settings::Setting;
use super::trail::PendingChanges;
use super::undeclared::ACCOUNT_ACL;
use super::{ApplyReport, Declaration, Result};
use crate::access::BUCKET_CREATOR;
use crate::http::RequestBody;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::iam::declared::{IamPlan, Snapshot};
use crate::s3::lifecycle::Schedule;
use crate::store::{BucketSetting, LockConfiguration, OUTLAST, StoreError};

pub(super) const CONCURRENT_BUCKETS: usize = 32;
const ATTEMPTS: usize = 30;
const POLL: Duration = Duration::from_millis(100);
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A writer stops if a heartbeat takes longer.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);
/// A writer that has been silent for this long has stopped. It exceeds two timeouts and the pause between them.
const TAKEOVER: Duration = Duration::from_secs(10);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger<'a> {
    Command,
    Start,
    /// Only these buckets are left to do.
    Resume(&'a [String]),
    /// Only a plan, as if no bucket existed.
    NewStore,
}

fn unavailable(message: String) -> S3Error {
    S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message)
}

fn partly_applied(error: S3Error) -> S3Error {
    let message = format!("The users are applied, but perhaps not every bucket. {}", error.message());
    S3Error::new(error.status, error.code, message)
}

/// The result of a change, once the IAM records are written. A bucket with a failure may have some of its settings.
fn status_of(change: &Change, report: &ApplyReport, are_buckets_written: bool) -> StatusCode {
    let is_done = |bucket: &str| are_buckets_written && report.unfinished.iter().all(|name| name != bucket);
    if change.bucket().is_none_or(is_done) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

impl S3Front {
    pub(super) async fn run_apply(
        &self,
        call: &Call,
        file: &Declaration,
        trigger: Trigger<'_>,
    ) -> Result<ApplyReport> {
        let has_one_node = self.store.current_map().has_one_node();
        let advance = |ledger: &Ledger| super::ledger::advance(ledger, file, trigger, has_one_node);
        for _ in 0..ATTEMPTS {
            let snapshot = self.wait_for_writer(call.account(), file, &advance).await?;
            let mut report = ApplyReport::default();
            let ledger = advance(snapshot.ledger())?;
            report.digest = ledger.digest.clone();
            let is_current = ledger.digest == snapshot.ledger().digest;
            let mut iam = match trigger {
                Trigger::Resume(_) if is_current => IamPlan::unchanged(&snapshot),
                _ => Box::pin(self.plan_iam(&call.principal, file, &snapshot, ledger, &mut report)).await?,
            };
            let mut planner =
                Planner { front: self, iam: &iam, report: &mut report, trigger, prune: file.prune };
            let mut buckets = Box::pin(planner.plan(call, file.root.map("buckets")?)).await?;
            // A start only logs its report, and must not wait for every bucket of the account.
            if trigger == Trigger::Command || file.dry_run || iam.renames {
                Box::pin(self.review_other_buckets(call, file, &iam, &mut report)).await?;
                Box::pin(self.review_account(call, file, &mut report)).await?;
            }
            let may_overtake = trigger == Trigger::Command || !has_one_node;
            if may_overtake
                && !is_current
                && !snapshot.ledger().digest.is_empty()
                && report.changes().len() == 0
            {
                report.warnings.push(
                    "this file replaces another one. A node that starts with that one will skip it.".into(),
                );
            }
            if is_current && trigger == Trigger::Start {
                let restored = report
                    .changes()
                    .map(|change| format!("the store differs from the unchanged file: {change}"));
                let restored = Vec::from_iter(restored);
                report.warnings.extend(restored);
            }

            claim_buckets(&mut iam.ledger, file, &buckets);
            buckets.retain(BucketPlan::has_work);
            iam.ledger.writer = (!buckets.is_empty()).then(rand::random);
            if iam.is_stored_in(&snapshot) && !report.changes_account() {
                return Ok(report);
            }

            // A member that has just joined records its level in a moment. One of an older release needs an upgrade.
            self.store.require_current_level("IAM").await.map_err(|error| unavailable(error.to_string()))?;
            self.store.require_latest_level("`kodiak apply`").await?;
            iam.check_size(&snapshot).map_err(|error| file.root.blame(error))?;
            if file.dry_run {
                return Ok(report);
            }

            iam.ledger.sequence += 1;
            if Box::pin(self.commit_plan(call, &snapshot, &iam, &buckets, &mut report)).await? {
                return Ok(report);
            }
        }
        Err(S3Error::slow_down())
    }

    /// Returns false, and changes nothing, if the account has changed since `snapshot`.
    async fn commit_plan(
        &self,
        call: &Call,
        snapshot: &Snapshot,
        iam: &IamPlan,
        buckets: &[BucketPlan<'_>],
        report: &mut ApplyReport,
    ) -> Result<bool> {
        let pending = PendingChanges::new(call, report);
        match Box::pin(self.commit_iam(snapshot, iam)).await {
            Ok(true) => {}
            Ok(false) => {
                pending.discard();
                return Ok(false);
            }
            Err(error) => {
                pending.record(|_| error.status.as_u16()).await;
                return Err(error);
            }
        }

        let leases = sleep(OUTLAST);
        let written = match iam.ledger.writer {
            Some(writer) => Box::pin(self.write_buckets(call.account(), writer, buckets, report)).await,
            None => Ok(()),
        };
        let pruned = Box::pin(self.prune_account(call, report)).await;
        let status = |change: &Change| match &pruned {
            Err(error) if change.item == ACCOUNT_ACL => error.status,
            _ => status_of(change, report, written.is_ok()),
        };
        pending.record(|change| status(change).as_u16()).await;
        leases.await;
        written.and(pruned).map(|()| true).map_err(partly_applied)
    }

    async fn wait_for_writer(
        &self,
        account: &str,
        file: &Declaration,
        advance: &(dyn Fn(&Ledger) -> Result<Ledger> + Sync),
    ) -> Result<Snapshot> {
        let mut sequence = None;
        let mut since = Instant::now();
        loop {
            let snapshot = self.iam_snapshot(account).await?;
            let ledger = snapshot.ledger();
            if sequence.replace(ledger.sequence) != Some(ledger.sequence) {
                since = Instant::now();
            }
            if file.dry_run || ledger.writer.is_none() || since.elapsed() > TAKEOVER {
                return Ok(snapshot);
            }
            // An outdated file need not wait.
            advance(ledger)?;
            sleep(POLL).await;
        }
    }

    /// Reports the failures that another attempt would not fix at once.
    async fn write_buckets(
        &self,
        account: &str,
        writer: u64,
        plans: &[BucketPlan<'_>],
        report: &mut ApplyReport,
    ) -> Result {
        let mut writes: Vec<_> = plans.iter().map(|plan| Box::pin(self.write_bucket(plan))).collect();
        let all = async {
            // The first bucket creates the account, for which the others would compete.
            let mut results = vec![writes.remove(0).await];
            results.extend(stream::iter(writes).buffered(CONCURRENT_BUCKETS).collect::<Vec<_>>().await);
            results
        };
        let results = tokio::select! {
            biased;
            Err(error) = self.send_heartbeats(account, writer) => return Err(error),
            results = all => results,
        };

        let now = self.store.clock().now().micros();
        let finish = |ledger: &mut Ledger| {
            ledger.writer = None;
            ledger.written.extend(plans.iter().map(|plan| (plan.call.bucket().to_owned(), now)));
            for (plan, _) in plans.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
                ledger.buckets.insert(plan.call.bucket().to_owned(), plan.owned.clone());
            }
        };
        self.write_as(account, writer, &finish).await?;

        for (plan, result) in plans.iter().zip(results) {
            match result {
                Err(error) if error.status.is_server_error() && error != S3Error::no_room() => {
                    return Err(unavailable(error.message().to_owned()));
                }
                Err(error) => report.fail(plan.call.bucket(), error.message()),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    async fn send_heartbeats(&self, account: &str, writer: u64) -> Result<Infallible> {
        loop {
            sleep(HEARTBEAT).await;
            let sent = timeout(HEARTBEAT_TIMEOUT, self.write_as(account, writer, &|_| {})).await;
            sent.map_err(|_| S3Error::unavailable())??;
        }
    }

    async fn write_as(&self, account: &str, writer: u64, change: &(dyn Fn(&mut Ledger) + Sync)) -> Result {
        let checked = |ledger: &mut Ledger| {
            if ledger.writer != Some(writer) {
                return Err(unavailable("Another run has taken over. Apply the latest file again.".into()));
            }
            ledger.sequence += 1;
            change(ledger);
            Ok(())
        };
        Box::pin(self.change_ledger(account, &checked)).await
    }

    async fn write_bucket(&self, plan: &BucketPlan<'_>) -> Result {
        if plan.claims_name {
            Box::pin(self.claim_name(&plan.call)).await?;
        }
        match Box::pin(self.write_record(plan)).await {
            Err(StoreError::Conflict(_) | StoreError::NotEmpty | StoreError::NoContainer) => {
                let name = plan.call.bucket();
                return Err(unavailable(format!(
                    "Another request has changed the bucket {name}. Try again."
                )));
            }
            written => written?,
        }

        let Some(rules) = &plan.replication else { return Ok(()) };
        let call = self.bucket_call(&plan.call, plan.call.bucket()).await?;
        let mut body = RequestBody::full(rules.document.clone());
        let put = timeout(REPLICATION_TIMEOUT, Box::pin(self.put_replication(&call, &mut body))).await;
        let put = put.unwrap_or_else(|_| Err(S3Error::unavailable()));
        put.map(drop).map_err(|error| S3Error::invalid_request(format!("replication: {}", error.message())))
    }

    async fn write_record(&self, plan: &BucketPlan<'_>) -> std::result::Result<(), StoreError> {
        let account = plan.call.account();
        let name = plan.call.bucket();
        let locks = plan.changed.contains(&Setting::ObjectLock);
        if locks || plan.changed.contains(&Setting::Versioning) {
            self.store.prepare_versions(account, name, plan.after.policy).await?;
        }
        // As in PutBucketLifecycleConfiguration, the scan is scheduled both before and after the rules change.
        let scans = plan.changed.contains(&Setting::Lifecycle);
        if scans {
            Schedule::of(&self.store).schedule_scan(&plan.after.name).await?;
        }
        // A client may have set a stronger lock since the plan.
        if locks && let Some(now) = self.store.find_bucket(account, name).await? {
            let planned = plan.call.record.as_ref().and_then(|old| old.header(LockConfiguration::HEADER));
            if now.header(LockConfiguration::HEADER) != planned {
                return Err(StoreError::Conflict(now.created));
            }
        }

        if plan.is_unlisted {
            self.store.confirm_totals(&plan.after.name).await?;
        }

        let mut headers = plan.headers.clone();
        if plan.call.record.is_none() {
            headers.push((BUCKET_CREATOR.to_owned(), plan.call.principal.user.clone()));
            self.store.create_bucket(account, name, plan.after.policy, headers).await?;
        } else if !headers.is_empty() {
            self.store.update_container(account, name, headers).await?;
        }
        if scans {
            Schedule::of(&self.store).schedule_scan(&plan.after.name).await?;
        }
        Ok(())
    }
}

/// A setting that is to be removed stays in the ledger until its bucket is written.
fn claim_buckets(ledger: &mut Ledger, file: &Declaration, plans: &[BucketPlan<'_>]) {
    ledger
        .buckets
        .retain(|name, _| file.root.get("buckets").is_some_and(|buckets| buckets.get(name).is_some()));
    ledger.written.retain(|name, _| ledger.buckets.contains_key(name));
    for plan in plans {
        let name = plan.call.bucket();
        let mut owned = OwnedSettings::new();
        if plan.has_work() {
            owned = ledger.owned_settings(name, plan.call.record.as_deref());
            ledger.written.insert(name.to_owned(), BEING_WRITTEN);
        } else if let Some(time) = ledger.written.get_mut(name).filter(|time| **time == BEING_WRITTEN) {
            // An interrupted run has completed this bucket.
            *time = plan.after.created.micros();
        }
        owned.extend(plan.owned.clone());
        ledger.buckets.insert(name.to_owned(), owned);
    }
}

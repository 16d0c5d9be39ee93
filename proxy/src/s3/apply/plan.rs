//! Compares the declared buckets with the store, and finds what the store would refuse. It writes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use http::{Method, StatusCode};
use kodiak_storage_api::{Directory, HeaderValue, Timestamp};
use kodiak_transfer::{Replication, Rules};
use tokio::time::timeout;

use super::ledger::{Origin, OwnedSettings};
use super::node::Node;
use super::report::Action;
use super::run::{CONCURRENT_BUCKETS, Trigger};
use super::settings::{Difference, Headers, SETTINGS, Setting, set_header};
use super::undeclared::{grants_access, temp_url_warning};
use super::{ApplyReport, Result};
use crate::access::{Acl, Grantee, Ownership, PublicAccessBlock, account_of};
use crate::logging::Logging;
use crate::policy::Policy;
use crate::s3::S3Front;
use crate::s3::access::grants;
use crate::s3::access::settings::{acl_conflicts_with_ownership, has_grants};
use crate::s3::call::{Call, valid_bucket_name};
use crate::s3::error::S3Error;
use crate::s3::iam::declared::IamPlan;
use crate::s3::lifecycle::Lifecycle;
use crate::s3::storage_class::policy_of;
use crate::store::encryption::{BucketEncryption, Scheme};
use crate::store::transfer::is_importing;
use crate::store::{
    BucketNames, BucketSetting, EventRules, Location, Versioning, data_policy, has_policy, refuse_suspension,
};

/// The longest that a remote which does not respond can hold up a start.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct BucketPlan<'a> {
    pub(super) node: &'a Node,
    /// Its record is `None` for a new bucket.
    pub(super) call: Call,
    /// The record as it will be, except for new replication rules.
    pub(super) after: Directory,
    pub(super) headers: Headers,
    /// The settings that get a new value.
    pub(super) changed: Vec<Setting>,
    pub(super) replication: Option<Box<Rules>>,
    pub(super) claims_name: bool,
    /// About the `Deny` statements of a new policy.
    warnings: Vec<String>,
    /// A crash can leave a new bucket out of its account's listing.
    pub(super) is_unlisted: bool,
    pub(super) owned: OwnedSettings,
}

impl BucketPlan<'_> {
    pub(super) fn has_work(&self) -> bool {
        self.call.record.is_none()
            || self.is_unlisted
            || !self.headers.is_empty()
            || self.replication.is_some()
    }
}

pub(super) struct Planner<'a> {
    pub(super) front: &'a S3Front,
    pub(super) iam: &'a IamPlan,
    pub(super) report: &'a mut ApplyReport,
    pub(super) trigger: Trigger<'a>,
    pub(super) prune: bool,
}

impl Planner<'_> {
    pub(super) async fn plan<'f>(
        &mut self,
        call: &Call,
        declared: &'f [(String, Node)],
    ) -> Result<Vec<BucketPlan<'f>>> {
        if let Some((name, node)) = declared.iter().find(|(name, _)| !valid_bucket_name(name)) {
            let rule = "Use 3 to 63 lower-case letters, digits, dots and hyphens";
            return Err(node.error(format!("{name:?} is not a bucket name. {rule}.")));
        }
        let front = self.front;
        let listed = BTreeSet::from_iter(front.store.container_names(call.account()).await?);
        let mut plans = Vec::new();
        let mut wanted = Vec::from_iter(declared);
        if let Trigger::Resume(unfinished) = self.trigger {
            wanted.retain(|(name, _)| unfinished.contains(name));
        }
        for batch in wanted.chunks(CONCURRENT_BUCKETS) {
            let reads: Vec<_> = batch.iter().map(|(name, _)| front.bucket_call(call, name)).collect();
            for (mut call, (_, node)) in try_join_all(reads).await?.into_iter().zip(batch) {
                call.record.take_if(|_| self.trigger == Trigger::NewStore);
                let mut plan = self.compare(call, node).await?;
                self.check(&mut plan, declared).await?;
                self.check_unchanged_policy(&plan).await?;
                if plan.changed.contains(&Setting::Acl) {
                    self.warn_of_grantees(&plan).await;
                }
                plan.is_unlisted = plan.call.record.is_some() && !listed.contains(plan.call.bucket());
                plans.push(plan);
            }
        }
        for name in self.iam.ledger.buckets.keys() {
            if declared.iter().all(|(declared, _)| declared != name) {
                self.report
                    .warnings
                    .push(format!("bucket {name} has left the file. It stays, with its settings."));
            }
        }
        if self.trigger != Trigger::NewStore {
            self.probe_destinations(&mut plans).await?;
        }
        Ok(plans)
    }

    /// The bucket's record, or an empty one in the declared storage class.
    fn record(&self, call: &Call, node: &Node) -> Result<Directory> {
        let fields: Vec<&str> = SETTINGS.iter().map(|(name, _)| *name).chain(["storage_class"]).collect();
        node.allow_only(&fields)?;

        let existing = call.record.as_deref();
        let mut policy = existing.map_or(self.front.store.policies().default_index(), data_policy);
        let current = self.front.class(policy);
        if let Some(class) = node.get("storage_class").filter(|class| class.text() != Ok(current.as_str())) {
            let mut request = call.clone();
            set_header(&mut request, "x-amz-storage-class", class)?;
            policy = self.front.chosen_policy(&request, None).map_err(|error| class.blame(error))?;
            if existing.is_some_and(|bucket| !has_policy(bucket, policy)) {
                return Err(class.error(format!(
                    "The bucket has the storage class {current}. Change it with `kodiak bucket move`."
                )));
            }
        }
        Ok(existing.cloned().unwrap_or_else(|| Directory {
            name: format!("{}/{}", call.account(), call.bucket()),
            created: self.front.store.clock().now(),
            deleted: Timestamp::ZERO,
            policy,
            headers: Default::default(),
        }))
    }

    /// A file that names the bucket's first policy stays valid, or a move would make every start fail.
    fn warn_of_move(&mut self, bucket: &Directory, node: &Node) {
        let policies = self.front.store.policies();
        let declared = node.get("storage_class").and_then(|class| policy_of(&policies, class.text().ok()?));
        if declared.is_some_and(|declared| declared != data_policy(bucket)) {
            let (_, name) = bucket.name.split_once('/').unwrap_or_default();
            let class = self.front.class(data_policy(bucket));
            self.report.warnings.push(format!(
                "bucket {name}: it has been moved to {class}. Change its storage_class in the file"
            ));
        }
    }

    async fn compare<'f>(&mut self, call: Call, node: &'f Node) -> Result<BucketPlan<'f>> {
        let front = self.front;
        let mut record = self.record(&call, node)?;
        self.warn_of_move(&record, node);
        let earlier = self.iam.ledger.owned_settings(call.bucket(), call.record.as_deref());
        if call.record.is_none() {
            self.report.add(Action::Create, format!("bucket {}", call.bucket()));
        }
        if self.prune {
            self.report.warnings.extend(temp_url_warning(&format!("bucket {}", call.bucket()), &record));
        }

        let mut headers = Headers::new();
        let mut changed = Vec::new();
        let mut replication = None;
        let mut owned = OwnedSettings::new();
        for (name, setting) in SETTINGS {
            let item = format!("bucket {}: {name}", call.bucket());
            let limits_declared = setting == Setting::PublicAccessBlock
                && setting.is_set(&record)
                && node.get("acl").or(node.get("policy")).is_some();
            let grants = grants_access(setting, &record) || limits_declared;
            let is_taken_over = self.prune && (grants || node.get(name).is_some());
            let origin = if is_taken_over { Some(Origin::Created) } else { earlier.get(name).copied() };
            let Some(value) = node.get(name) else {
                if grants && origin != Some(Origin::Created) {
                    self.report.undeclared.push(item.clone());
                }
                if let Some(origin) = origin.filter(|_| setting.is_set(&record)) {
                    headers.extend(self.withdraw(item, setting, origin));
                }
                continue;
            };
            match front.compare_setting(&call, &record, setting, value).map_err(|error| value.blame(error))? {
                Difference::None => {
                    owned.insert(name.to_owned(), origin.unwrap_or_default());
                    continue;
                }
                Difference::Headers(new) => headers.extend(new),
                Difference::Rules(rules) => replication = Some(rules),
            }
            owned.insert(name.to_owned(), Origin::after_write(origin, setting.is_set(&record)));
            changed.push(setting);
            // A setting that cannot be read must stay replaceable.
            let before = front.export_setting(&call, setting).await.ok().flatten();
            self.report.set(item, before.map(|old| flow(&old)), flow(&value.to_json()));
        }
        if changed.contains(&Setting::ObjectLock) && !changed.contains(&Setting::Versioning) {
            headers.extend(Setting::Versioning.headers("True"));
        }

        // The cache of parsed settings needs a timestamp that no stored value has.
        let timestamp = front.store.clock().now();
        for (name, value) in headers.clone() {
            record.headers.insert(name, HeaderValue { value, timestamp });
        }
        let claims_name = call.record.is_none() && front.store.bucket_names() == BucketNames::Global;
        Ok(BucketPlan {
            node,
            call,
            after: record,
            headers,
            changed,
            replication,
            claims_name,
            warnings: Vec::new(),
            is_unlisted: false,
            owned,
        })
    }

    /// Handles a setting that has left the file.
    fn withdraw(&mut self, item: String, setting: Setting, origin: Origin) -> Headers {
        if matches!(setting, Setting::Versioning | Setting::ObjectLock) {
            self.report
                .warnings
                .push(format!("{item} has left the file. It stays, because it protects data."));
        } else if origin == Origin::Adopted {
            self.report.keep_adopted(&item);
        } else {
            self.report.add(Action::Remove, item);
            return setting.headers("");
        }
        Headers::new()
    }

    async fn check(&self, plan: &mut BucketPlan<'_>, declared: &[(String, Node)]) -> Result {
        if let Some(versioning) = plan.node.get("versioning")
            && !versioning.flag()?
            && refuse_suspension(&plan.after).is_err()
        {
            return Err(versioning.error("A bucket with object lock or replication needs versioning."));
        }
        for (name, setting) in SETTINGS {
            if plan.changed.contains(&setting)
                && (setting.is_set(&plan.after) || setting == Setting::Replication)
            {
                let node = plan.node.require(name)?;
                self.check_setting(plan, setting, declared).await.map_err(|error| node.blame(error))?;
            }
        }
        if plan.claims_name
            && let Some(holder) = self.front.store.named_bucket(plan.call.bucket()).await?
            && account_of(&holder) != plan.call.account()
        {
            return Err(plan.node.error("Another account has claimed this bucket name. Choose another."));
        }
        Ok(())
    }

    /// A `Deny` stops matching when its user is renamed, although the policy stays the same.
    async fn check_unchanged_policy(&mut self, plan: &BucketPlan<'_>) -> Result {
        if plan.changed.contains(&Setting::Policy) {
            let bucket = plan.call.bucket();
            self.report.warnings.extend(plan.warnings.iter().map(|it| format!("bucket {bucket}: {it}")));
            return Ok(());
        }
        let Ok(Some(policy)) = self.front.store.setting::<Policy>(&plan.after) else { return Ok(()) };
        let problems = self.iam.unmatched_denials(self.front, &policy, &plan.call.principal).await?;
        let subject = format!("bucket {}", plan.call.bucket());
        self.iam.report_denials(&subject, plan.node.get("policy"), problems, self.report)
    }

    /// An unknown grantee is no mistake, because users outside the file come and go while it stays the same.
    async fn warn_of_grantees(&mut self, plan: &BucketPlan<'_>) {
        let mut seen = BTreeSet::new();
        for grant in Acl::of_bucket(&plan.after).grants {
            if let Grantee::User(id) = grant.grantee
                && seen.insert(id.clone())
                && let Some(doubt) = Box::pin(self.iam.doubt_grantee(self.front, &id)).await
            {
                self.report.warnings.push(format!("bucket {}: the grantee {id} {doubt}", plan.call.bucket()));
            }
        }
    }

    /// Checks a new value against the bucket's other settings and the rest of the store.
    async fn check_setting(
        &self,
        plan: &mut BucketPlan<'_>,
        setting: Setting,
        declared: &[(String, Node)],
    ) -> Result {
        let store = &self.front.store;
        let bucket = &plan.after;
        let account = plan.call.account();
        match setting {
            Setting::Versioning | Setting::ObjectLock => {
                let was_unversioned = |old: &Directory| Versioning::of(old) == Versioning::Never;
                let is_blocked =
                    is_importing(bucket) && plan.call.record.as_deref().is_some_and(was_unversioned);
                refuse_if(is_blocked, "Finish the bucket's import before you enable versioning.")?;
                refuse_if(store.is_available(bucket.policy), "Versioning needs a strict storage policy.")?;
                refuse_if(Location::of(bucket).is_some(), "The bucket uses Swift's legacy versioning.")?;
            }
            Setting::Encryption => {
                // Every write would fail without the key. The default one is created on demand.
                if let Some(Scheme::Kms(options)) =
                    stored::<BucketEncryption>(self.front, bucket)?.default.clone()
                    && !(options.key_id.is_empty() || options.key_id.ends_with("aws/s3"))
                {
                    store.new_data_key(Scheme::Kms(options), None).await?;
                }
            }
            Setting::Acl => {
                let acl = Acl::of_bucket(bucket);
                grants::check_allowed(bucket, &acl)?;
                plan.claims_name |= acl.is_public();
            }
            Setting::Ownership if Ownership::disables_acls(bucket) && has_grants(bucket) => {
                return Err(acl_conflicts_with_ownership());
            }
            Setting::Policy => self.check_policy(plan).await?,
            Setting::Lifecycle => {
                let lifecycle = stored::<Lifecycle>(self.front, bucket)?;
                self.front.check_transitions(account, bucket.policy, &lifecycle).await?;
            }
            Setting::Cors | Setting::Website => plan.claims_name = true,
            Setting::Notification => {
                for rule in &stored::<EventRules>(self.front, bucket)?.0 {
                    let exists = store
                        .notifications()
                        .webhook(&rule.webhook)
                        .is_some_and(|webhook| webhook.admits(account));
                    refuse_if(
                        !exists,
                        &format!("No webhook {} is configured for this account.", rule.webhook),
                    )?;
                }
            }
            Setting::Logging => {
                let target = stored::<Logging>(self.front, bucket)?.bucket.clone();
                let is_declared = declared.iter().any(|(name, _)| *name == target);
                let exists = is_declared || store.find_bucket(account, &target).await?.is_some();
                refuse_if(!exists, &format!("The target bucket {target} does not exist. Declare it."))?;
            }
            Setting::Replication => {
                refuse_if(
                    Versioning::of(bucket) != Versioning::Enabled,
                    "Replication needs `versioning: true`.",
                )?;
                let remote = plan.replication.as_ref().and_then(|rules| rules.target.remote.as_deref());
                self.front.remote_client(account, remote)?;
            }
            _ => {}
        }
        Ok(())
    }

    async fn check_policy(&self, plan: &mut BucketPlan<'_>) -> Result {
        let store = &self.front.store;
        let bucket = &plan.after;
        let policy = stored::<Policy>(self.front, bucket)?;
        let is_blocked = policy.is_public() && PublicAccessBlock::of(bucket).block_public_policy;
        refuse_if(is_blocked, "The policy is public, and the bucket has BlockPublicPolicy enabled.")?;
        let old = plan.call.record.as_ref().and_then(|old| store.setting::<Policy>(old).ok().flatten());
        // A policy that was deleted by hand must be able to return, even if a user that it denies has gone.
        let owned = self.iam.ledger.owned_settings(plan.call.bucket(), plan.call.record.as_deref());
        let old = old.or_else(|| owned.contains_key("policy").then(|| policy.clone()));
        let author = &plan.call.principal;
        plan.warnings = self.iam.check_bucket_policy(self.front, &policy, old.as_deref(), author).await?;
        plan.claims_name |= policy.allows_anonymous();
        Ok(())
    }

    /// Rules wait for a later run if their remote is down. At a start they also wait if it refuses them, because two
    /// new sites can each be the other's destination.
    async fn probe_destinations(&mut self, plans: &mut [BucketPlan<'_>]) -> Result {
        let front = self.front;
        let mut targets = Vec::new();
        for plan in plans.iter() {
            if plan.replication.is_none()
                && let Some(kept) = front.store.setting::<Replication>(&plan.after)?
            {
                targets.push(kept.rules.target.clone());
            }
        }
        for plan in plans.iter() {
            let Some(rules) = &plan.replication else { continue };
            if targets.contains(&rules.target) {
                return Err(plan
                    .node
                    .require("replication")?
                    .error("Another bucket has the same destination."));
            }
            targets.push(rules.target.clone());
        }

        let probes: Vec<_> = plans.iter().map(|plan| Box::pin(probe(front, plan))).collect();
        let results = join_all(probes).await;
        for (plan, result) in plans.iter_mut().zip(results) {
            let Err(error) = result else { continue };
            if error.status.is_client_error() && self.trigger == Trigger::Command {
                return Err(plan.node.require("replication")?.blame(error));
            }
            self.report.fail(plan.call.bucket(), &format!("replication: {}", error.message()));
            plan.replication = None;
            let earlier = self.iam.ledger.owned_settings(plan.call.bucket(), plan.call.record.as_deref());
            plan.owned.insert("replication".into(), earlier.get("replication").copied().unwrap_or_default());
        }
        Ok(())
    }
}

async fn probe(front: &S3Front, plan: &BucketPlan<'_>) -> Result {
    // Rules can be disabled while the destination is down.
    let Some(rules) = plan.replication.as_deref().filter(|rules| !rules.rules.is_empty()) else {
        return Ok(());
    };
    let inspect = async {
        let is_kodiak = front.inspect_target(&plan.call, &plan.after, rules).await?;
        // These two reads also cover a Kodiak 0.3.0, unless the key may only replicate.
        let client = front.remote_client(plan.call.account(), rules.target.remote.as_deref())?;
        let name = &rules.target.bucket;
        if Setting::ObjectLock.is_set(&plan.after) {
            let lock = client.call(Method::GET, name, "", &[("object-lock", "")], &[], Bytes::new()).await?;
            refuse_if(
                lock.status() == StatusCode::NOT_FOUND,
                &format!("The destination {name} needs object lock too."),
            )?;
        }
        let response = client.call(Method::GET, name, "", &[("versioning", "")], &[], Bytes::new()).await?;
        let is_unversioned =
            response.status().is_success() && !String::from_utf8_lossy(response.body()).contains("Enabled");
        let is_missing = response.status() == StatusCode::NOT_FOUND;
        refuse_if(
            is_missing || is_unversioned,
            &format!("The destination {name} must exist and have versioning."),
        )?;
        Ok(front.transfers.check_target(&plan.after, rules, is_kodiak).await?)
    };
    timeout(REMOTE_TIMEOUT, inspect).await.unwrap_or_else(|_| Err(S3Error::unavailable()))
}

fn stored<T: BucketSetting>(front: &S3Front, bucket: &Directory) -> Result<Arc<T>> {
    front.store.setting::<T>(bucket)?.ok_or_else(S3Error::internal)
}

fn refuse_if(condition: bool, message: &str) -> Result {
    if condition { Err(S3Error::invalid_request(message.to_owned())) } else { Ok(()) }
}

/// A value on one line, without the quotes that would make `7` differ from `"7"`.
fn flow(value: &serde_json::Value) -> String {
    value.to_string().replace("\":", ": ").replace(",\"", ", ").replace('"', "")
}

//! The IAM part of [`crate::s3::apply`].
//!
//! `entities`, `parts` and `keys` change a copy of the account's records, without I/O. They call IAM's own actions, so
//! the file has the API's rules and limits.

mod entities;
mod export;
mod keys;
mod parts;
mod undeclared;

use std::borrow::Cow;
use std::sync::Arc;

use kodiak_auth::Principal;
use kodiak_iam::accounts::{self, Account, damaged};
use kodiak_iam::api::{Operation, Request};
use kodiak_iam::credentials::SESSION_KEY_PREFIX;
use kodiak_iam::limited::is_limited;
use kodiak_iam::records::{KeyVersion, Kind, Record, Records};
use kodiak_iam::wire::{Params, compile};
use kodiak_iam::{Issuers, Keys};

use super::Result;
use crate::policy::{Policy, PolicyKind, account_id, account_number};
use crate::s3::S3Front;
use crate::s3::apply::ledger::Ledger;
use crate::s3::apply::node::Node;
use crate::s3::apply::{ApplyReport, Declaration};
use crate::s3::error::S3Error;
use crate::s3::xml::Xml;

/// The sections of the file. An entity refers only to those of earlier sections.
const SECTIONS: [(&str, Kind); 5] = [
    ("policies", Kind::Policy),
    ("providers", Kind::Provider),
    ("groups", Kind::Group),
    ("users", Kind::User),
    ("roles", Kind::Role),
];

/// An account's records as they were read.
pub(in crate::s3) struct Snapshot(Arc<Account>);

impl Snapshot {
    pub(in crate::s3) fn empty() -> Snapshot {
        Snapshot(Arc::default())
    }

    pub(in crate::s3) fn ledger(&self) -> &Ledger {
        &self.0.records.declared
    }

    pub(in crate::s3) fn is_empty(&self) -> bool {
        self.0.records.account.is_empty()
    }
}

/// An account's records as the file wants them.
pub(in crate::s3) struct IamPlan {
    records: Records,
    pub(in crate::s3) ledger: Ledger,
    /// The access keys that `index` does not yet point at the account.
    unclaimed: Vec<String>,
    index: Arc<Account>,
    /// Whether a user or role may continue under another name.
    pub(in crate::s3) renames: bool,
}

impl IamPlan {
    pub(in crate::s3) fn unchanged(snapshot: &Snapshot) -> IamPlan {
        IamPlan {
            records: snapshot.0.records.clone(),
            ledger: snapshot.ledger().clone(),
            unclaimed: Vec::new(),
            index: Arc::default(),
            renames: false,
        }
    }

    fn to_records(&self) -> Records {
        Records { declared: self.ledger.clone(), ..self.records.clone() }
    }

    pub(in crate::s3) fn check_size(&self, snapshot: &Snapshot) -> Result {
        accounts::encode(&self.to_records(), snapshot.0.bytes).map(drop)
    }

    pub(in crate::s3) fn is_stored_in(&self, Snapshot(stored): &Snapshot) -> bool {
        self.unclaimed.is_empty()
            && self.ledger == stored.records.declared
            && self.records.entities == stored.records.entities
    }

    /// Why an ACL's grantee `ACCOUNT:USER` seems to match nobody. The proxy cannot look up Keystone's users.
    pub(in crate::s3) async fn doubt_grantee(&self, front: &S3Front, id: &str) -> Option<&'static str> {
        let (account, user) = id.split_once(':').filter(|(account, _)| *account != "*")?;
        let account = format!("AUTH_{account}");
        if user == "*" {
            let is_unknown = front.authenticator.is_suspended(&account).await.ok()?;
            return is_unknown
                .then_some("names no known account. Correct it, unless it is a Keystone project.");
        }

        let stored = front.iam.iam_account(account_number(&account)).await.ok()?;
        if stored.records.entities.contains_key(user) || front.iam.is_known(id).await.ok()? {
            None
        } else if account == self.records.account && self.records.named(Kind::User, user).is_some() {
            Some("does not match the IAM user of that name. Give the user a policy instead.")
        } else {
            Some("is not a configured user. Correct it, unless it is a Keystone user.")
        }
    }

    /// A policy may deny a user that the same file creates. It replaces `stored`. Returns warnings.
    pub(in crate::s3) async fn check_bucket_policy(
        &self,
        front: &S3Front,
        policy: &Policy,
        stored: Option<&Policy>,
        author: &Principal,
    ) -> Result<Vec<String>> {
        let problems = self.unmatched_denials(front, policy, author).await?;
        let review =
            Box::pin(front.iam.review_outsiders(Some(&self.records), policy, stored, author)).await?;
        match problems.into_iter().chain(review.unmatched).next() {
            Some(problem) => Err(S3Error::invalid_request(problem)),
            None => Ok(review.warnings),
        }
    }

    /// A message for each principal that a bucket policy denies, and that would match nobody.
    pub(in crate::s3) async fn unmatched_denials(
        &self,
        front: &S3Front,
        policy: &Policy,
        author: &Principal,
    ) -> Result<Vec<String>> {
        front.iam.unmatched_denials_in(Some(&self.records), policy, PolicyKind::Bucket, author).await
    }

    /// Handles the unmatched denials of a policy that this run does not change. They are a mistake only if the file
    /// declares the policy and renames a principal. A file that merely removes one must be able to revoke its keys.
    pub(in crate::s3) fn report_denials(
        &self,
        subject: &str,
        declared: Option<&Node>,
        problems: Vec<String>,
        report: &mut ApplyReport,
    ) -> Result {
        for problem in problems {
            match declared {
                Some(node) if self.renames => return Err(node.error(format!("{subject}: {problem}"))),
                _ => report.warnings.push(format!("{subject}: {problem}")),
            }
        }
        Ok(())
    }
}

/// Whether one user or role goes while another arrives or takes over a key.
fn may_rename(before: &Records, after: &Records) -> bool {
    let lacks_one_of = |records: &Records, other: &Records| {
        other.all(Kind::User).chain(other.all(Kind::Role)).any(|record| records.get(&record.id).is_none())
    };
    let has_moved_key = |user: &Record| {
        user.keys.keys().any(|key| before.user_of_key(key).is_some_and(|holder| holder.id != user.id))
    };
    lacks_one_of(after, before) && (lacks_one_of(before, after) || after.all(Kind::User).any(has_moved_key))
}

/// The records while the file is merged into them.
struct Merge<'a> {
    file: &'a Declaration,
    before: &'a Records,
    records: Records,
    ledger: Ledger,
    report: &'a mut ApplyReport,
    /// The accepted versions of the credential key. The first one encrypts new secrets.
    versions: &'a [Arc<Keys>],
    /// It makes the fingerprints, which must outlast rotations.
    initial: &'a Keys,
    issuers: Option<&'a dyn Issuers>,
    now: u64,
}

impl Merge<'_> {
    /// Runs one of IAM's actions on the copy.
    fn call(&mut self, action: &str, parameters: &[(&str, &str)]) -> Result {
        let parameters: Vec<_> =
            parameters.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        let operation = Operation::named(action)?;
        let params = Params::parse(&parameters, &[])?;
        let mut request = Request {
            kind: operation.kind,
            records: Cow::Owned(std::mem::take(&mut self.records)),
            params: &params,
            now: self.now,
            keys: self.initial,
            issuers: self.issuers,
        };
        let result = (operation.handler)(&mut request, &mut Xml::fragment());
        self.records = request.records.into_owned();
        result
    }

    /// Runs an action on an entity. `*` in its name stands for the entity's kind.
    fn call_on(&mut self, record: &Record, action: &str, parameters: &[(&str, &str)]) -> Result {
        let word = record.kind.word();
        let (name, value) = match record.kind {
            Kind::Policy | Kind::Provider => (format!("{word}Arn"), self.records.arn(record)),
            _ => (format!("{word}Name"), record.name.clone()),
        };
        let mut all = vec![(name.as_str(), value.as_str())];
        all.extend_from_slice(parameters);
        self.call(&action.replace('*', word), &all)
    }

    fn record_mut(&mut self, id: &str) -> Result<&mut Record> {
        self.records.entities.get_mut(id).ok_or_else(|| damaged(format!("{id} is missing")))
    }
}

/// An entity's name in the file.
fn declared_name(record: &Record) -> &str {
    if record.kind == Kind::Provider { &record.provider.url } else { &record.name }
}

/// An entity's name in reports.
fn label(record: &Record) -> String {
    format!("{} {}", record.kind.noun(), declared_name(record))
}

/// The default version of a managed policy.
fn document_of(policy: &Record) -> &str {
    policy.versions.all.get(&policy.versions.default).map_or("", |version| &version.document)
}

impl S3Front {
    pub(in crate::s3) async fn iam_snapshot(&self, account: &str) -> Result<Snapshot> {
        let stored = Box::pin(self.iam.latest_account(account_number(account))).await?;
        let holder = &stored.records.account;
        if !holder.is_empty() && holder != account {
            return Err(damaged(format!("the accounts {account} and {holder} have the same number")));
        }
        Ok(Snapshot(stored))
    }

    pub(in crate::s3) async fn plan_iam(
        &self,
        owner: &Principal,
        file: &Declaration,
        snapshot: &Snapshot,
        ledger: Ledger,
        report: &mut ApplyReport,
    ) -> Result<IamPlan> {
        let taken_over = file.prune.then(|| undeclared::take_over(&snapshot.0.records));
        let before = taken_over.as_ref().unwrap_or(&snapshot.0.records);
        let declared_keys = keys::parse(file)?;
        let (current, mut versions) = self.iam.accepted_keys().await?;
        versions.insert(0, current);
        let initial = self.iam.keys_of(&KeyVersion::default()).await?;

        let mut merge = Merge {
            file,
            before,
            records: Records { account: owner.account.clone(), ..before.clone() },
            ledger,
            report,
            versions: &versions,
            initial: &initial,
            issuers: self.iam.issuers(),
            now: self.store.now(),
        };
        merge.records.note_aliases(owner);
        merge.entities()?;
        merge.keys(&declared_keys)?;
        if file.prune {
            merge.prune_keys();
        }
        merge.list_undeclared();
        let Merge { records, ledger, report, .. } = merge;
        let renames = may_rename(before, &records);

        let number = account_number(&owner.account);
        let index = self.iam.key_index().await?;
        let mut unclaimed = Vec::new();
        for key in &declared_keys {
            let is_claimed = index.records.imported_keys.get(&key.id) == Some(&number);
            let is_settled = is_claimed && before.user_of_key(&key.id).is_some();
            if is_settled || records.user_of_key(&key.id).is_none() {
                continue;
            }
            if self.iam.is_key_taken(&key.id, number, &index.records).await? {
                let why = if self.iam.is_reserved(&key.id) {
                    "is in use as the root key, or by a user in the node's settings"
                } else if key.id.starts_with(SESSION_KEY_PREFIX) || is_limited(&key.id) {
                    "has the form of a generated key"
                } else {
                    "is in use by another account, an EC2 credential or the root user"
                };
                return Err(key
                    .node
                    .require("access_key")?
                    .error(format!("The access key {why}. Choose another.")));
            }
            unclaimed.extend((!is_claimed).then(|| key.id.clone()));
        }
        let plan = IamPlan { records, ledger, unclaimed, index, renames };
        self.check_principals(owner, file, before, &plan, report).await?;
        Ok(plan)
    }

    /// The checks of CreateUser and of trust policies that need I/O.
    async fn check_principals(
        &self,
        owner: &Principal,
        file: &Declaration,
        before: &Records,
        plan: &IamPlan,
        report: &mut ApplyReport,
    ) -> Result {
        for (name, node) in file.root.map("users")? {
            let is_new = before.named(Kind::User, name).is_none();
            if is_new && self.iam.is_known(&format!("{}:{name}", account_id(&owner.account))).await? {
                return Err(node.error(format!("The account already has a configured user named {name}.")));
            }
        }
        for (name, node) in file.root.map("roles")? {
            let trust = node.require("trust")?;
            let is_unchanged =
                before.named(Kind::Role, name).is_some_and(|old| trust.is_policy(&old.role.trust));
            let policy = match trust.parse_policy(|json| compile(&json, PolicyKind::Trust)) {
                // An earlier release may have accepted it.
                Err(_) if is_unchanged => continue,
                policy => policy?,
            };
            let problems =
                self.iam.unmatched_denials_in(Some(&plan.records), &policy, PolicyKind::Trust, owner).await?;
            if let Some(problem) = problems.first().filter(|_| !is_unchanged) {
                return Err(trust.error(problem));
            }
            plan.report_denials(&format!("role {name}"), Some(trust), problems, report)?;
            if is_unchanged {
                continue;
            }

            let old = before.named(Kind::Role, name);
            let stored = old.and_then(|old| compile(&old.role.trust, PolicyKind::Trust).ok());
            let review =
                Box::pin(self.iam.review_outsiders(Some(&plan.records), &policy, stored.as_ref(), owner))
                    .await?;
            if let Some(problem) = review.unmatched.first() {
                return Err(trust.error(problem));
            }
            report.warnings.extend(review.warnings.iter().map(|warning| format!("role {name}: {warning}")));
        }
        Ok(())
    }

    /// Returns false if the account has changed since `snapshot`. The caller must outlast the leases.
    pub(in crate::s3) async fn commit_iam(&self, snapshot: &Snapshot, plan: &IamPlan) -> Result<bool> {
        let number = account_number(&plan.records.account);
        // An entry in the index grants nothing, so it can come first. A new key then works as the old one ends.
        if !plan.unclaimed.is_empty() {
            let keys: Vec<&String> = plan.unclaimed.iter().collect();
            self.iam.claim_keys(&keys, number, &plan.index.records).await?;
        }
        let replace = |current: &Records| {
            if *current != snapshot.0.records {
                return Err(S3Error::precondition_failed());
            }
            Ok((plan.to_records(), ()))
        };
        match self.iam.swap_records(number, replace).await {
            Err(error) if error == S3Error::precondition_failed() => Ok(false),
            swapped => swapped.map(|()| true),
        }
    }

    pub(in crate::s3) async fn change_ledger(
        &self,
        account: &str,
        change: &(dyn Fn(&mut Ledger) -> Result + Sync),
    ) -> Result {
        let replace = |current: &Records| {
            let mut records = current.clone();
            change(&mut records.declared)?;
            Ok((records, ()))
        };
        self.iam.swap_records(account_number(account), replace).await
    }
}

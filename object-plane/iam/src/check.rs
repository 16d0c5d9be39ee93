//! Lists stored policies and keys that do not have the effect that they appear to have.

use std::collections::BTreeSet;

use kodiak_auth::Principal;
use kodiak_store::policy::{Policy, PolicyKind, account_number};
use serde::Serialize;

use super::Result;
use super::records::Kind;
use super::wire::compile;
use crate::Iam;

#[derive(Serialize)]
pub struct Finding {
    account: String,
    /// Such as `bucket photos`.
    subject: String,
    problem: String,
}

impl Iam {
    /// Checks the caller's account, or every account for a reseller administrator.
    pub async fn check_access(&self, caller: &Principal) -> Result<Vec<Finding>> {
        let mut accounts = BTreeSet::from([caller.account.clone()]);
        if caller.reseller_admin {
            accounts.extend(self.store.all_accounts().await?);
            for number in self.accounts_with_records().await? {
                accounts.insert(self.iam_account(number).await?.records.account.clone());
            }
        }

        let mut findings = Vec::new();
        for account in accounts {
            if !account.is_empty() && !self.store.account_is_deleted(&account).await? {
                findings.extend(self.check_account(&Principal { account, ..caller.clone() }).await?);
            }
        }
        Ok(findings)
    }

    /// Leaves out the names that cannot be looked up, because no change of the policy would clear them.
    async fn all_unmatched_denials(
        &self,
        policy: &Policy,
        kind: PolicyKind,
        owner: &Principal,
    ) -> Result<Vec<String>> {
        let mut problems = self.unmatched_denials(policy, kind, owner).await?;
        problems.extend(Box::pin(self.review_outsiders(None, policy, None, owner)).await?.unmatched);
        Ok(problems)
    }

    async fn check_account(&self, owner: &Principal) -> Result<Vec<Finding>> {
        let account = &owner.account;
        let mut findings = Vec::new();
        let mut report =
            |subject, problem| findings.push(Finding { account: account.clone(), subject, problem });

        for name in self.store.container_names(account).await? {
            let Some(bucket) = self.store.find_bucket(account, &name).await? else { continue };
            let problems = match self.store.setting::<Policy>(&bucket) {
                Ok(Some(policy)) => self.all_unmatched_denials(&policy, PolicyKind::Bucket, owner).await?,
                Ok(None) => continue,
                Err(error) => vec![format!("The policy cannot be read: {error}. Replace it.")],
            };
            for problem in problems {
                report(format!("bucket {name}"), problem);
            }
        }

        let stored = self.iam_account(account_number(account)).await?;
        for record in stored.records.entities.values() {
            if record.kind == Kind::Role {
                let trust = compile(&record.role.trust, PolicyKind::Trust)?;
                for problem in self.all_unmatched_denials(&trust, PolicyKind::Trust, owner).await? {
                    report(format!("role {}", record.name), problem);
                }
            }
            for key in record.keys.keys().filter(|key| self.is_reserved(key)) {
                let problem = format!(
                    "The access key {key} does not work, because a configured user has it too. Replace one of them."
                );
                report(format!("user {}", record.name), problem);
            }
        }
        Ok(findings)
    }
}

//! Finds the grants on buckets, and on the account, that the file does not declare.

use futures_util::future::try_join_all;
use kodiak_storage_api::Directory;

use super::report::Action;
use super::run::CONCURRENT_BUCKETS;
use super::settings::Setting;
use super::{ApplyReport, Declaration, Result};
use crate::access::{Acl, container_acl};
use crate::policy::Policy;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::iam::declared::IamPlan;
use crate::store::StoreError;
use crate::swift::account_acl;

/// Swift's `X-Account-Access-Control`. A file cannot declare it.
pub(super) const ACCOUNT_ACL: &str = "account: Swift ACL";

/// Whether the bucket has this setting, and the setting decides who has access.
pub(super) fn grants_access(setting: Setting, bucket: &Directory) -> bool {
    match setting {
        Setting::Policy => setting.is_set(bucket),
        Setting::Acl => {
            Acl::of_bucket(bucket).is_shared()
                || [container_acl::READ, container_acl::WRITE]
                    .iter()
                    .any(|name| bucket.header(name).is_some())
        }
        _ => false,
    }
}

/// A warning if anyone who has learned a key of Swift's temporary URLs keeps access after `--prune`.
pub(super) fn temp_url_warning(subject: &str, record: &Directory) -> Option<String> {
    let is_key = |name: &String| name.contains("-meta-temp-url-key") && record.header(name).is_some();
    let warning = || format!("{subject}: its key for Swift's temporary URLs stays. Remove it by hand.");
    record.headers.keys().any(is_key).then(warning)
}

impl S3Front {
    /// Reports the account's own ACL, or its removal.
    pub(super) async fn review_account(
        &self,
        call: &Call,
        file: &Declaration,
        report: &mut ApplyReport,
    ) -> Result {
        let account = match self.store.account(call.account()).await {
            Err(StoreError::NoAccount) => return Ok(()),
            found => found?.directory,
        };
        let acl = account.header(account_acl::STORED).filter(|acl| *acl != "{}");
        match (acl, file.prune) {
            (Some(_), true) => report.add(Action::Remove, ACCOUNT_ACL.into()),
            (Some(_), false) => report.undeclared.push(ACCOUNT_ACL.into()),
            (None, _) => {}
        }
        report.warnings.extend(temp_url_warning("account", &account).filter(|_| file.prune));
        Ok(())
    }

    /// Makes the change that [`S3Front::review_account`] has reported.
    pub(super) async fn prune_account(&self, call: &Call, report: &ApplyReport) -> Result {
        if report.changes_account() {
            self.store
                .update_account(call.account(), vec![(account_acl::STORED.into(), String::new())])
                .await?;
        }
        Ok(())
    }

    /// Reports the policies and ACLs of the buckets that the file does not name.
    pub(super) async fn review_other_buckets(
        &self,
        call: &Call,
        file: &Declaration,
        iam: &IamPlan,
        report: &mut ApplyReport,
    ) -> Result {
        let declared = file.root.get("buckets");
        let mut names = Vec::from_iter(self.store.container_names(call.account()).await?);
        names.retain(|name| declared.is_none_or(|buckets| buckets.get(name).is_none()));
        for batch in names.chunks(CONCURRENT_BUCKETS) {
            let reads: Vec<_> =
                batch.iter().map(|name| self.store.find_bucket(call.account(), name)).collect();
            for (name, bucket) in batch.iter().zip(try_join_all(reads).await?) {
                let Some(bucket) = bucket else { continue };
                for (field, setting) in [("acl", Setting::Acl), ("policy", Setting::Policy)] {
                    if grants_access(setting, &bucket) {
                        let item = format!("bucket {name}: {field} (declare the bucket to manage it)");
                        report.unprunable.push(item.clone());
                        report.undeclared.push(item);
                    }
                }
                report
                    .warnings
                    .extend(temp_url_warning(&format!("bucket {name}"), &bucket).filter(|_| file.prune));
                // The file cannot correct a policy that it does not declare, so this is no mistake in the file.
                if let Ok(Some(policy)) = self.store.setting::<Policy>(&bucket) {
                    let problems = iam.unmatched_denials(self, &policy, &call.principal).await?;
                    report
                        .warnings
                        .extend(problems.iter().map(|problem| format!("bucket {name}: {problem}")));
                }
            }
        }
        Ok(())
    }
}

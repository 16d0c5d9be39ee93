//! Finds the grants on buckets that the file does not declare.

use futures_util::future::try_join_all;
use kodiak_storage_api::Directory;

use super::run::CONCURRENT_BUCKETS;
use super::settings::Setting;
use super::{ApplyReport, Declaration, Result};
use crate::access::{Acl, container_acl};
use crate::policy::Policy;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::iam::declared::IamPlan;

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

impl S3Front {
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

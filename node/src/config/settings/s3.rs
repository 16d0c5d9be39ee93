//! The `[proxy.s3]` section.

use kodiak_proxy::s3::S3Settings;
use kodiak_proxy::store::BucketNames;
use serde::{Deserialize, Serialize};

/// `[proxy.s3]`: the keys of [`S3Settings`], and those that apply to the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct S3Section {
    /// The region that buckets report.
    pub region: String,
    /// Refuses signatures and location constraints that name another region.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub check_region: bool,
    /// Domains whose first label is a bucket.
    pub domains: Vec<String>,
    /// Not written by default, so that an older release can still read the file.
    #[serde(skip_serializing_if = "is_per_account")]
    pub bucket_names: BucketNames,
}

fn is_per_account(names: &BucketNames) -> bool {
    *names == BucketNames::PerAccount
}

impl Default for S3Section {
    fn default() -> S3Section {
        let S3Settings { region, domains } = S3Settings::default();
        S3Section { region, check_region: false, domains, bucket_names: BucketNames::default() }
    }
}

impl S3Section {
    /// The settings of the S3 front end.
    pub fn front(&self) -> S3Settings {
        S3Settings { region: self.region.clone(), domains: self.domains.clone() }
    }
}

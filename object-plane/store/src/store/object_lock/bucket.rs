//! A bucket's object lock configuration.

use kodiak_storage_api::{Directory, PolicyIndex};
use time::{Duration, OffsetDateTime};

use super::{LockMode, Retention, protected};
use crate::store::{BucketSetting, ENABLED, Store, StoreError, WriteError};

const DAY_MILLIS: u64 = 24 * 3600 * 1000;

/// The configuration of a bucket that has object lock. It can be replaced, but never removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LockConfiguration {
    pub default: Option<DefaultRetention>,
}

/// The retention of new versions that do not bring their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DefaultRetention {
    pub mode: LockMode,
    pub period: Period,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Period {
    Days(u16),
    /// Calendar years.
    Years(u16),
}

impl DefaultRetention {
    /// The retention of a version that is written at `now`, in milliseconds since 1970.
    pub(super) fn starting(self, now: u64) -> Retention {
        let days = match self.period {
            Period::Days(days) => u64::from(days),
            Period::Years(years) => days_in_years(now, years).unwrap_or(u64::from(years) * 366),
        };
        Retention { mode: self.mode, until: now + days * DAY_MILLIS }
    }
}

fn days_in_years(now: u64, years: u16) -> Option<u64> {
    let start = OffsetDateTime::from_unix_timestamp(i64::try_from(now / 1000).ok()?).ok()?.date();
    let year = start.year() + i32::from(years);
    // A period that starts on 29 February ends on 1 March of a common year.
    let end = start.replace_year(year).or_else(|_| (start + Duration::DAY).replace_year(year)).ok()?;
    u64::try_from((end - start).whole_days()).ok()
}

impl LockConfiguration {
    pub fn encode(self) -> String {
        match self.default {
            None => "enabled".into(),
            Some(DefaultRetention { mode, period: Period::Days(days) }) => {
                format!("{} {days} days", mode.name())
            }
            Some(DefaultRetention { mode, period: Period::Years(years) }) => {
                format!("{} {years} years", mode.name())
            }
        }
    }
}

impl BucketSetting for LockConfiguration {
    const HEADER: &'static str = "x-container-sysmeta-s3-object-lock";

    fn decode(stored: &str) -> Result<LockConfiguration, String> {
        let default = |mode, count: &str, period: fn(u16) -> Period| {
            let default =
                DefaultRetention { mode: LockMode::parse(mode)?, period: period(count.parse().ok()?) };
            Some(LockConfiguration { default: Some(default) })
        };
        let parsed = match stored.split(' ').collect::<Vec<_>>()[..] {
            ["enabled"] => Some(LockConfiguration::default()),
            [mode, count, "days"] => default(mode, count, Period::Days),
            [mode, count, "years"] => default(mode, count, Period::Years),
            _ => None,
        };
        parsed.ok_or_else(|| format!("unknown configuration {stored:?}"))
    }
}

pub fn has_object_lock(bucket: &Directory) -> bool {
    bucket.header(LockConfiguration::HEADER).is_some()
}

/// Fails if a client's object would pass for a delete marker in a bucket with object lock.
pub fn refuse_marker_type(bucket: &Directory, content_type: &str) -> Result<(), WriteError> {
    if content_type == crate::store::DELETE_MARKER && has_object_lock(bucket) {
        return Err(protected(&format!("the content type {content_type} is reserved for delete markers.")));
    }
    Ok(())
}

/// Fails if the bucket's versioning cannot be suspended. A suspension that races with enabling object lock has no
/// effect, because [`crate::store::Versioning::of`] gives the lock precedence.
pub fn refuse_suspension(bucket: &Directory) -> Result<(), WriteError> {
    if has_object_lock(bucket) {
        return Err(protected("versioning cannot be suspended."));
    }
    if crate::store::transfer::needs_versions(bucket) {
        return Err(StoreError::Refused(
            "Versioning cannot be suspended on a replica or a replicated bucket.".into(),
        )
        .into());
    }
    Ok(())
}

impl Store {
    /// Prepares a new or existing bucket for object lock, and returns the headers that enable it.
    #[doc(hidden)]
    pub async fn prepare_object_lock(
        &self,
        account: &str,
        bucket: &str,
        policy: PolicyIndex,
        configuration: LockConfiguration,
    ) -> Result<Vec<(String, String)>, StoreError> {
        self.require_upgraded("object lock").await?;
        self.prepare_versions(account, bucket, policy).await?;
        Ok(vec![(ENABLED.into(), "True".into()), (LockConfiguration::HEADER.into(), configuration.encode())])
    }

    /// Fails if the account has a bucket with object lock. Deleting the account would make its versions unreadable.
    pub(in crate::store) async fn refuse_locked_buckets(&self, account: &str) -> Result<(), WriteError> {
        let mut after = None;
        loop {
            let buckets = self.versioned_containers(account, after.as_deref()).await?;
            for bucket in &buckets {
                match self.own_directory(account, bucket).await {
                    Ok(info) if has_object_lock(&info.directory) => {
                        return Err(protected(&format!("delete the bucket {bucket:?} before its account.")));
                    }
                    Ok(_) | Err(StoreError::NoContainer) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            after = buckets.into_iter().next_back();
            if after.is_none() {
                return Ok(());
            }
        }
    }
}

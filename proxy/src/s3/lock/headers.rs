//! The request and response headers of object lock.

use http::{HeaderMap, HeaderValue};
use kodiak_storage_api::{Directory, ObjectRecord, PolicyIndex};

use super::document::{format_date, hold_status, invalid, parse_date, parse_hold_status};
use crate::policy::Action;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::store::{Bypass, LockConfiguration, LockMode, NewObject, ObjectLock, Retention};

pub(in crate::s3) const MODE: &str = "x-amz-object-lock-mode";
pub(in crate::s3) const UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub(in crate::s3) const LEGAL_HOLD: &str = "x-amz-object-lock-legal-hold";
const BUCKET_ENABLED: &str = "x-amz-bucket-object-lock-enabled";
const BYPASS: &str = "x-amz-bypass-governance-retention";

impl S3Front {
    /// Adds the lock that an upload's headers ask for. The store adds the bucket's default retention.
    pub(in crate::s3) fn lock_upload(
        &self,
        call: &Call,
        bucket: &Directory,
        object: &mut NewObject,
    ) -> Result<(), S3Error> {
        crate::store::refuse_marker_type(bucket, &object.content_type)?;
        let [mode, until, hold] = [MODE, UNTIL, LEGAL_HOLD].map(|name| text(call, name));
        if mode.is_none() && until.is_none() && hold.is_none() {
            return Ok(());
        }
        self.require_object_lock(bucket)?;
        let incomplete = "A lock mode and a retain-until date must be given together.";
        let retention = match (mode, until) {
            (None, None) => None,
            (Some(mode), Some(until)) => Some(retention(mode, until, self.store.now_millis())?),
            (Some(_), None) => return Err(invalid(UNTIL, "", incomplete)),
            (None, Some(_)) => return Err(invalid(MODE, "", incomplete)),
        };
        let status = |text| {
            parse_hold_status(text)
                .ok_or_else(|| invalid(LEGAL_HOLD, text, "A legal hold must be ON or OFF."))
        };
        ObjectLock { retention, legal_hold: hold.map(status).transpose()? }.write_to(&mut object.headers);
        Ok(())
    }

    /// The stored headers of a new bucket that enable object lock, if CreateBucket asks for it.
    pub(in crate::s3) async fn lock_new_bucket(
        &self,
        call: &Call,
        policy: PolicyIndex,
    ) -> Result<Vec<(String, String)>, S3Error> {
        match text(call, BUCKET_ENABLED) {
            Some(value) if value.eq_ignore_ascii_case("true") => {
                let configuration = LockConfiguration::default();
                Ok(self
                    .store
                    .prepare_object_lock(call.account(), call.bucket(), policy, configuration)
                    .await?)
            }
            Some(value) if !value.eq_ignore_ascii_case("false") => {
                Err(invalid(BUCKET_ENABLED, value, "The value must be true or false."))
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Governance retention is bypassed only on request, and only with the permission for this key.
    pub(in crate::s3) fn bypass(&self, call: &Call, key: &str) -> Bypass {
        let requested = call.header(BYPASS).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        if requested && self.permit(call, Action::BypassGovernanceRetention, key).is_ok() {
            Bypass::Governance
        } else {
            Bypass::None
        }
    }

    /// Adds a version's lock. [`S3Front::withhold`] then removes what the caller may not read.
    pub(in crate::s3) fn add_lock(&self, record: &ObjectRecord, headers: &mut HeaderMap) {
        let lock = ObjectLock::of(record);
        if let Some(retention) = lock.retention {
            headers.insert(MODE, HeaderValue::from_static(retention.mode.name()));
            if let Ok(date) = HeaderValue::try_from(format_date(retention.until)) {
                headers.insert(UNTIL, date);
            }
        }
        if let Some(held) = lock.legal_hold {
            headers.insert(LEGAL_HOLD, HeaderValue::from_static(hold_status(held)));
        }
    }
}

/// A value that is not UTF-8 becomes an empty one, so that it is refused and not ignored.
fn text<'a>(call: &'a Call, name: &str) -> Option<&'a str> {
    call.headers.get(name).map(|value| value.to_str().unwrap_or(""))
}

fn retention(mode: &str, date: &str, now: u64) -> Result<Retention, S3Error> {
    let mode = LockMode::parse(mode)
        .ok_or_else(|| invalid(MODE, mode, "The lock mode must be GOVERNANCE or COMPLIANCE."))?;
    match parse_date(date) {
        Some(until) if until > now => Ok(Retention { mode, until }),
        Some(_) => Err(invalid(UNTIL, date, "The retain-until date must be in the future.")),
        None => {
            Err(invalid(UNTIL, date, "The retain-until date must be in ISO 8601 format, with a time zone."))
        }
    }
}

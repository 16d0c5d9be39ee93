//! Object lock: retention periods and legal holds, enforced below both APIs.
//!
//! A lock is a set of system headers on a version's own record. The record under the key is only a link and never
//! carries one, so whatever replaces or removes it cannot destroy a locked version. Lock changes and version deletes
//! both commit by a compare-and-set on the key: of two that race on different nodes, the later sees the earlier.

mod bucket;
mod enforce;
#[cfg(test)]
mod tests;

use kodiak_storage_api::ObjectRecord;

pub use bucket::has_object_lock;
pub use bucket::{DefaultRetention, LockConfiguration, Period, refuse_marker_type, refuse_suspension};
pub(super) use enforce::DELETING;
pub use enforce::LockChange;

use super::WriteError;

/// Swift's COPY drops headers with the prefix `x-object-sysmeta-s3-`, so a copy does not inherit the lock.
const PREFIX: &str = "x-object-sysmeta-s3-lock-";
/// The mode, a space, and the retain-until date in milliseconds since 1970.
const RETENTION: &str = "x-object-sysmeta-s3-lock-retention";
/// `ON` or `OFF`.
const LEGAL_HOLD: &str = "x-object-sysmeta-s3-lock-legal-hold";

/// Who may end a retention period early.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockMode {
    /// A caller with the bypass permission.
    Governance,
    /// Nobody.
    Compliance,
}

impl LockMode {
    pub fn parse(text: &str) -> Option<LockMode> {
        [LockMode::Governance, LockMode::Compliance].into_iter().find(|mode| mode.name() == text)
    }

    pub fn name(self) -> &'static str {
        match self {
            LockMode::Governance => "GOVERNANCE",
            LockMode::Compliance => "COMPLIANCE",
        }
    }
}

/// Whether the caller has asked for, and is permitted, a bypass of governance retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Bypass {
    None,
    Governance,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    pub mode: LockMode,
    /// Milliseconds since 1970.
    pub until: u64,
}

impl Retention {
    /// A value that cannot be parsed protects the version forever.
    fn decode(stored: &str) -> Retention {
        let parsed = stored.split_once(' ').and_then(|(mode, until)| {
            Some(Retention { mode: LockMode::parse(mode)?, until: until.parse().ok()? })
        });
        parsed.unwrap_or(Retention { mode: LockMode::Compliance, until: u64::MAX })
    }

    fn binds(self, now: u64, bypass: Bypass) -> bool {
        self.until > now && (self.mode == LockMode::Compliance || bypass == Bypass::None)
    }
}

/// The lock of one version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ObjectLock {
    pub retention: Option<Retention>,
    /// `None` if a hold has never been set or lifted.
    pub legal_hold: Option<bool>,
}

impl ObjectLock {
    pub fn of(record: &ObjectRecord) -> ObjectLock {
        ObjectLock::in_headers(&record.headers)
    }

    pub fn in_headers(headers: &[(String, String)]) -> ObjectLock {
        let header = |name| headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
        ObjectLock {
            retention: header(RETENTION).map(Retention::decode),
            legal_hold: header(LEGAL_HOLD).map(|status| status != "OFF"),
        }
    }

    /// Replaces the lock in a version's stored headers.
    pub fn write_to(self, headers: &mut Vec<(String, String)>) {
        headers.retain(|(name, _)| !name.starts_with(PREFIX));
        if let Some(Retention { mode, until }) = self.retention {
            headers.push((RETENTION.into(), format!("{} {until}", mode.name())));
        }
        if let Some(held) = self.legal_hold {
            headers.push((LEGAL_HOLD.into(), if held { "ON" } else { "OFF" }.into()));
        }
    }

    /// Fails if the version may not be deleted or modified at `now`, in milliseconds since 1970.
    fn check(self, now: u64, bypass: Bypass) -> Result<(), WriteError> {
        if self.legal_hold == Some(true) {
            return Err(protected("the version is under a legal hold."));
        }
        match self.retention.filter(|retention| retention.binds(now, bypass)) {
            Some(Retention { mode, .. }) => {
                Err(protected(&format!("the version is under {} retention.", mode.name())))
            }
            None => Ok(()),
        }
    }
}

fn protected(reason: &str) -> WriteError {
    WriteError::Denied(format!("Access Denied because of object lock: {reason}"))
}

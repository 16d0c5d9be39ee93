//! The mark of an upload that is being completed: the timestamp that its object will have.
//!
//! Every change of the mark is a compare-and-set on the upload's record. Parts are removed only once the mark is
//! finished, and a finished mark never moves. So no request writes an object whose parts another one has removed.

use kodiak_storage_api::{ObjectPath, ObjectRecord, Timestamp};

use super::Begun;
use super::cleanup::ABORTING;
use crate::s3::S3Front;
use crate::s3::error::S3Error;
use crate::store::{COMPLETING, Precondition, StoreError};

/// Stored with an upload whose mark is final, and whose parts may be removed.
pub(super) const FINISHED: &str = "x-object-sysmeta-s3-upload-finished";

/// A digest of the condition of the requests that use the mark, or `mixed` if theirs differ.
pub(super) const CONDITION: &str = "x-object-sysmeta-s3-upload-condition";

fn digest(condition: &Precondition) -> String {
    blake3::hash(format!("{condition:?}").as_bytes()).to_hex().to_string()
}

fn set(record: &mut ObjectRecord, header: &str, value: String) {
    record.headers.retain(|(name, _)| name != header);
    record.headers.push((header.into(), value));
}

#[derive(Clone, Copy)]
pub(super) struct Mark {
    /// The timestamp that the object will have.
    pub(super) at: Timestamp,
    /// If this request has set it: the timestamp of the upload's record, which advances when another request joins.
    set_at: Option<Timestamp>,
}

impl Mark {
    pub(super) fn is_own(&self) -> bool {
        self.set_at.is_some()
    }
}

/// A mark under which the object can no longer be written, because the key has changed since.
#[derive(Clone, Copy)]
pub(super) struct Overtaken {
    pub(super) mark: Mark,
    /// Whether the object may have been written and replaced. The mark then moves only if no other request has used it.
    pub(super) maybe_written: bool,
}

impl Overtaken {
    fn may_move(self, record: &ObjectRecord) -> bool {
        completing(record) == Some(self.mark.at)
            && record.header(FINISHED).is_none()
            && (!self.maybe_written || self.mark.set_at == Some(record.timestamp))
    }
}

pub(super) fn completing(record: &ObjectRecord) -> Option<Timestamp> {
    let mut bytes = [0; Timestamp::ENCODED_LEN];
    hex::decode_to_slice(record.header(COMPLETING)?, &mut bytes).ok()?;
    Some(Timestamp::from_bytes(bytes))
}

impl S3Front {
    /// Marks an upload, or returns the mark of an earlier attempt. An overtaken one moves if that is safe.
    pub(super) async fn mark(
        &self,
        begun: &Begun,
        object: &ObjectPath,
        condition: &Precondition,
        overtaken: Option<Overtaken>,
    ) -> Result<Mark, S3Error> {
        // What is there already is to be replaced, however far ahead the clock of its proxy was.
        if let Some(last) = self.store.last_write(object, begun.policy).await? {
            self.store.clock().observe(last);
        }
        let fresh = self.store.clock().now();
        let (mark, condition) = (hex::encode(fresh.to_bytes()), digest(condition));
        let edit = move |record: &mut ObjectRecord| {
            if record.header(ABORTING).is_some() {
                return Err(StoreError::NoObject);
            }
            // Another request has lifted the mark, so the parts must be checked again.
            if overtaken.is_some() && completing(record).is_none() {
                return Err(StoreError::lost_race());
            }
            if overtaken.map_or(completing(record).is_none(), |overtaken| overtaken.may_move(record)) {
                set(record, COMPLETING, mark.clone());
                set(record, CONDITION, condition.clone());
            } else if record.header(CONDITION).is_some_and(|others| others != condition) {
                set(record, CONDITION, "mixed".into());
            }
            Ok(())
        };
        match self.store.update_object(&begun.path, begun.policy, edit).await {
            Ok(record) => {
                let at = completing(&record).unwrap_or(fresh);
                Ok(Mark { at, set_at: (at == fresh).then_some(record.timestamp) })
            }
            Err(StoreError::NoObject) => Err(S3Error::no_such_upload()),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the mark `at` final. Returns `false` if another request has moved it.
    pub(super) async fn finish_mark(&self, begun: &Begun, at: Timestamp) -> Result<bool, S3Error> {
        let edit = move |record: &mut ObjectRecord| {
            if completing(record).is_some_and(|mark| mark != at) {
                return Err(StoreError::PreconditionFailed);
            }
            set(record, COMPLETING, hex::encode(at.to_bytes()));
            set(record, FINISHED, "yes".into());
            Ok(())
        };
        match self.store.update_object(&begun.path, begun.policy, edit).await {
            Ok(_) | Err(StoreError::NoObject) => Ok(true),
            Err(StoreError::PreconditionFailed) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Lifts a mark, so that the upload can be aborted. It stays if another request may still write under it, which
    /// one with the same `refused` condition cannot.
    pub(super) async fn unmark(
        &self,
        begun: &Begun,
        mark: &Mark,
        refused: Option<&Precondition>,
    ) -> Result<(), S3Error> {
        let (at, set_at, refused) = (mark.at, mark.set_at, refused.map(digest));
        let edit = move |record: &mut ObjectRecord| {
            let all_refused =
                refused.as_ref().is_some_and(|own| record.header(CONDITION).is_none_or(|all| all == own));
            let unused = set_at == Some(record.timestamp) || all_refused;
            if unused && completing(record) == Some(at) && record.header(FINISHED).is_none() {
                record.headers.retain(|(name, _)| name != COMPLETING);
            }
            Ok(())
        };
        match self.store.update_object(&begun.path, begun.policy, edit).await {
            Ok(_) | Err(StoreError::NoObject) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

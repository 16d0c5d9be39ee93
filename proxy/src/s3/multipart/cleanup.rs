//! Aborts multipart uploads, and removes the records of aborted and completed ones.

use std::collections::HashSet;

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{DataId, Extent, Layout, ObjectPath, ObjectRecord};

use super::{Begun, part_number, part_path};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::object::conditions::{parse_time, seconds};
use crate::s3::object::delete::AT_ONCE;
use crate::s3::response::gone;
use crate::store::{COMPLETING, Precondition, StoreError, Written};

/// Parts that are looked up at once.
const PAGE: usize = 1000;
/// Stored with an upload that is being aborted.
pub(super) const ABORTING: &str = "x-object-sysmeta-s3-upload-aborting";

impl S3Front {
    /// Removes the records of an upload whose object is written. Parts that the object has taken over
    /// leave their bytes; others take them along.
    pub(super) async fn clean_up(
        &self,
        call: &Call,
        begun: &Begun,
        written: Option<&Written>,
    ) -> Result<(), S3Error> {
        let taken: &[Extent] = match written.map(|written| &written.record.layout) {
            Some(Layout::Extents(extents)) => extents,
            _ => &[],
        };
        let taken: HashSet<DataId> = taken.iter().map(|extent| extent.data).collect();
        loop {
            let (rows, more) = self.parts(call, begun, 0, PAGE).await?;
            let remove = |row| self.remove_part(part_path(call, &begun.id, part_number(row)), begun, &taken);
            let removals: Vec<_> = rows.iter().map(remove).collect();
            stream::iter(removals).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
            if !more {
                break;
            }
        }
        self.remove(&begun.path, begun).await
    }

    async fn remove_part(
        &self,
        path: ObjectPath,
        begun: &Begun,
        taken: &HashSet<DataId>,
    ) -> Result<(), S3Error> {
        let part = match self.store.head(&path, begun.policy).await {
            Ok(part) => part,
            // The listing may still show it.
            Err(StoreError::NoObject) => return self.remove(&path, begun).await,
            Err(error) => return Err(error.into()),
        };
        let shared = matches!(&part.layout, Layout::Extents(of) if of.iter().any(|extent| taken.contains(&extent.data)));
        if shared {
            return Ok(self.store.forget(&path, begun.policy).await?);
        }
        self.remove(&path, begun).await
    }

    async fn remove(&self, path: &ObjectPath, begun: &Begun) -> Result<(), S3Error> {
        match self.store.delete_object(path, begun.policy, Precondition::None).await {
            Ok(_) | Err(StoreError::NoObject) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(in crate::s3) async fn abort(&self, call: &Call) -> Answer {
        let begun = self.begun(call).await?;
        if let Some(time) = call.header("x-amz-if-match-initiated-time")
            && parse_time(time)? != seconds(begun.record.timestamp)
        {
            return Err(S3Error::precondition_failed());
        }
        match self.store.update_object(&begun.path, begun.policy, mark_aborting).await {
            Ok(_) => {}
            Err(StoreError::NoObject) => return Err(S3Error::no_such_upload()),
            Err(error) => return Err(error.into()),
        }
        self.clean_up(call, &begun, None).await?;
        gone()
    }
}

/// Marks an upload's record as being aborted, unless its completion has begun.
pub(in crate::s3) fn mark_aborting(record: &mut ObjectRecord) -> Result<(), StoreError> {
    if record.header(COMPLETING).is_some() {
        return Err(StoreError::Refused("The upload is being completed.".into()));
    }
    if record.header(ABORTING).is_none() {
        record.headers.push((ABORTING.into(), "yes".into()));
    }
    Ok(())
}

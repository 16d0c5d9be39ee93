//! Decides and changes one key, with the caller's permissions.

use super::copy::is_restored;
use super::history::History;
use super::{Effect, Rewind};
use crate::policy::Action;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::object::versions::Requested;
use crate::store::{OpenObject, Precondition, Remove, StoreError, VersionRow};

const CHANGED: &str = "It was changed after the rewind began.";
const GONE: &str = "No version from that time is left.";
const UNDATED: &str = "It was removed without a delete marker, at an unknown time.";

fn skip(reason: &str) -> Option<Effect> {
    Some(Effect::Skip { reason: reason.into() })
}

impl Rewind<'_> {
    pub(super) fn call_for(&self, key: &str) -> Call {
        Call { key: Some(key.to_owned()), ..self.call.clone() }
    }

    /// `None` if the key is already as it was.
    pub(super) async fn rewind_key(&self, history: &History) -> Option<Effect> {
        if history.then.as_ref().is_some_and(|(_, version)| version.latest)
            && history.edited.iter().all(|version| version.latest)
        {
            return None;
        }
        Box::pin(self.change(history)).await.unwrap_or_else(|error| match error.code {
            "PreconditionFailed" | "NoSuchKey" => skip(CHANGED),
            code => skip(&format!("{code}: {}", error.message())),
        })
    }

    async fn change(&self, history: &History) -> Result<Option<Effect>, S3Error> {
        let (store, call) = (&self.front.store, self.call_for(&history.key));
        let (path, policy) = (call.path(), self.front.bucket_record(&call).await?.policy);
        // Read before the current version, so that any write in between fails the condition.
        let changed = store.last_write(&path, policy).await?;
        // Swift can restore or hide a version without adding one. Only the key's own time shows when it did.
        if changed.is_some_and(|time| self.includes(time)) {
            return Ok(None);
        }
        let then = self.current_then(history).await?;
        if then.is_some_and(|version| version.latest) {
            return Ok(None);
        }
        let current = match store.head(&path, policy).await {
            Err(StoreError::NoObject) => None,
            record => Some(record?),
        };
        let source = match then {
            Some(version) if !version.marker => Some((self.open(version).await?, version)),
            _ => None,
        };
        let condition = match (&source, &current, changed) {
            (None, None, _) if history.then.is_none() && history.starts_deleted => return Ok(skip(GONE)),
            (None, None, _) => return Ok(None),
            (Some((old, _)), Some(current), _) if is_restored(old.record(), current)? => return Ok(None),
            (.., Some(time)) if time.micros() > self.started => return Ok(skip(CHANGED)),
            (_, Some(_), Some(time)) => Precondition::Is(time),
            (_, Some(_), None) => return Ok(skip(CHANGED)),
            (_, None, None) if !history.has_latest => return Ok(skip(UNDATED)),
            (_, None, _) => Precondition::Absent,
        };
        let Some((source, version)) = source else {
            return self.delete(&call, condition).await.map(|()| Some(Effect::Delete));
        };
        let bytes = source.record().size;
        self.copy(call, source, condition).await?;
        Ok(Some(Effect::Restore { version: name(version).to_string(), bytes }))
    }

    /// Opens the version itself, also if it is a symlink or a manifest.
    async fn open(&self, version: &VersionRow) -> Result<OpenObject, S3Error> {
        let mut call = self.call_for(&version.row.name);
        call.query = vec![("versionId".into(), name(version).to_string())];
        call.action = Some(Action::GetObjectVersion);
        let gone = || S3Error::new(http::StatusCode::NOT_FOUND, "NoSuchVersion", GONE);
        let object = self.front.stored_version(&call).await?.ok_or_else(gone)?;
        self.front.check_object(&call, Some(object.record()))?;
        Ok(object)
    }

    async fn delete(&self, call: &Call, condition: Precondition) -> Result<(), S3Error> {
        self.front.permit_delete(call, call.key(), None)?;
        if !self.dry_run {
            self.require_versioning().await?;
            self.front.store.remove_object(call, &call.path(), Remove::Current(condition)).await?;
            self.front.log_delete(call, call.key(), None, None);
        }
        Ok(())
    }
}

fn name(version: &VersionRow) -> Requested {
    version.id.filter(|_| !version.null).map_or(Requested::Null, Requested::Id)
}

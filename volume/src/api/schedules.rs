//! Authorizes backup schedules. A schedule runs without a token, so its author must be allowed what it will do.

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};

use super::call::{Call, of};
use crate::model::{CONTAINER, SCHEDULE, has_schedule, is_scheduled};

const CREATE: &str = "backup:create";
const DELETE: &str = "backup:delete";
/// The metadata key that makes a backup a part of a server's backup, with which it expires.
const SERVER_BACKUP: &str = "server_backup";

impl Call {
    fn require(&self, rule: &str, project: &str) -> Result<()> {
        if self.context.passes(rule, &of(project)) { Ok(()) } else { Err(Error::Forbidden(rule.into())) }
    }

    pub(super) fn permit_schedule(&self, project: &str) -> Result<()> {
        self.require(CREATE, project)?;
        self.require(DELETE, project)
    }

    /// Keeping a schedule, or setting it to `none`, needs no permission. Removing it lets that of the volume type take over.
    pub(super) fn permit_volume_metadata(
        &self,
        project: &str,
        old: &Attributes,
        new: &Attributes,
    ) -> Result<()> {
        let has_changed = |key: &str| old.get(key) != new.get(key);
        if has_changed(SCHEDULE) && (has_schedule(new) || !new.contains_key(SCHEDULE)) {
            self.permit_schedule(project)?;
        }
        // A server's schedule also uses the container, so it matters on a volume without a schedule.
        if has_changed(CONTAINER) && (has_schedule(new) || new.contains_key(CONTAINER)) {
            self.require(CREATE, project)?;
        }
        Ok(())
    }

    /// [`Call::permit_backup_metadata`] for an existing backup, which may be another user's.
    pub(super) fn permit_backup_update(
        &self,
        project: &str,
        old: &Attributes,
        new: &Attributes,
    ) -> Result<()> {
        if new.contains_key(SERVER_BACKUP) && new.get(SERVER_BACKUP) != old.get(SERVER_BACKUP) {
            self.require(DELETE, project)?;
        }
        self.permit_backup_metadata(project, old, new)
    }

    /// A backup that is marked as scheduled expires, or makes an older one expire.
    pub(super) fn permit_backup_metadata(
        &self,
        project: &str,
        old: &Attributes,
        new: &Attributes,
    ) -> Result<()> {
        if is_scheduled(new) && !is_scheduled(old) { self.require(DELETE, project) } else { Ok(()) }
    }
}

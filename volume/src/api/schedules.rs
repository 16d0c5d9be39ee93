//! Authorizes backup schedules. A schedule runs without a token, so its author must be allowed what it will do.

use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::{Error, Result, Routes};

use super::call::{Call, of};
use crate::Volumes;
use crate::manager::schedule_quota::ServerSchedule;
use crate::model::{
    COMMON_SCHEDULE, CONTAINER, SCHEDULE, SERVER_BACKUP, has_schedule, is_scheduled, schedule_of,
};

const CREATE: &str = "backup:create";
const DELETE: &str = "backup:delete";

pub fn routes() -> Routes<Volumes> {
    Routes::new().post("/v3/os-quota-sets/{project}/schedule-check", CREATE, check_server_schedule)
}

/// Tells the compute service whether a server's schedule fits the project's backup quotas. It changes nothing.
async fn check_server_schedule(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
    Body(server): Body<ServerSchedule>,
) -> Result<StatusCode> {
    call.context.permit(&of(&project))?;
    volumes.check_server_schedule(&project, server).await?;
    Ok(StatusCode::NO_CONTENT)
}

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
        if schedule_of(old) != schedule_of(new) && schedule_of(new) != Some("none") {
            self.permit_schedule(project)?;
        }
        let both = new.get(SCHEDULE).zip(new.get(COMMON_SCHEDULE));
        if (has_changed(SCHEDULE) || has_changed(COMMON_SCHEDULE))
            && both.is_some_and(|(plain, common)| plain != common)
        {
            return Err(Error::invalid(format!(
                "The keys {SCHEDULE} and {COMMON_SCHEDULE} would have different schedules. Remove one of them."
            )));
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

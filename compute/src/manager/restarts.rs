//! Repeats the start of servers whose guests stopped with their host. See [`Restart`].
//!
//! An attempt never changes the server's host, so it cannot run a second guest. An evacuation ends the restart in the
//! transaction that begins it.

use kodiak_service::db::{Connection, Select, execute};
use kodiak_service::{Result, values};

use super::Compute;
use super::moves::{is_up, system_actor};
use crate::model::guest::ServerId;
use crate::model::host::Service;
use crate::model::plan;
use crate::model::restart::Restart;
use crate::model::server::Server;
use crate::model::state::{Status, Verb};
use crate::store;

/// The attempts that one round begins.
const AT_ONCE: usize = 64;

/// The servers that have a restart, the longest unchanged first.
pub(super) async fn waiting(db: &mut Connection) -> Result<Vec<Server>> {
    let failed = "deleted = 0 AND details LIKE '%\"first_action\"%'";
    let mut servers =
        Select::<Server>::new().equal("status", Status::Error).and(failed, values![]).all(db).await?;
    let starting =
        "id IN (SELECT server_id FROM compute_actions WHERE job_id > '' AND name = ?) AND status <> ?";
    servers.extend(
        Select::<Server>::new().and(starting, values![Verb::Recover.name(), Status::Error]).all(db).await?,
    );

    servers.retain(|server| server.details.restart.is_some());
    servers.sort_by_key(|server| server.updated_at);
    Ok(servers)
}

impl Compute {
    pub(super) async fn repeat_restarts(&self, servers: &[Server], hosts: &[Service]) {
        let has_host =
            |server: &&Server| hosts.iter().any(|it| server.host.as_ref() == Some(&it.host) && it.is_up());
        for server in servers.iter().filter(|it| Restart::due(it).is_some()).filter(has_host).take(AT_ONCE) {
            if let Err(error) = self.repeat_restart(&server.id).await {
                tracing::warn!(server = %server.id, %error, "cannot restart a server; will retry");
            }
        }
    }

    async fn repeat_restart(&self, id: &ServerId) -> Result<()> {
        let mut edit = self.edit(id).await?;
        let (Some(restart), Some(host)) = (Restart::due(&edit.server), &edit.server.host) else {
            return Ok(());
        };
        if !is_up(&mut edit.db, host).await? || !store::actions::pending(&mut edit.db, id).await?.is_empty() {
            return Ok(());
        }

        // The history keeps only the first and the latest attempt, because there may be thousands.
        let sql = "DELETE FROM compute_actions WHERE server_id = $1 AND name = $2 AND number > $3";
        execute(&mut edit.db, sql, values![id, Verb::Recover.name(), restart.first_action]).await?;

        let steps = plan::recover(restart.state);
        let actor = system_actor(&edit.server);
        edit.begin(&actor, Verb::Recover, steps).await.map(drop)
    }
}

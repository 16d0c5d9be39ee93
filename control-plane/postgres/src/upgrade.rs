//! Moves the database to a newer major version of PostgreSQL.
//!
//! Replication does not cross major versions, so the standbys stop, the primary is converted, and the standbys copy it.
//! The supervisor does the last part (`Step::AdoptOwnData`) with whichever data the folder then has. An upgrade that
//! fails or is killed therefore ends with the old version running again.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::admin::{initialize, run_statements};
use crate::certificates::{OWNER, SUPERUSER};
use crate::folder::{NEW_POSTGRES, OLD_POSTGRES, POSTGRES};
use crate::roster::Membership;
use crate::view::MEMBERSHIP_KEY;
use crate::{Error, Folder, Result, Roster, Supervisor, daemons, programs};

const STANDBYS_TIMEOUT: Duration = Duration::from_secs(60);
const ACCESS_RULES: &str = "upgrade-hba.conf";

impl Supervisor {
    /// Must run on the primary's node. The database is unavailable until a standby has copied the result.
    pub async fn upgrade(&mut self, roster: Roster, version: u32) -> Result<()> {
        programs::check_user()?;
        let folder = self.folder().clone();
        let _lock = folder.lock().await?;
        initialize(&folder, version).await?;

        let (facts, etcd) = self.observe(roster.clone()).await?;
        let is_primary =
            facts.primary.is_some() && facts.view.as_ref().is_some_and(|it| it.is_led_by(&roster.own));
        let Some((etcd, view)) = etcd.zip(facts.view.as_ref()).filter(|_| is_primary) else {
            return Err(Error::Refused(
                "this node does not have the database's primary. See `kodiak status`".into(),
            ));
        };
        let membership = Membership { source: Some(roster.own.id), ..facts.membership.clone() };
        etcd.set(view, MEMBERSHIP_KEY, &json!(membership)).await?;

        self.wait_for_standbys(&roster).await?;
        daemons::stop_postgres(&folder).await?;
        if let Err(error) = convert(&folder, membership.version, version).await {
            return folder.remove(NEW_POSTGRES).and(Err(error));
        }
        folder.remove(OLD_POSTGRES)?;
        folder.rename(POSTGRES, OLD_POSTGRES)?;
        folder.rename(NEW_POSTGRES, POSTGRES)
    }

    /// A standby that still ran would take over when the primary stops.
    async fn wait_for_standbys(&mut self, roster: &Roster) -> Result<()> {
        let deadline = Instant::now() + STANDBYS_TIMEOUT;
        while Instant::now() < deadline {
            let (facts, _) = self.observe(roster.clone()).await?;
            let is_alone =
                facts.view.is_some_and(|view| view.is_led_by(&roster.own) && view.synchronous().is_empty());
            if is_alone && facts.primary.is_some_and(|primary| primary.replication.is_empty()) {
                return Ok(());
            }
            sleep(Duration::from_millis(500)).await;
        }
        Err(Error::Refused(
            "the standbys have not stopped, so nothing was changed. See `kodiak status`".into(),
        ))
    }
}

/// Copies the data into the new cluster, and leaves the old one usable.
async fn convert(folder: &Folder, from: u32, to: u32) -> Result<()> {
    // The servers of pg_upgrade listen only on a socket in the folder, which other users cannot enter.
    folder.write(ACCESS_RULES, "local all all trust\n")?;
    let rules = folder.text_path(ACCESS_RULES).replace('\'', r"'\''");
    let options = format!("-c hba_file='{rules}' -c synchronous_standby_names=");

    let mut command = programs::postgres_command(to, "pg_upgrade")?;
    command.current_dir(folder.path()).args(["--username", SUPERUSER]);
    command.arg("--old-bindir").arg(programs::postgres_folder(from)?);
    command.arg("--new-bindir").arg(programs::postgres_folder(to)?);
    command.arg("--old-datadir").arg(folder.join(POSTGRES));
    command.arg("--new-datadir").arg(folder.join(NEW_POSTGRES));
    command.args(["--old-options", &options, "--new-options", &options]);
    programs::run("pg_upgrade", &mut command).await?;

    for leftover in [ACCESS_RULES, "delete_old_cluster.sh"] {
        folder.remove(leftover)?;
    }
    // pg_upgrade does not copy the planner's statistics.
    run_statements(folder, to, OWNER, "ANALYZE\n").await
}

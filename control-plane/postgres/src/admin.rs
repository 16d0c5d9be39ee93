//! What commands do to the database: create it, stop it, and recover it from a lost majority.

use std::fs::File;

use serde_json::json;

use crate::certificates::{OWNER, SUPERUSER};
use crate::error::Context;
use crate::folder::{ETCD, FOUNDING, NEW_POSTGRES, POSTGRES};
use crate::roster::Membership;
use crate::view::MEMBERSHIP_KEY;
use crate::{Error, Folder, Result, Roster, Supervisor, daemons, programs};

/// Creates an empty database, which this node's [`Supervisor`] then starts. It does nothing if the folder has one.
pub async fn create(folder: &Folder) -> Result<()> {
    programs::check_user()?;
    programs::check_programs()?;
    let _lock = folder.lock().await?;
    if folder.has_data() {
        return Ok(());
    }

    let version = programs::newest_postgres()?;
    initialize(folder, version).await?;
    // The role may read the replication state, to tell the primary from one that has been replaced.
    let sql = format!(
        "CREATE ROLE {OWNER} LOGIN IN ROLE pg_read_all_stats\nCREATE DATABASE {OWNER} OWNER {OWNER}\n"
    );
    run_statements(folder, version, "postgres", &sql).await?;
    begin_founding(folder).await?;
    folder.rename(NEW_POSTGRES, POSTGRES)
}

/// Stops this node's daemons. If it has the primary, a standby takes over.
pub async fn stop(folder: &Folder) -> Result<()> {
    if !folder.path().exists() {
        return Ok(());
    }
    daemons::stop_postgres(folder).await?;
    daemons::stop_etcd(folder).await
}

/// Creates a PostgreSQL cluster without roles in [`NEW_POSTGRES`].
pub(crate) async fn initialize(folder: &Folder, version: u32) -> Result<()> {
    folder.remove(NEW_POSTGRES)?;
    // With the C locale, an upgrade of the C library cannot change the order of an index.
    let options =
        ["--data-checksums", "--encoding=UTF8", "--locale=C", "--auth=reject", "--username", SUPERUSER];
    let mut initdb = programs::postgres_command(version, "initdb")?;
    programs::run("initdb", initdb.args(options).arg(folder.join(NEW_POSTGRES))).await
}

/// Runs one statement from each line in a database of [`NEW_POSTGRES`], without a server.
pub(crate) async fn run_statements(folder: &Folder, version: u32, database: &str, sql: &str) -> Result<()> {
    let script = "statements.sql";
    folder.write(script, sql)?;
    let mut postgres = programs::postgres_command(version, "postgres")?;
    postgres.args(["--single", "-c", "exit_on_error=on", "-D"]).arg(folder.join(NEW_POSTGRES)).arg(database);
    postgres.stdin(File::open(folder.join(script)).context(format_args!("open {script}"))?);
    programs::run("postgres", &mut postgres).await?;
    folder.remove(script)
}

/// Needs the lock.
async fn begin_founding(folder: &Folder) -> Result<()> {
    stop(folder).await?;
    folder.remove(ETCD)?;
    folder.write(FOUNDING, "")
}

impl Supervisor {
    /// Makes this node's copy the primary, although it may lack commits.
    ///
    /// The caller must have made sure that every other member either runs Kodiak or has left the cluster.
    pub async fn take_over(&mut self, roster: Roster) -> Result<()> {
        let folder = self.folder().clone();
        let _lock = folder.lock().await?;
        let (facts, etcd) = self.observe(roster).await?;
        if facts.local.data.is_none_or(|data| data.system_id.is_none()) {
            return Err(Error::Refused("this node has no usable copy of the database".into()));
        }

        match etcd.zip(facts.view.as_ref()) {
            None => begin_founding(&folder).await,
            Some(_) if facts.primary.is_some() => {
                Err(Error::Refused("the database has a primary, so there is nothing to recover".into()))
            }
            Some(_) if !facts.is_member() => {
                Err(Error::Refused("this node does not run the database".into()))
            }
            Some((etcd, view)) => {
                let membership = Membership { source: Some(facts.roster.own.id), ..facts.membership.clone() };
                etcd.set(view, MEMBERSHIP_KEY, &json!(membership)).await
            }
        }
    }
}

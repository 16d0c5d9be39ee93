//! What commands do to the database: create it, stop it, and recover it from a lost majority.

use std::fs::File;

use kodiak_host::process;
use serde_json::json;

use crate::certificates::{OWNER, SUPERUSER};
use crate::error::Context;
use crate::folder::{ETCD, FOUNDING, POSTGRES};
use crate::view::SYNC_KEY;
use crate::{Error, Folder, Result, Roster, Supervisor, daemons, programs};

/// A folder in which the database is not complete yet.
const NEW_POSTGRES: &str = "postgres.new";

/// Creates an empty database, which this node's [`Supervisor`] then starts. It does nothing if the folder has one.
pub async fn create(folder: &Folder) -> Result<()> {
    programs::check_user()?;
    programs::check_programs()?;
    let _lock = folder.lock().await?;
    if folder.has_data() {
        return Ok(());
    }

    initialize(folder).await?;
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

async fn initialize(folder: &Folder) -> Result<()> {
    let programs = programs::postgres_folder(programs::newest_postgres()?)?;
    let command = |name: &str| process::command(&programs.join(name).display().to_string());
    let data = folder.join(NEW_POSTGRES);
    folder.remove(NEW_POSTGRES)?;

    // With the C locale, an upgrade of the C library cannot change the order of an index.
    let options = ["--data-checksums", "--encoding=UTF8", "--locale=C", "--auth=reject", "--username", SUPERUSER];
    process::run("initdb", command("initdb").args(options).arg(&data)).await?;

    // The role may read the replication state, to tell the primary from one that has been replaced.
    let sql = format!("CREATE ROLE {OWNER} LOGIN IN ROLE pg_read_all_stats\nCREATE DATABASE {OWNER} OWNER {OWNER}\n");
    let script = "create.sql";
    folder.write(script, &sql)?;
    let mut single_user = command("postgres");
    single_user.args(["--single", "-c", "exit_on_error=on", "-D"]).arg(&data).arg("postgres");
    single_user.stdin(File::open(folder.join(script)).context("open the database's first statements")?);
    process::run("postgres", &mut single_user).await?;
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
            Some((_, view)) if view.leader.is_some() => {
                Err(Error::Refused("the database has a primary, so there is nothing to recover".into()))
            }
            Some(_) if !facts.is_member() => Err(Error::Refused("this node does not run the database".into())),
            Some((etcd, view)) => {
                etcd.set(view, SYNC_KEY, &json!({ "leader": facts.label(), "sync_standby": null })).await
            }
        }
    }
}

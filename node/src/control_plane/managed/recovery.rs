//! Brings the managed database back when no failover can: from a remaining copy, or from a backup.

use std::path::Path;
use std::time::SystemTime;

use anyhow::{Result, bail, ensure};
use kodiak_service::db::transfer::Nul;

use super::{Peer, adoption, peers, require_managed};
use crate::config::data;
use crate::config::settings::Settings;
use crate::control_plane::backup::{self, Backups};
use crate::control_plane::binding::{self, generation};
use crate::control_plane::identity;
use crate::database::{self, Managed};
use crate::object_plane::open;
use crate::operator::{self, Operator};

/// A recovery from this node's copy, which has been checked but not begun.
pub struct Recovery {
    settings: Settings,
    managed: Managed,
    /// The nodes that are down, and must leave the cluster first.
    pub lost: Vec<String>,
    /// When this node's copy last had every commit.
    pub synchronized: Option<SystemTime>,
}

impl Recovery {
    pub fn prepare(folder: &Path) -> Result<Recovery> {
        let settings = Settings::load(&folder.join(data::CONFIG))?;
        let managed = require_managed(&settings)?;
        let peers = peers(&Operator::open(folder)?);
        let own = &settings.cluster.node;
        ensure!(peers.iter().any(|it| it.name == *own && it.is_up), "start this node first");
        require_outage(&peers)?;

        let members = managed.folder.member_names();
        let with_data =
            |peer: &&Peer| members.contains(&peer.name) && peer.status().is_some_and(|it| it.has_data);
        let copies: Vec<&str> = peers.iter().filter(with_data).map(|peer| peer.name.as_str()).collect();
        match copies.as_slice() {
            [] => bail!("no running member has a copy of the database. See `kodiak database restore --help`"),
            nodes if !nodes.contains(&own.as_str()) => {
                bail!(
                    "this node has no current copy of the database. Run the command on {}",
                    nodes.join(" or ")
                )
            }
            _ => {}
        }

        let lost = peers.iter().filter(|peer| !peer.is_up && members.contains(&peer.name));
        let lost = lost.map(|peer| peer.name.clone()).collect();
        Ok(Recovery { synchronized: managed.folder.last_synchronized(), settings, managed, lost })
    }

    /// The lost nodes must have left the cluster. Ends all tokens, because their revocations may be lost.
    pub fn run(&self) -> Result<()> {
        let Recovery { settings, managed, .. } = self;
        operator::runtime()?.block_on(async {
            managed.supervisor()?.take_over(managed.stored_roster()?).await?;
            managed
                .while_running(async {
                    let database = binding::open_for_command(settings).await?;
                    identity::open(settings, database.clone()).await?.end_all_tokens().await?;
                    generation::adopt(&database).await?;
                    database.close().await;
                    Ok(())
                })
                .await
        })
    }
}

fn require_outage(peers: &[Peer]) -> Result<()> {
    let is_up = peers.iter().filter_map(Peer::status).any(|status| status.accepts_commits());
    ensure!(
        !is_up,
        "the database works, so there is nothing to recover. Replace a lost node with `kodiak setup`"
    );
    Ok(())
}

/// Creates the database again from a backup, and returns the backup's time. The caller must hold the directory's lock.
pub fn restore(
    folder: &Path,
    settings: &Settings,
    time: Option<String>,
    store: Option<String>,
) -> Result<String> {
    let managed = require_managed(settings)?;
    let is_resumed = settings.database.file.exists();
    ensure!(
        is_resumed || !managed.folder.has_data(),
        "this node has a copy of the database, which is newer than any backup. Run `kodiak database recover`. \
         If the copy is damaged, run `kodiak down` and move {}/postgres away first",
        managed.folder.path().display()
    );
    if !is_resumed {
        require_no_other_copy(folder, settings)?;
    }

    let mut sqlite = settings.clone();
    sqlite.database.url = None;
    let place = (&sqlite, folder);
    let restored = match store {
        Some(name) => operator::runtime()?
            .block_on(async { backup::restore(Backups::elsewhere(&name, settings)?, place, time).await }),
        None => open::offline(settings, async |store| {
            backup::restore(Backups::own(store, settings)?, place, time).await
        }),
    }?;

    operator::runtime()?.block_on(async {
        if !managed.folder.has_data() {
            database::create(&managed.folder).await?;
        }
        match managed.supervisor()?.take_over(managed.stored_roster()?).await {
            // The interrupted attempt has come further than this.
            Err(_) if is_resumed => anyhow::Ok(()),
            taken => Ok(taken?),
        }
    })?;
    adoption::from_sqlite(&folder.join(data::CONFIG), settings, Nul::Replace)?;
    Ok(restored)
}

fn require_no_other_copy(folder: &Path, settings: &Settings) -> Result<()> {
    for peer in peers(&Operator::open(folder)?).iter().filter(|peer| peer.name != settings.cluster.node) {
        let name = &peer.name;
        ensure!(
            peer.is_up,
            "{name} is down, and may have a newer copy of the database. Start it, or remove it"
        );
        ensure!(
            !peer.status().is_some_and(|status| status.has_data),
            "{name} has a copy of the database. If the database is down, run `kodiak database recover` there"
        );
    }
    Ok(())
}

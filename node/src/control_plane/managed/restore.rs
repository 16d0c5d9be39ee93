//! Creates the managed database again from a backup, when no member has a copy.

use std::path::Path;

use anyhow::{Result, ensure};
use kodiak_postgres::Procedure;
use kodiak_service::db::transfer::Nul;

use super::{Peer, adoption, peers, require_managed};
use crate::config::data;
use crate::config::settings::Settings;
use crate::control_plane::backup::{self, Backups};
use crate::database;
use crate::object_plane::open;
use crate::operator::{self, Operator};

/// Returns the backup's time. The caller must hold the lock of the data directory.
pub fn run(
    folder: &Path,
    settings: &Settings,
    time: Option<String>,
    store: Option<String>,
) -> Result<String> {
    let managed = require_managed(settings)?;
    let is_resumed = managed.folder.procedure() == Some(Procedure::Restore);
    ensure!(
        is_resumed || !managed.folder.has_data(),
        "this node has a copy of the database, which is newer than any backup. Run `kodiak database recover`. \
         If the copy is damaged, run `kodiak down` and move {}/postgres away first",
        managed.folder.path().display()
    );
    let peers = peers(&Operator::open(folder)?);
    let is_only_source = check_members(&settings.cluster.node, managed.folder.member_names(), &peers);
    // After an interruption, the others may have copied the new, empty database. A load refuses one that has data.
    let must_take_over = if is_resumed { is_only_source.is_ok() } else { is_only_source.map(|()| true)? };

    let restored = fetch(folder, settings, time, store)?;
    operator::runtime()?.block_on(async {
        managed.folder.begin(Procedure::Restore).await?;
        if must_take_over && !managed.folder.has_data() {
            database::create(&managed.folder).await?;
        }
        if must_take_over {
            let taken = managed.supervisor()?.take_over(managed.stored_roster()?).await;
            // The interrupted run may have made this node the primary.
            taken.or_else(|error| if is_resumed { Ok(()) } else { Err(error) })?;
        }
        anyhow::Ok(())
    })?;
    adoption::from_sqlite(&folder.join(data::CONFIG), settings, Nul::Replace)?;
    managed.folder.finish_procedure()?;
    Ok(restored)
}

/// Writes the backup to the node's SQLite file.
fn fetch(folder: &Path, settings: &Settings, time: Option<String>, store: Option<String>) -> Result<String> {
    let mut sqlite = settings.clone();
    sqlite.database.url = None;
    let restore = async |backups| backup::restore(backups, (&sqlite, folder), time).await;
    match store {
        Some(name) => {
            operator::runtime()?.block_on(async { restore(Backups::elsewhere(&name, settings)?).await })
        }
        None => open::offline(settings, async |store| restore(Backups::own(store, settings)?).await),
    }
}

/// Requires that this node is a member, and that no other member can have a copy. `known` is this node's list.
fn check_members(own: &str, known: Vec<String>, peers: &[Peer]) -> Result<()> {
    let lists = peers.iter().filter_map(Peer::status).filter(|status| !status.members.is_empty());
    let members = lists.max_by_key(|status| status.has_quorum).map_or(known, |status| status.members.clone());
    // Where every list is lost, any node may have been a member.
    let is_member = |name: &str| members.is_empty() || members.iter().any(|member| member == name);
    let remaining: Vec<&str> =
        peers.iter().map(|peer| peer.name.as_str()).filter(|name| is_member(name)).collect();
    ensure!(
        is_member(own) || remaining.is_empty(),
        "this node does not run the database. Run the command on {}",
        remaining.join(" or ")
    );

    for peer in peers.iter().filter(|peer| peer.name != own && is_member(&peer.name)) {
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

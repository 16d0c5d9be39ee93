//! Removes the guests of servers that have left a host, and later their local disks.
//!
//! An evacuation does not copy local disks, so a returning host may have the only copy of their data. Nobody has asked to
//! delete it. The guest is therefore destroyed at once, but the host keeps its folder as a [`StaleCopy`].
//!
//! - If the server is deleted, so are its stale copies. That is a recorded delete, and it does not wait.
//! - Every other copy goes through the [`Brake`]. The second check must find the server's row, with a later epoch than the
//!   one in the copy's name. An empty database lacks the row, and an older one lacks the epoch.
//! - The host never deletes a copy by itself, so it takes both the host's record and the database to delete one.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_service::Result;
use kodiak_service::brake::{Brake, Check};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Select;

use super::Compute;
use crate::agent::{Agent, Guests};
use crate::model::guest::{Command, Guest, PowerState, ServerId};
use crate::model::server::Server;
use crate::model::stale::{StaleCopy, StaleDisks};
use crate::model::state::VmState;

/// In a small cloud, one host can have most of the servers.
const PLAUSIBLE_COPIES: u64 = 2;

/// Destroys the guest of a server that was deleted or has moved away.
///
/// The order says nothing about the server, which may never have been on this host. Its epoch is below the server's, so
/// the host refuses it if the server has come back meanwhile, or if the database is older than the host's record.
pub(super) async fn remove_leftover(agent: &Agent, server: &Server, guests: &Guests) {
    let epoch = if server.deleted { i64::MAX } else { server.epoch() - 1 };
    let (id, host) = (&server.id, &agent.host);
    let command = match guests.states.get(id) {
        None => return,
        Some(_) if server.deleted || guests.stale.is_some() || !has_local_data(server) => Command::Destroy,
        // A host of release 0.4.0 would delete the disks. They stay with the stopped guest until it is upgraded.
        Some(PowerState::Running | PowerState::Paused) => Command::Stop { timeout_seconds: 0 },
        Some(_) => return,
    };
    match agent.link.execute(Guest::bare(id.clone(), epoch), command).await {
        Ok(_) => tracing::info!(server = %id, host, "stopped the guest of a server that has left its host"),
        Err(error) => {
            tracing::warn!(server = %id, host, ?error, "failed to remove the guest of a server that has left")
        }
    }
}

fn has_local_data(server: &Server) -> bool {
    let guest = server.guest(false);
    guest.root.is_some() || guest.blank_disks.iter().any(|disk| !disk.swap)
}

/// Why a copy may still be needed.
fn doubt(copy: &StaleCopy, server: Option<&Server>) -> Option<String> {
    let id = &copy.server;
    match server {
        None => Some(format!("the database does not know server {id}")),
        Some(server) if server.epoch() <= copy.epoch => {
            Some(format!("the database is older than the move of server {id}"))
        }
        Some(server) if server.vm_state == VmState::Error => Some(format!("server {id} is in ERROR")),
        Some(_) => None,
    }
}

impl Compute {
    /// Deletes those of a host's stale copies that are no longer needed.
    pub(crate) async fn review_stale_disks(
        &self,
        agent: &Agent,
        stale: &StaleDisks,
        now: Timestamp,
    ) -> Result<()> {
        let servers = self.servers_of(&stale.copies).await?;
        let (deleted, kept): (Vec<&StaleCopy>, Vec<&StaleCopy>) =
            stale.copies.iter().partition(|copy| servers.get(&copy.server).is_some_and(|it| it.deleted));
        for copy in deleted {
            delete(agent, copy).await?;
        }

        let check = async {
            if let Some(doubt) = kept.iter().find_map(|copy| doubt(copy, servers.get(&copy.server))) {
                return Ok(Check::Doubt(doubt));
            }
            let total =
                Select::<Server>::new().equal("deleted", false).count(&mut *self.db.read().await?).await?;
            Ok(Check::Passed(total.cast_unsigned()))
        };
        let job = format!("the disks that servers have left on host {}", agent.host);
        // The brake's table belongs to the common write lock.
        let brake = Brake::new(&self.base_images.db, job, PLAUSIBLE_COPIES).when_full(stale.is_full);
        let orphans = kept.iter().map(|copy| (copy.name(), 1)).collect();
        let due = brake.review(&orphans, now, check).await?;
        for copy in &kept {
            if due.contains(&copy.name()) {
                delete(agent, copy).await?;
            }
        }
        Ok(())
    }

    async fn servers_of(&self, copies: &BTreeSet<StaleCopy>) -> Result<BTreeMap<ServerId, Server>> {
        if copies.is_empty() {
            return Ok(BTreeMap::new());
        }
        let ids: Vec<&ServerId> = copies.iter().map(|copy| &copy.server).collect();
        let servers = Select::<Server>::new().one_of("id", ids).all(&mut *self.db.read().await?).await?;
        Ok(servers.into_iter().map(|server| (server.id.clone(), server)).collect())
    }
}

async fn delete(agent: &Agent, copy: &StaleCopy) -> Result<()> {
    agent.link.delete_stale(copy.clone()).await?;
    tracing::info!(server = %copy.server, host = agent.host, "deleted the disks that a server had left on a host");
    Ok(())
}

//! Checks that every member can run a newer PostgreSQL, and moves the database to it.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{peers, require_managed};
use crate::config::data;
use crate::config::settings::Settings;
use crate::database::Managed;
use crate::operator::{self, Operator};

/// An upgrade that has been checked but not begun.
pub struct Upgrade {
    managed: Managed,
    pub from: u32,
    pub to: u32,
}

impl Upgrade {
    /// `None` if this node has no newer version than the database.
    pub fn prepare(folder: &Path) -> Result<Option<Upgrade>> {
        let settings = Settings::load(&folder.join(data::CONFIG))?;
        let managed = require_managed(&settings)?;
        let peers = peers(&Operator::open(folder)?);
        let status_of = |name: &str| {
            let status = peers.iter().find(|peer| peer.name == name).and_then(|peer| peer.status());
            status.with_context(|| format!("{name} is down. Start it first"))
        };

        let own = status_of(&settings.cluster.node)?;
        let primary = own.primary.as_deref().context("the database has no primary. See `kodiak status`")?;
        ensure!(primary == settings.cluster.node, "run this command on {primary}, which has the primary");
        let to = own.newest_version;
        if to <= own.version {
            return Ok(None);
        }
        for member in &own.members {
            ensure!(
                status_of(member)?.newest_version == to,
                "the newest PostgreSQL on {member} is not version {to}. Upgrade every machine first"
            );
        }
        Ok(Some(Upgrade { managed, from: own.version, to }))
    }

    /// Returns when the database accepts commits again.
    pub fn run(&self) -> Result<()> {
        let Upgrade { managed, to, .. } = self;
        operator::runtime()?.block_on(async {
            managed.supervisor()?.upgrade(managed.stored_roster()?, *to).await?;
            managed.while_running(async { Ok(()) }).await
        })
    }
}

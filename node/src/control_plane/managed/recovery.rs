//! Brings the managed database back from a remaining copy, when no failover can.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use kodiak_postgres::{Procedure, Status};

use super::{Peer, peers, require_managed};
use crate::config::data;
use crate::config::settings::Settings;
use crate::control_plane::binding::{self, generation};
use crate::control_plane::identity;
use crate::database::Managed;
use crate::operator::{self, Operator};

/// A majority of the members that runs has started the database within this time, unless something is lost.
const START_TIME: Duration = Duration::from_secs(60);
/// Members that were current together have confirmed that within this time of each other.
const SAME_TIME: Duration = Duration::from_secs(10);

/// A recovery from this node's copy, which has been checked but not begun.
pub struct Recovery {
    settings: Settings,
    managed: Managed,
    /// False if an interrupted run has already made this node the primary.
    must_take_over: bool,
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
        let name = &settings.cluster.node;
        let own = peers.iter().find(|peer| peer.name == *name).and_then(Peer::status);
        let own = own.context("start this node first")?;

        let is_resumed = managed.folder.procedure() == Some(Procedure::Recovery);
        let has_primary = peers.iter().filter_map(Peer::status).any(|status| status.primary.is_some());
        ensure!(
            is_resumed || !has_primary,
            "the database has a primary, so there is nothing to recover. Replace a lost node with `kodiak setup`"
        );
        let members = peers.iter().filter(|peer| own.members.contains(&peer.name));
        let (running, lost): (Vec<&Peer>, Vec<&Peer>) = members.partition(|peer| peer.is_up);
        if !is_resumed {
            check_source(name, own, &running)?;
        }

        Ok(Recovery {
            lost: lost.iter().filter(|_| !has_primary).map(|peer| peer.name.clone()).collect(),
            synchronized: own.synchronized,
            must_take_over: !has_primary,
            settings,
            managed,
        })
    }

    /// `remove` takes the lost nodes out of the cluster. All tokens end, because their revocations may be lost.
    pub fn run(&self, remove: impl FnOnce(&[String]) -> Result<()>) -> Result<()> {
        let Recovery { settings, managed, .. } = self;
        if !self.lost.is_empty() {
            remove(&self.lost)?;
        }

        operator::runtime()?.block_on(async {
            managed.folder.begin(Procedure::Recovery).await?;
            if self.must_take_over {
                managed.supervisor()?.take_over(managed.stored_roster()?).await?;
            }
            let accept_loss = async {
                let database = binding::open_for_command(settings).await?;
                identity::open(settings, database.clone()).await?.end_all_tokens().await?;
                generation::adopt(&database).await?;
                database.close().await;
                Ok(())
            };
            managed.while_running(accept_loss).await?;
            Ok(managed.folder.finish_procedure()?)
        })
    }
}

/// Refuses unless no failover can happen, and this node has the best copy among the running members.
fn check_source(name: &str, own: &Status, running: &[&Peer]) -> Result<()> {
    let copies = running.iter().filter_map(|peer| Some((peer.name.as_str(), peer.status()?)));
    let copies: Vec<(&str, &Status)> = copies.filter(|(_, status)| status.has_data).collect();
    let Some((newest, best)) = copies.iter().max_by_key(|(_, status)| status.synchronized) else {
        bail!("no running member has a copy of the database. See `kodiak database restore --help`");
    };

    if let Some((candidate, _)) = copies.iter().find(|(node, _)| own.candidates.iter().any(|it| it == node)) {
        bail!(
            "{candidate} has every commit, and takes over by itself. If `kodiak status` says that its copy does not \
             start, run `kodiak down` there, move database/postgres away, start it, and repeat this command"
        );
    }
    ensure!(
        running.len() <= own.members.len() / 2 || own.outage >= START_TIME,
        "most members run, so the database may yet start by itself. Try again in a minute"
    );

    let is_newest = own.synchronized.map(|time| time + SAME_TIME) >= best.synchronized;
    ensure!(
        is_newest && copies.iter().any(|(node, _)| *node == name),
        "{newest} has the newest copy of the database. Run the command there"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::DatabaseState;

    /// A member that was current `age` seconds ago, during a long outage.
    fn member(name: &str, age: u64, change: impl FnOnce(&mut Status)) -> Peer {
        let mut status = Status::default();
        status.members = ["n1", "n2", "n3"].map(String::from).into();
        status.has_data = true;
        status.synchronized = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000 - age));
        status.outage = START_TIME;
        change(&mut status);
        Peer { name: name.into(), is_up: true, database: Some(DatabaseState::Managed(status)) }
    }

    fn refusal(running: &[&Peer]) -> String {
        let own = running[0];
        check_source(&own.name, own.status().unwrap(), running)
            .err()
            .map(|it| it.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn only_the_newest_copy_is_recovered_and_only_if_no_failover_can_happen() {
        let current = member("n2", 60, |_| {});
        let stale = member("n3", 86_400, |_| {});
        assert_eq!(refusal(&[&stale]), "");
        assert_eq!(refusal(&[&current, &stale]), "");
        assert!(refusal(&[&stale, &current]).contains("n2 has the newest copy"));

        let failing_over = member("n2", 5, |status| status.candidates = vec!["n1".into(), "n2".into()]);
        assert!(refusal(&[&failing_over, &stale]).contains("takes over by itself"));

        let starting = member("n2", 60, |status| status.outage = Duration::from_secs(5));
        assert!(refusal(&[&starting, &stale]).contains("Try again"));

        let empty = member("n2", 60, |status| status.has_data = false);
        assert!(refusal(&[&empty]).contains("database restore"));
    }
}

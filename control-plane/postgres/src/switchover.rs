//! A planned change of the primary.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::{Error, Node, Result, Roster, Status, Supervisor};

const POLL: Duration = Duration::from_millis(100);

/// A switchover that is ready to begin.
pub struct Switchover {
    client: Client,
    own: Node,
    successor: Node,
}

impl Supervisor {
    /// Chooses the first of `successors` that has every commit. `None` if this node does not have the primary.
    pub async fn prepare_switchover(
        &mut self,
        roster: Roster,
        successors: &[String],
    ) -> Result<Option<Switchover>> {
        let folder = self.folder().clone();
        let _lock = folder.lock().await?;
        let (facts, etcd) = self.observe(roster).await?;
        let etcd = etcd.ok_or(Error::failed("reach etcd", "no quorum"))?;
        let status = Status::of(&facts);
        let Roster { own, others, .. } = facts.roster;
        if status.primary.as_ref() != Some(&own.name) {
            return Ok(None);
        }

        let mut current = successors.iter().filter(|name| status.synchronous.contains(name));
        let successor = current.find_map(|name| others.iter().find(|node| node.name == *name)).cloned();
        let successor = successor.ok_or(Error::Refused("no other node has a synchronous standby".into()))?;
        Ok(Some(Switchover { client: etcd.client().clone(), own, successor }))
    }
}

impl Switchover {
    /// The node that gets the primary.
    pub fn successor(&self) -> &str {
        &self.successor.name
    }

    /// Returns once the new primary accepts commits.
    pub async fn run(&self, limit: Duration) -> Result<()> {
        let Switchover { client, own, successor } = self;
        let switch = async {
            // Patroni checks the result only once a second, so only its refusal is waited for.
            tokio::select! {
                Err(error) = client.switch_over(own, successor, limit) => Err(error),
                () = self.until_committing() => Ok(()),
            }
        };
        let late = format!("{} does not accept commits after {} s", successor.name, limit.as_secs());
        timeout(limit, switch).await.unwrap_or(Err(Error::failed("switch the database over", late)))
    }

    async fn until_committing(&self) {
        loop {
            let server = self.client.server(&self.successor).await.filter(|server| server.is_primary());
            let mut streams = server.iter().flat_map(|server| &server.replication);
            if streams.any(|stream| matches!(stream.sync_state.as_deref(), Some("sync" | "quorum"))) {
                return;
            }
            sleep(POLL).await;
        }
    }
}

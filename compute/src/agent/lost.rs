//! Ends the jobs of hosts that have been unreachable for too long.
//!
//! A conductor runs a worker for the topic of each lost host that has jobs. That worker holds leases like any other, so
//! a job gets its result either from it or from the host, and never from both.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::queue::Worker;
use kodiak_service::{Error, Result, heartbeat};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Agent, Link, TOPIC_PREFIX, topic, with_tasks};
use crate::store::hosts::Contact;
use crate::{Compute, store};

const INTERVAL: Duration = Duration::from_secs(1);

/// Decides when a host is lost.
#[derive(Clone, Copy)]
pub struct Patience {
    timeout: Duration,
    /// Since when this conductor has had the database. Before that, a host may have had no conductor to connect to.
    watching_since: Instant,
}

impl Patience {
    fn is_lost(&self, contact: Option<&Contact>) -> bool {
        let Some(contact) = contact else { return true };
        if contact.connected && heartbeat::is_up(contact.heartbeat) {
            return false;
        }
        let silence = Timestamp::now().since(contact.heartbeat).min(self.watching_since.elapsed());
        contact.forced_down || silence > self.timeout
    }
}

impl Agent {
    /// Whether the job must end without its host. A host that has just returned gets it on the next attempt.
    pub(super) async fn is_lost(&self) -> Result<bool> {
        let Link::Lost(patience) = &self.link else { return Ok(false) };
        let contacts = store::hosts::contacts(&mut *self.db.read().await?, &[self.host.as_str()]).await?;
        match patience.is_lost(contacts.get(&self.host)) {
            true => Ok(true),
            false => Err(Error::Unavailable(format!("Host {} has reconnected.", self.host))),
        }
    }
}

impl Compute {
    pub(crate) async fn end_jobs_of_lost_hosts(self, mut stop: watch::Receiver<bool>) {
        let timeout = Duration::from_secs(self.settings.host_timeout.into());
        let mut patience = Patience { timeout, watching_since: Instant::now() };
        let (mut workers, mut running) = (HashMap::<String, watch::Sender<bool>>::new(), JoinSet::new());
        let watch_hosts = async {
            loop {
                let started = Instant::now();
                let lost = self.lost_hosts_with_jobs(patience).await;
                // While the database fails or hangs, no heartbeat can be recorded.
                if lost.is_err() || started.elapsed() > heartbeat::INTERVAL {
                    patience.watching_since = Instant::now();
                }
                let lost = lost.unwrap_or_default();
                for (_, stop) in workers.extract_if(|host, _| !lost.contains(host)) {
                    stop.send_replace(true);
                }
                for host in lost {
                    workers.entry(host).or_insert_with_key(|host| {
                        tracing::warn!(host, "failing the jobs of a host that is down");
                        let (stop, stopped) = watch::channel(false);
                        let agent = Arc::new(self.agent_for(host, Link::Lost(patience)));
                        running
                            .spawn(with_tasks(Worker::new(&self.queue, &topic(host), agent, stopped)).run());
                        stop
                    });
                }
                while running.try_join_next().is_some() {}
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = watch_hosts => {}
        }
        for stop in workers.values() {
            stop.send_replace(true);
        }
        running.join_all().await;
    }

    async fn lost_hosts_with_jobs(&self, patience: Patience) -> Result<HashSet<String>> {
        let topics = self.queue.status().await?;
        let busy = topics.iter().filter(|status| status.jobs > 0);
        let mut hosts: Vec<&str> =
            busy.filter_map(|status| status.topic.strip_prefix(TOPIC_PREFIX)).collect();
        hosts.retain(|host| self.machine.is_none() || *host != self.settings.host);
        let contacts = store::hosts::contacts(&mut *self.db.read().await?, &hosts).await?;
        Ok(hosts
            .into_iter()
            .filter(|host| patience.is_lost(contacts.get(*host)))
            .map(str::to_owned)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_host_is_lost_only_after_a_conductor_has_waited_for_it() {
        let seconds = Duration::from_secs;
        let patience = Patience { timeout: seconds(120), watching_since: Instant::now() };
        let is_lost = |age: u64, connected: bool, forced_down: bool| {
            let heartbeat = Timestamp::now().before(seconds(age));
            patience.is_lost(Some(&Contact { heartbeat, connected, forced_down }))
        };
        assert!(!is_lost(3600, false, false), "every conductor was down too");
        assert!(is_lost(0, false, true) && is_lost(70, true, true));
        assert!(!is_lost(0, true, true), "its session does its jobs");
        assert!(patience.is_lost(None));
        tokio::time::advance(seconds(121)).await;
        assert!(is_lost(130, false, false) && is_lost(130, true, false));
        assert!(!is_lost(100, false, false));
    }
}

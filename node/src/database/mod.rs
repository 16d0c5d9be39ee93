//! Connects the managed database to the cluster map, and watches an external one.

pub(crate) mod external;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kodiak_cluster::{ClusterMap, Home, Member, MemberState};
use kodiak_postgres::{Folder, Node, Ports, Roster, Standing, Status, Supervisor, Switchover};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::config::managed;
use crate::config::settings::Settings;
use crate::report::DatabaseState;

/// Covers the start of the daemons, crash recovery and an election.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(2);

/// Checks that this machine has the programs of the managed database.
pub fn check_programs() -> Result<()> {
    Ok(kodiak_postgres::check_programs()?)
}

/// The addresses on which a member of the managed database listens.
pub fn ports(cluster_listen: SocketAddr) -> [SocketAddr; 4] {
    let ports = Ports::after(cluster_listen);
    [ports.postgres, ports.patroni, ports.etcd, ports.etcd_peer]
}

/// Creates an empty managed database on this node.
pub async fn create(folder: &Folder) -> Result<()> {
    kodiak_postgres::create(folder).await.context("cannot create the database")
}

/// Stops the daemons of this node. A primary hands over to a standby.
pub async fn stop(folder: &Folder) -> Result<()> {
    kodiak_postgres::stop(folder).await.context("cannot stop the database")
}

/// Does a command's work on a stopped node. A managed database is started for it, and keeps running.
pub async fn with_daemons<T>(settings: &Settings, work: impl Future<Output = Result<T>>) -> Result<T> {
    match Managed::of(settings) {
        Some(managed) => managed.while_running(work).await,
        None => work.await,
    }
}

/// What a node needs to run its part of the managed database.
#[derive(Clone)]
pub struct Managed {
    pub folder: Folder,
    settings: Arc<Settings>,
    listen: SocketAddr,
    status: watch::Sender<Option<Status>>,
}

impl Managed {
    /// `None` unless the node uses a managed database.
    pub fn of(settings: &Settings) -> Option<Managed> {
        let (folder, listen) = managed::folder(settings).zip(settings.cluster.listen)?;
        Some(Managed {
            folder,
            settings: Arc::new(settings.clone()),
            listen,
            status: watch::Sender::new(None),
        })
    }

    pub(crate) fn supervisor(&self) -> Result<Supervisor> {
        let file =
            &self.settings.identity.as_ref().context("the configuration has no [identity]")?.master_key;
        let text =
            std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        let key = hex::decode(text.trim()).ok().filter(|key| key.len() == 32);
        let key = key.with_context(|| format!("{} must contain 64 hex digits", file.display()))?;
        Ok(Supervisor::new(self.folder.clone(), &key, self.status.clone()))
    }

    pub(crate) fn roster(&self, map: &ClusterMap) -> Roster {
        let name = &self.settings.cluster.node;
        let node = |member: &Member| {
            let standing = match member.state {
                MemberState::Draining => Standing::Leaving,
                _ if member.has_started() => Standing::Eligible,
                _ => Standing::Ineligible,
            };
            Node::new(member.clock, member.name.clone(), member.address, standing)
        };
        // No node has the ID 0.
        let removed = || Node::new(0, name.clone(), self.listen, Standing::Ineligible);
        let mut own = map.member(name).map_or_else(removed, node);
        own.address = self.listen;
        if own.standing == Standing::Eligible && !self.settings.runs_services() {
            own.standing = Standing::Ineligible;
        }

        // A vacant name belongs to a node that was given up.
        let others = map.members.iter().filter(|member| member.name != *name && !member.is_vacant());
        Roster::new(own, others.map(node).collect(), map.next_clock)
    }

    /// By the map that this node has stored.
    pub(crate) fn stored_roster(&self) -> Result<Roster> {
        let cluster = &self.settings.cluster;
        let home = Home::new(cluster.folder.as_deref().context("this node is not in a cluster")?);
        Ok(self.roster(home.open(&cluster.node)?.stored.register().map()))
    }

    /// Runs the daemons for a command, which can then use the database although the node is stopped.
    pub async fn while_running<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let roster = self.stored_roster()?;
        let mut supervisor = self.supervisor()?;
        let mut status = self.status.subscribe();
        let work = async {
            if timeout(START_TIMEOUT, status.wait_for(is_up)).await.is_err() {
                let problem = self.status.borrow().clone().and_then(|status| status.problem);
                let problem = problem.unwrap_or_else(|| format!("see {}/log", self.folder.path().display()));
                return Err(anyhow!("the database has not started: {problem}"));
            }
            work.await
        };
        tokio::select! {
            result = Box::pin(work) => result,
            never = Box::pin(supervisor.run(|| roster.clone())) => match never {},
        }
    }

    async fn supervise(self, maps: watch::Receiver<Arc<ClusterMap>>) {
        loop {
            match self.supervisor() {
                Ok(mut supervisor) => match supervisor.run(|| self.roster(&maps.borrow())).await {},
                Err(error) => {
                    let mut status = Status::default();
                    status.problem = Some(format!("{error:#}"));
                    self.status.send_replace(Some(status));
                    sleep(RETRY).await;
                }
            }
        }
    }
}

fn is_up(status: &Option<Status>) -> bool {
    status.as_ref().is_some_and(Status::accepts_commits)
}

/// The background task with which a node runs or watches its PostgreSQL. The daemons outlive it.
pub(crate) struct Watcher {
    task: JoinHandle<()>,
    source: Source,
    is_first_start: bool,
}

enum Source {
    Managed(Managed, watch::Receiver<Arc<ClusterMap>>),
    External(watch::Receiver<Option<external::Replication>>),
}

impl Watcher {
    /// `None` unless the node uses PostgreSQL. `maps` is `None` on a standalone node.
    pub fn start(settings: &Settings, maps: Option<watch::Receiver<Arc<ClusterMap>>>) -> Option<Watcher> {
        if let Some((managed, maps)) = Managed::of(settings).zip(maps) {
            let is_first_start = managed.folder.is_founding();
            let task = tokio::spawn(managed.clone().supervise(maps.clone()));
            return Some(Watcher { task, source: Source::Managed(managed, maps), is_first_start });
        }

        settings.database.url.as_ref().filter(|_| settings.runs_services())?;
        let (sender, receiver) = watch::channel(None);
        let task = tokio::spawn(external::watch(settings.database.clone(), sender));
        Some(Watcher { task, source: Source::External(receiver), is_first_start: false })
    }

    /// Waits for a database that has just been created, so that the first start can print the administrator's login.
    pub async fn wait_if_new(&self) {
        if let Source::Managed(managed, _) = &self.source
            && self.is_first_start
        {
            let _ = timeout(FIRST_START_TIMEOUT, managed.status.subscribe().wait_for(is_up)).await;
        }
    }

    pub fn state(&self) -> DatabaseState {
        match &self.source {
            Source::Managed(managed, _) => {
                DatabaseState::Managed(managed.status.borrow().clone().unwrap_or_default())
            }
            Source::External(replication) => DatabaseState::External(replication.borrow().clone()),
        }
    }

    /// `None` unless this node has the primary of the managed database.
    pub async fn prepare_switchover(&self, successors: &[String]) -> Result<Option<Switchover>> {
        let Source::Managed(managed, maps) = &self.source else { return Ok(None) };
        let roster = managed.roster(&maps.borrow());
        Ok(Box::pin(managed.supervisor()?.prepare_switchover(roster, successors)).await?)
    }

    /// Stops the daemons of a managed database. Only the node's next process starts them again.
    pub async fn stop(&self) -> Result<()> {
        let Source::Managed(managed, _) = &self.source else { return Ok(()) };
        self.task.abort();
        stop(&managed.folder).await
    }

    /// Stops the daemons of a node that the cluster has removed.
    pub async fn leave(&self) {
        let Source::Managed(managed, maps) = &self.source else { return };
        self.task.abort();
        let roster = managed.roster(&maps.borrow());
        let leave = async { anyhow::Ok(managed.supervisor()?.leave(roster).await?) };
        if let Err(error) = Box::pin(leave).await {
            tracing::warn!("failed to stop the database's daemons. Run `kodiak down`: {error:#}");
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

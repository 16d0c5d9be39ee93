//! Carries out the steps of a plan.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use crate::client::Etcd;
use crate::config::{self, Bootstrap};
use crate::daemons::{self, Daemon};
use crate::error::Context;
use crate::folder::{Data, ETCD, FOUNDING, OLD_POSTGRES, PATRONI_CONFIG, POSTGRES};
use crate::plan::{Facts, Step};
use crate::roster::Membership;
use crate::view::{
    CONFIG_KEY, FAILOVER_KEY, HISTORY_KEYS, LEADER_KEY, MEMBERSHIP_KEY, SYNC_KEY, Server, View,
};
use crate::{Error, Folder, Node, Result, programs};

/// A daemon that exits sooner than this after its start has failed, and waits for the rest of the time.
const RESTART_PAUSE: Duration = Duration::from_secs(10);
/// If all members are short of space, they must not pass the primary around without end.
const SWITCHOVER_PAUSE: Duration = Duration::from_secs(60);

pub(crate) struct Executor {
    folder: Folder,
    started: HashMap<Daemon, Instant>,
    last_switchover: Option<Instant>,
}

impl Executor {
    pub fn new(folder: Folder) -> Executor {
        Executor { folder, started: HashMap::new(), last_switchover: None }
    }

    /// `etcd` is the member from which the view in `facts` was read.
    pub async fn run(&mut self, step: &Step, facts: &Facts, etcd: Option<&Etcd>) -> Result<()> {
        let own = &facts.roster.own;
        match step {
            Step::Report(problem) => Err(Error::Refused(problem.clone())),
            Step::FoundEtcd => {
                self.check_restart(Daemon::Etcd)?;
                self.folder.write(FOUNDING, "")?;
                self.start_etcd(own, Bootstrap::New)
            }
            Step::EndFounding => self.folder.remove(FOUNDING),
            Step::ResumeEtcd => {
                self.check_restart(Daemon::Etcd)?;
                self.start_etcd(own, Bootstrap::Existing(vec![(facts.label(), own.peer_url())]))
            }
            Step::StopEtcd => daemons::stop_etcd(&self.folder).await,
            Step::DeleteEtcdState => self.folder.remove(ETCD),
            Step::StartPatroni => self.start_patroni(facts),
            Step::StopPostgres => daemons::stop_postgres(&self.folder).await,
            Step::RetireData => self.retire_data().await,
            Step::DeleteOldData => self.folder.remove(OLD_POSTGRES),
            _ => {
                let (etcd, view) =
                    etcd.zip(facts.view.as_ref()).ok_or(Error::failed("reach etcd", "no quorum"))?;
                self.change_etcd(step, facts, etcd, view).await
            }
        }
    }

    async fn change_etcd(&mut self, step: &Step, facts: &Facts, etcd: &Etcd, view: &View) -> Result<()> {
        match step {
            Step::SetMembership(membership) => etcd.set(view, MEMBERSHIP_KEY, &json!(membership)).await,
            Step::SetCommits(commits) => etcd.set(view, CONFIG_KEY, &config::shared(*commits)).await,
            Step::SetCandidate(label) => set_candidate(etcd, view, label).await,
            Step::AdoptOwnData => self.adopt_own_data(facts, etcd, view).await,
            Step::JoinEtcd => self.join_etcd(&facts.roster.own, etcd, view).await,
            Step::RemoveEtcdMember(id) => etcd.remove(id).await,
            Step::PromoteEtcdMember(id) => etcd.promote(id).await,
            Step::SetPeerUrl(id) => etcd.set_peer_url(id, &facts.roster.own).await,
            Step::Resign => self.resign(facts, etcd).await,
            Step::ReleaseLeadership => etcd.delete(view, LEADER_KEY).await,
            Step::Switchover if self.last_switchover.is_none_or(|last| last.elapsed() > SWITCHOVER_PAUSE) => {
                etcd.set(view, FAILOVER_KEY, &json!({ "leader": view.leader })).await?;
                self.last_switchover = Some(Instant::now());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn adopt_own_data(&self, facts: &Facts, etcd: &Etcd, view: &View) -> Result<()> {
        if !self.folder.has_data() && self.folder.has(OLD_POSTGRES) {
            // An upgrade was interrupted between its two renames.
            self.folder.rename(OLD_POSTGRES, POSTGRES)?;
        }
        let mut membership = Membership { source: None, ..facts.membership.clone() };
        if let Some(Data { system_id: Some(system_id), version: Some(version) }) = self.folder.data() {
            set_candidate(etcd, view, &facts.label()).await?;
            for key in HISTORY_KEYS.into_iter().filter(|_| view.system_id != Some(system_id)) {
                etcd.delete(view, key).await?;
            }
            membership.version = version;
        }
        etcd.set(view, MEMBERSHIP_KEY, &json!(membership)).await
    }

    /// Each acknowledged commit is on a standby, so the one that is further ahead has them all.
    async fn resign(&self, facts: &Facts, etcd: &Etcd) -> Result<()> {
        furthest_standby(facts, etcd).await?;
        daemons::stop_postgres(&self.folder).await?;

        // If this fails, the primary is still the only candidate, and starts again.
        let view = etcd.view().await?;
        if view.last_primary() != Some(&facts.label()) || !view.synchronous().is_empty() {
            return Ok(());
        }
        set_candidate(etcd, &view, &furthest_standby(facts, etcd).await?).await
    }

    fn check_restart(&self, daemon: Daemon) -> Result<()> {
        match self.started.get(&daemon) {
            Some(last) if last.elapsed() < RESTART_PAUSE => {
                Err(Error::Refused(daemon.exit_report(&self.folder)))
            }
            _ => Ok(()),
        }
    }

    fn start_etcd(&mut self, own: &Node, bootstrap: Bootstrap) -> Result<()> {
        self.started.insert(Daemon::Etcd, Instant::now());
        Daemon::Etcd.start(&self.folder, &config::etcd_arguments(&self.folder, own, bootstrap))
    }

    async fn join_etcd(&mut self, own: &Node, etcd: &Etcd, view: &View) -> Result<()> {
        self.check_restart(Daemon::Etcd)?;
        if let Some(earlier) = view.etcd_member(own) {
            etcd.remove(&earlier.id).await?;
        }
        // Only now: until the removal, the others may come to need this member's vote.
        self.folder.remove(ETCD)?;

        let mut members = Vec::new();
        for member in etcd.add_learner(own).await? {
            let label = match member.name.as_str() {
                "" if member.is(own) => own.member().label(),
                "" => member.id.clone(),
                name => name.to_owned(),
            };
            members.extend(member.peer_urls.into_iter().map(|url| (label.clone(), url)));
        }
        self.start_etcd(own, Bootstrap::Existing(members))
    }

    fn start_patroni(&mut self, facts: &Facts) -> Result<()> {
        self.check_restart(Daemon::Patroni)?;
        let programs = programs::postgres_folder(facts.membership.version)?;
        let members: Vec<&Node> =
            facts.membership.members.iter().filter_map(|it| facts.roster.node(it)).collect();
        let settings = config::patroni(&self.folder, &facts.roster.own, &members, &programs);
        // JSON is YAML.
        self.folder
            .write(PATRONI_CONFIG, &serde_json::to_string_pretty(&settings).context("configure Patroni")?)?;

        self.started.insert(Daemon::Patroni, Instant::now());
        Daemon::Patroni.start(&self.folder, &[self.folder.text_path(PATRONI_CONFIG)])
    }

    async fn retire_data(&self) -> Result<()> {
        daemons::stop_postgres(&self.folder).await?;
        if self.folder.has(OLD_POSTGRES) {
            // The copy that was to replace the old one has never caught up.
            return self.folder.remove(POSTGRES);
        }
        self.folder.rename(POSTGRES, OLD_POSTGRES)
    }
}

async fn set_candidate(etcd: &Etcd, view: &View, label: &str) -> Result<()> {
    etcd.set(view, SYNC_KEY, &json!({ "leader": label, "sync_standby": null })).await
}

/// Fails unless every standby tells its position.
async fn furthest_standby(facts: &Facts, etcd: &Etcd) -> Result<String> {
    let mut positions = Vec::new();
    for member in facts.membership.members.iter().filter(|member| member.id != facts.roster.own.id) {
        let server = match facts.roster.node(member) {
            Some(node) => etcd.client().server(node).await.filter(Server::is_standby),
            None => None,
        };
        let position = server.and_then(|it| it.xlog.received_location.max(it.xlog.replayed_location));
        let unknown = || {
            Error::Refused(format!("no standby follows its primary, and {} does not respond", member.name))
        };
        positions.push((position.ok_or_else(unknown)?, member.label()));
    }
    positions
        .into_iter()
        .max()
        .map(|(_, label)| label)
        .ok_or(Error::failed("hand over", "there is no standby"))
}

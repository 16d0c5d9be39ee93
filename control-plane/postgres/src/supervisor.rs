//! The loop that observes the database, and brings this node's part in line.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::certificates::Certificates;
use crate::client::{Client, Etcd};
use crate::daemons::{self, Daemon, Running};
use crate::error::Context;
use crate::folder::OLD_POSTGRES;
use crate::plan::{Durations, Facts, Local, MIN_FREE_BYTES, Step, plan};
use crate::steps::Executor;
use crate::timers::Timers;
use crate::view::View;
use crate::{Error, Folder, Node, Result, Role, Roster, Status, config, programs};

const SETTLED_PAUSE: Duration = Duration::from_secs(2);
const BUSY_PAUSE: Duration = Duration::from_millis(500);
/// Checking the programs starts Python, so a failure is not checked again at once.
const RECHECK_PROGRAMS: Duration = Duration::from_secs(30);
/// How many nodes are asked at a time when the members are unknown.
const AT_ONCE: usize = 16;

/// Runs one node's part of the database. Dropping it leaves the daemons running.
pub struct Supervisor {
    folder: Folder,
    secret: Vec<u8>,
    status: watch::Sender<Option<Status>>,
    executor: Executor,
    /// With the description of the node for which they were issued.
    credentials: Option<(String, Certificates, Client)>,
    running: Running,
    programs: Option<(Instant, Option<String>)>,
    timers: Timers,
    last_steps: Vec<Step>,
}

impl Supervisor {
    /// All nodes must have the same `secret`. `status` receives this node's view after each observation.
    pub fn new(folder: Folder, secret: &[u8], status: watch::Sender<Option<Status>>) -> Supervisor {
        Supervisor {
            executor: Executor::new(folder.clone()),
            folder,
            secret: secret.to_vec(),
            status,
            credentials: None,
            running: Running::default(),
            programs: None,
            timers: Timers::default(),
            last_steps: Vec::new(),
        }
    }

    /// Supervises until the future is dropped.
    pub async fn run(&mut self, roster: impl Fn() -> Roster) -> Infallible {
        loop {
            let is_settled = self.round(roster()).await;
            sleep(if is_settled { SETTLED_PAUSE } else { BUSY_PAUSE }).await;
        }
    }

    /// Stops the daemons of a node that the cluster has removed, and leaves the others a quorum.
    pub async fn leave(&mut self, roster: Roster) -> Result<()> {
        let _lock = self.folder.lock().await?;
        daemons::stop_postgres(&self.folder).await?;
        let (facts, etcd) = self.observe(roster).await?;
        let own = facts.view.as_ref().and_then(|view| view.etcd_member(&facts.roster.own));
        if let Some((etcd, member)) = etcd.zip(own)
            && let Err(error) = etcd.remove(&member.id).await
        {
            // A member that removes itself may exit before it responds.
            tracing::debug!(%error, "failed to leave etcd");
        }
        daemons::stop_etcd(&self.folder).await
    }

    pub(crate) fn folder(&self) -> &Folder {
        &self.folder
    }

    /// Returns whether there was nothing to do.
    async fn round(&mut self, roster: Roster) -> bool {
        let result = self.reconcile(roster).await;
        let problem = result.as_ref().err().map(Error::to_string);
        self.status.send_modify(|status| {
            let status = status.get_or_insert_default();
            if let Some(problem) = problem.as_ref().filter(|it| status.problem.as_ref() != Some(*it)) {
                tracing::warn!(problem, "this node cannot do its part for the database yet");
            }
            status.problem = problem;
        });
        result.unwrap_or(false)
    }

    async fn reconcile(&mut self, roster: Roster) -> Result<bool> {
        let Ok(lock) = timeout(SETTLED_PAUSE, self.folder.lock()).await else {
            self.publish(Status { members: self.folder.member_names(), ..Status::default() }, &roster.own);
            return Err(Error::Refused("a command is changing its database".into()));
        };
        let _lock = lock?;
        let (facts, etcd) = self.observe(roster).await?;
        let status = Status::of(&facts);
        let is_serving = status.accepts_commits();
        self.publish(status, &facts.roster.own);

        let steps = plan(&facts);
        let mut result = self.save_members(&facts);
        for step in &steps {
            if !self.last_steps.contains(step) && !matches!(step, Step::Report(_)) {
                tracing::info!(?step, "changing the database");
            }
            // A full disk fails some steps, and must not keep the others from running.
            result = result.and(self.executor.run(step, &facts, etcd.as_ref()).await);
        }
        if steps.contains(&Step::RetireData) {
            self.timers.standby_stuck = None;
        }
        self.last_steps = steps;

        Daemon::Etcd.rotate_log(&self.folder);
        Daemon::Patroni.rotate_log(&self.folder);
        result.map(|()| is_serving && self.last_steps.is_empty())
    }

    fn publish(&self, mut status: Status, own: &Node) {
        let is_primary = status.role == Role::Primary && status.primary.as_ref() == Some(&own.name);
        if is_primary || status.synchronous.contains(&own.name) {
            self.folder.mark_synchronized();
        }
        self.status.send_modify(|published| {
            status.problem = published.take().and_then(|earlier| earlier.problem);
            *published = Some(status);
        });
    }

    fn save_members(&self, facts: &Facts) -> Result<()> {
        let members: Vec<&Node> =
            facts.membership.members.iter().filter_map(|it| facts.roster.node(it)).collect();
        if members.is_empty() {
            return Ok(());
        }
        self.folder.save_membership(&facts.membership)?;
        self.folder.write("url", &config::url(&self.folder, &members)?)
    }

    /// Also returns the member of etcd that has supplied the view. Needs the lock.
    pub(crate) async fn observe(&mut self, roster: Roster) -> Result<(Facts, Option<Etcd>)> {
        let client = self.install_credentials(&roster.own).await?;
        if !self.running.is_complete() {
            self.running = Running::find(&self.folder)?;
        }
        let runs_etcd = self.running.has(Daemon::Etcd);
        let runs_patroni = self.running.has(Daemon::Patroni);

        let own_view = async { if runs_etcd { read_view(&client, &roster.own).await } else { None } };
        let own_server = async { if runs_patroni { client.server(&roster.own).await } else { None } };
        let (own_view, own_server) = tokio::join!(own_view, own_server);
        let own_etcd_responds = own_view.is_some();
        let (etcd, view) = match own_view {
            Some(found) => Some(found),
            None => self.view_of_others(&client, &roster).await,
        }
        .unzip();

        let leader = view.as_ref().and_then(|view| view.node(&roster, view.leader.as_deref()?));
        let primary = match leader {
            Some(node) if node.id == roster.own.id => own_server.clone(),
            Some(node) => client.server(node).await,
            None => None,
        };
        let membership = view.as_ref().and_then(|it| it.membership.clone());
        let membership = membership.unwrap_or_else(|| self.folder.membership());
        let local = Local {
            runs_etcd,
            runs_patroni,
            runs_postgres: self.running.has(Daemon::Postgres),
            has_etcd_state: self.folder.has_etcd_state(),
            is_founding: self.folder.is_founding(),
            procedure: self.folder.procedure(),
            synchronized: self.folder.last_synchronized(),
            data: self.folder.data(),
            has_old_data: self.folder.has(OLD_POSTGRES),
            is_full: self.folder.free_bytes() < MIN_FREE_BYTES,
            newest_version: programs::newest_postgres().unwrap_or_default(),
            obstacle: self.obstacle(membership.version).await,
        };
        let mut facts = Facts {
            primary: primary.filter(|server| server.is_primary()),
            durations: Durations::default(),
            roster,
            membership,
            view,
            own_server,
            own_etcd_responds,
            local,
        };
        facts.durations = self.timers.update(&facts);
        Ok((facts, etcd))
    }

    /// Asks the last known members first. They may all have been replaced, so it then asks the rest.
    async fn view_of_others(&self, client: &Client, roster: &Roster) -> Option<(Etcd, View)> {
        let known = self.folder.membership();
        let (members, rest): (Vec<Node>, Vec<Node>) =
            roster.others.iter().cloned().partition(|node| known.contains(node));
        for nodes in [members, rest] {
            let ask = |node: Node| {
                let client = client.clone();
                async move { read_view(&client, &node).await }
            };
            let mut views = stream::iter(nodes).map(ask).buffer_unordered(AT_ONCE);
            while let Some(found) = views.next().await {
                if found.as_ref().is_some_and(|(_, view)| view.membership.is_some()) {
                    return found;
                }
            }
        }
        None
    }

    /// Stops daemons that were started for another address or secret.
    async fn install_credentials(&mut self, own: &Node) -> Result<Client> {
        let node = format!("{} {}", own.member().label(), own.address);
        let (node, certificates, client) =
            match self.credentials.take().filter(|(issued, ..)| *issued == node) {
                Some(current) => self.credentials.insert(current),
                None => {
                    let certificates = Certificates::issue(&self.secret, own)?;
                    let client = Client::new(&certificates)?;
                    self.credentials.insert((node, certificates, client))
                }
            };

        let description = format!("{node} {}\n", blake3::hash(certificates.authority.as_bytes()));
        if !self.folder.holds("node", &description) {
            daemons::stop_postgres(&self.folder).await?;
            daemons::stop_etcd(&self.folder).await?;
        }
        for (name, content) in certificates.files() {
            self.folder.write(name, content)?;
        }
        self.folder.write("node", &description)?;
        Ok(client.clone())
    }

    async fn obstacle(&mut self, version: u32) -> Option<String> {
        let is_due = |(checked, problem): &(Instant, Option<String>)| {
            problem.is_some() && checked.elapsed() > RECHECK_PROGRAMS
        };
        if self.programs.as_ref().is_none_or(is_due) {
            let check = tokio::task::spawn_blocking(|| {
                programs::check_user().and_then(|()| programs::check_programs())
            });
            let checked = check.await.context("check the database's programs").and_then(|checked| checked);
            self.programs = Some((Instant::now(), checked.err().map(|error| error.to_string())));
        }

        let missing = || programs::postgres_folder(version).err().filter(|_| version > 0);
        let problem = self.programs.as_ref().and_then(|(_, problem)| problem.clone());
        problem.or_else(|| missing().map(|error| error.to_string()))
    }
}

async fn read_view(client: &Client, node: &Node) -> Option<(Etcd, View)> {
    let etcd = client.etcd(node);
    match etcd.view().await {
        Ok(view) => Some((etcd, view)),
        Err(error) => {
            tracing::debug!(node = node.name, %error, "a member of etcd has no quorum");
            None
        }
    }
}

//! Evacuates highly available servers from hosts that are down.
//!
//! Every conductor runs this. It needs no lease, because each decision is made again under compute's write lock. A wrong
//! decision costs a reboot and no data, because an evacuation fences the volumes before it starts the guest.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Select, execute};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result, heartbeat, values};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::moves::{Mover, is_up, system_actor};
use super::{Compute, Edit, restarts, workflow};
use crate::model::action::{Action, Failure, Ticket};
use crate::model::guest::{PowerState, ServerId};
use crate::model::host::{Role, Service};
use crate::model::plan::{self, Step};
use crate::model::recovery::{HA_ENABLED, Recovery};
use crate::model::server::{Fault, Server};
use crate::model::state::{Status, TaskState, Verb, VmState};
use crate::store;

const INTERVAL: Duration = Duration::from_secs(3);
/// Hosts that fail together are all silent before the first one is down.
const SILENT: Duration = Duration::from_secs(30);
/// The time that hosts get to reconnect after an outage.
const GRACE: Duration = Duration::from_secs(30);
/// The pause before the scheduler is asked again for a server that fits nowhere.
const RETRY: Duration = Duration::from_secs(15);
const AT_ONCE: usize = 16;

/// What one conductor remembers between rounds.
pub struct Controller {
    pub not_before: Instant,
    /// When the last round had the database.
    pub last_round: Instant,
    /// When each server was last refused.
    refused: HashMap<ServerId, Instant>,
}

impl Controller {
    pub fn new() -> Controller {
        let now = Instant::now();
        Controller { not_before: now + 2 * GRACE, last_round: now, refused: HashMap::new() }
    }

    /// Records a round. No heartbeat is stored while the database is away, so a gap between rounds is an outage too.
    fn may_act(&mut self, hosts: &[Service]) -> bool {
        let now = Instant::now();
        if now - std::mem::replace(&mut self.last_round, now) > heartbeat::INTERVAL || are_most_silent(hosts)
        {
            self.not_before = self.not_before.max(now + GRACE);
        }
        now >= self.not_before
    }
}

/// A silent host does not count if the operator has disabled it or forced it down.
pub(super) fn are_most_silent(hosts: &[Service]) -> bool {
    let (silent, live): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|host| Timestamp::now().since(host.updated_at) > SILENT);
    silent.iter().filter(|host| !host.disabled && !host.forced_down).count() > live.len()
}

/// The highly available servers that are on a host that is down, or whose recovery has failed.
async fn waiting(db: &mut Connection, hosts: &[Service]) -> Result<Vec<Server>> {
    let mut servers = marked().equal("status", Status::Error).all(db).await?;
    let down: Vec<&String> = hosts.iter().filter(|host| !host.is_up()).map(|host| &host.host).collect();
    servers.retain(|it| {
        Recovery::failed(it).is_some() && it.host.as_ref().is_some_and(|host| !down.contains(&host))
    });
    for names in down.chunks(500) {
        servers.extend(marked().one_of("host", names).all(db).await?);
    }
    servers.retain(|server| server.details.is_highly_available());
    // Running servers get the free capacity first.
    servers.sort_by_key(|server| (server.vm_state != VmState::Active, server.created_at));
    Ok(servers)
}

/// A deletion, or the rollback of a build, completes without the host after `host_timeout`.
pub(super) fn is_ending(server: &Server) -> bool {
    server.task_state == Some(TaskState::Deleting)
        || matches!(server.vm_state, VmState::Building | VmState::Shelved)
}

pub(super) fn marked() -> Select<Server> {
    Select::new().and("deleted = 0 AND details LIKE ?", values![format!("%\"{HA_ENABLED}\"%")])
}

impl Compute {
    /// Lets the servers of a member be recovered as soon as `is_lost` holds for a node's name.
    #[doc(hidden)]
    pub fn find_lost_nodes_with(&self, is_lost: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.lost_nodes.find_with(is_lost);
    }

    fn is_lost(&self, host: &Service) -> bool {
        host.node.as_ref().is_some_and(|node| self.lost_nodes.has_failed(node, host.updated_at))
    }

    /// Marks the hosts of lost nodes as down.
    async fn expire_lost(&self, hosts: &mut [Service]) -> Result<()> {
        for host in hosts.iter_mut().filter(|it| heartbeat::is_up(it.updated_at) && self.is_lost(it)) {
            let expired = heartbeat::expired();
            let sql = "UPDATE compute_services SET updated_at = $1 WHERE id = $2 AND updated_at = $3";
            let mut db = self.db.write().await?;
            let changed = execute(&mut db, sql, values![expired, host.id, host.updated_at]).await?;
            db.commit().await?;
            if changed > 0 {
                host.updated_at = expired;
            }
        }
        Ok(())
    }

    pub(super) async fn keep_servers_available(self, stop: watch::Receiver<bool>) {
        let controller = Mutex::new(Controller::new());
        let round = || async { self.recover_servers(&mut *controller.lock().await).await.map(drop) };
        heartbeat::every("compute recovery", INTERVAL, stop, round).await;
    }

    /// Returns the number of servers that were awaiting recovery.
    pub(crate) async fn recover_servers(&self, controller: &mut Controller) -> Result<usize> {
        let hosts = Select::<Service>::new().equal("role", Role::Compute);
        let mut hosts = hosts.all(&mut *self.db.read().await?).await?;
        self.expire_lost(&mut hosts).await?;
        let mut servers = waiting(&mut *self.db.read().await?, &hosts).await?;
        let restarting = restarts::waiting(&mut *self.db.read().await?).await?;
        let all: HashSet<&ServerId> = servers.iter().chain(&restarting).map(|server| &server.id).collect();
        let awaiting = all.len();
        metrics::gauge!("kodiak_compute_servers_awaiting_recovery").set(awaiting as f64);
        if !controller.may_act(&hosts) {
            // The grace is for hosts that may yet reconnect.
            let lost: Vec<&String> = hosts.iter().filter(|it| self.is_lost(it)).map(|it| &it.host).collect();
            servers.retain(|server| server.host.as_ref().is_some_and(|host| lost.contains(&host)));
        }
        controller.refused.retain(|_, at| at.elapsed() < RETRY);
        let mut started = 0;
        for server in servers.iter().filter(|it| !is_ending(it) && Recovery::next(it).is_some()) {
            if started == AT_ONCE || controller.last_round.elapsed() > INTERVAL {
                break;
            }
            if controller.refused.contains_key(&server.id) {
                continue;
            }
            match self.recover(&server.id).await {
                Ok(has_started) => started += usize::from(has_started),
                Err(error) => {
                    tracing::warn!(server = %server.id, %error, "cannot recover a server; will retry");
                    controller.refused.insert(server.id.clone(), Instant::now());
                    if matches!(error, Error::Invalid(_) | Error::Conflict(_)) {
                        found(self.record_refusal(&server.id).await)?;
                    }
                }
            }
        }
        self.repeat_restarts(&restarting, &hosts).await;
        Ok(awaiting)
    }

    /// Shows that a server stays on a host that is down. Its state does not change, because its guest may still run.
    /// The owner reads the fault, so the names of hosts are left to `kodiak status`.
    async fn record_refusal(&self, id: &ServerId) -> Result<()> {
        let mut edit = self.edit(id).await?;
        let server = &mut edit.server;
        let Some(host) = &server.host else { return Ok(()) };
        let message =
            "The server's host is down, and no other host can take it. Ask the operator.".to_owned();
        let is_known = server.details.fault.as_ref().is_some_and(|fault| fault.failure.message == message);
        let has_own_reason = server.vm_state == VmState::Error || server.task_state.is_some();
        if is_known || has_own_reason || is_up(&mut edit.db, host).await? {
            return Ok(());
        }
        server.details.fault = Some(Fault { failure: Failure { code: 503, message }, at: Timestamp::now() });
        // A host that returns then reports a difference, which removes the fault.
        server.power_state = PowerState::Unknown;
        edit.save().await.map(drop)
    }

    /// Does not wait for `host_timeout`. The cancelled job never runs again, and its result is ignored.
    async fn fail_step_on_dead_host(&self, mut edit: Edit, action: Action, host: &str) -> Result<()> {
        let Action { id, server_id, progress, job_id, .. } = action;
        let (Some(job), Some(Step::Guest(_))) = (job_id, progress.steps.front().map(Step::job)) else {
            return Ok(());
        };
        let contacts = store::hosts::contacts(&mut edit.db, &[host]).await?;
        if contacts.get(host).is_some_and(|contact| heartbeat::is_up(contact.heartbeat)) {
            return Ok(());
        }
        Recovery::adopt_pending_actions(&mut edit.server);
        store::servers::save(&mut edit.db, &mut edit.server).await?;
        self.queue.cancel(&mut edit.db, &job).await?;
        let ticket = Ticket { server: server_id, action: id, job: progress.jobs };
        let failure =
            Failure { code: 503, message: format!("Host {host} is down. The server will be recovered.") };
        workflow::resume(&mut edit.db, &self.queue, &ticket, Err(failure)).await?;
        Ok(edit.db.commit().await?)
    }

    /// Returns whether it has started an action.
    async fn recover(&self, id: &ServerId) -> Result<bool> {
        let mut edit = self.edit(id).await?;
        let (db, server) = (&mut edit.db, &mut edit.server);
        let (Some(host), Some(next)) = (server.host.clone(), Recovery::next(server)) else {
            return Ok(false);
        };
        if !server.details.is_highly_available() || is_ending(server) {
            return Ok(false);
        }
        if let Some(action) = store::actions::pending(db, id).await?.into_iter().next() {
            return self.fail_step_on_dead_host(edit, action, &host).await.map(|()| false);
        }
        // The guest of an interrupted live migration may be running on its target. If its host is up, the
        // migration ends by itself.
        if let Some(moving) = server.live_move()
            && (moving.retries == 0 && is_up(db, &moving.target).await? || is_up(db, &host).await?)
        {
            return Ok(false);
        }
        let actor = &system_actor(server);
        let (verb, steps) = match is_up(db, &host).await? {
            true if Recovery::failed(server).is_none() => return Ok(false),
            // The host has returned after a failed attempt, which may have fenced the guest's volumes.
            true if next.stays_stopped => (Verb::Stop, plan::stop(server)),
            true => (Verb::HardReboot, plan::reboot(server, true)),
            false => {
                if !matches!(server.vm_state, VmState::Active | VmState::Stopped) {
                    server.vm_state = VmState::Error;
                }
                (
                    Verb::Evacuate,
                    Mover { db, server, actor, requested: None }.evacuate(next.stays_stopped).await?,
                )
            }
        };
        edit.server.details.recovery = Some(next);
        if edit.server.vm_state != VmState::Error {
            edit.server.details.fault = None;
        }
        edit.begin(actor, verb, steps).await?;
        tracing::warn!(server = %id, host, "recovering a server after its host or guest failed");
        Ok(true)
    }
}

//! Compares the guests of a host with their servers, and repairs the differences. It is the same for every host.
//!
//! A difference counts only if the host still reports it after the server's row was read, and the row has not changed
//! since. No clock is compared, and a report that a command has overtaken changes nothing.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Select;
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use tokio::time::sleep;

use super::Compute;
use super::moves::system_actor;
use super::stale_disks::remove_leftover;
use crate::agent::order::{POWER_INTERVAL, PowerStates};
use crate::agent::{Agent, Guests};
use crate::model::action::Action;
use crate::model::guest::{PowerState, ServerId};
use crate::model::plan;
use crate::model::recovery::Recovery;
use crate::model::restart::Restart;
use crate::model::server::Server;
use crate::model::state::{Verb, VmState};
use crate::store;

/// How often a joined host that reports no change is compared with the database.
const QUIET_INTERVAL: Duration = Duration::from_secs(30);
/// However fast a host reports, comparisons are this far apart.
const PAUSE: Duration = Duration::from_secs(1);
const SERVERS_PER_QUERY: usize = 500;

/// What brings a server and its guest into agreement.
fn repair(vm_state: VmState, power: PowerState) -> Option<Verb> {
    match (vm_state, power) {
        (VmState::Active, PowerState::Shutdown | PowerState::Crashed) => Some(Verb::Stop),
        (VmState::Active | VmState::Paused | VmState::Rescued | VmState::Resized, PowerState::Unknown) => {
            Some(Verb::Recover)
        }
        _ => None,
    }
}

fn restarts_after_crash(server: &Server) -> bool {
    let should_be_on = match server.vm_state {
        VmState::Active | VmState::Paused | VmState::Rescued => true,
        VmState::Resized => !server.state().resized_while_stopped,
        _ => false,
    };
    should_be_on && server.details.is_highly_available()
}

fn differs(vm_state: VmState, recorded: PowerState, power: PowerState) -> bool {
    let has_changed = power != recorded && power != PowerState::Unknown;
    has_changed || repair(vm_state, power).is_some()
}

/// A guest that has left for a migration that never completed is as good as missing.
fn power_of(guests: &PowerStates, id: &ServerId) -> PowerState {
    guests.get(id).copied().filter(|power| *power != PowerState::Migrated).unwrap_or(PowerState::Unknown)
}

/// The servers that disagree with a host's report.
#[derive(Default)]
struct Differences {
    /// Those that have no pending action.
    idle: Vec<Server>,
    /// Whether others have one, and need another look when it has ended.
    are_more_busy: bool,
}

impl Compute {
    /// Keeps a joined host in agreement with the database.
    pub(crate) async fn watch_guests(&self, agent: &Agent) -> Infallible {
        let (mut guests, mut wait) = (Guests::default(), Duration::ZERO);
        loop {
            wait = match self.compare_guests(agent, &mut guests, wait).await {
                Ok(true) => QUIET_INTERVAL,
                Ok(false) => POWER_INTERVAL,
                Err(error) => {
                    tracing::warn!(
                        host = agent.host,
                        ?error,
                        "failed to compare a host's guests with their servers"
                    );
                    sleep(POWER_INTERVAL).await;
                    Duration::ZERO
                }
            };
            sleep(PAUSE).await;
        }
    }

    /// Waits up to `wait` for a guest to change, then compares. Returns whether no difference remains to be looked at.
    pub(crate) async fn compare_guests(
        &self,
        agent: &Agent,
        guests: &mut Guests,
        wait: Duration,
    ) -> Result<bool> {
        agent.link.survey(guests, wait).await?;
        let is_settled = self.repair_differences(agent, guests).await?;
        // Second, because deleting a large disk takes time, and a stale guest must stop at once.
        if let Some(stale) = guests.stale.as_ref().filter(|it| !it.copies.is_empty() || !guests.has_no_marks)
        {
            guests.has_no_marks = false;
            self.review_stale_disks(agent, stale, Timestamp::now()).await?;
            guests.has_no_marks = stale.copies.is_empty();
        }
        Ok(is_settled)
    }

    async fn repair_differences(&self, agent: &Agent, guests: &mut Guests) -> Result<bool> {
        let Differences { idle, are_more_busy } = self.differences(&agent.host, &guests.states).await?;
        if idle.is_empty() {
            return Ok(!are_more_busy);
        }
        agent.link.survey(guests, Duration::ZERO).await?;
        let mut is_settled = !are_more_busy;
        for server in &idle {
            if server.host.as_ref() == Some(&agent.host) {
                found(self.adopt(agent, server, guests).await)?;
                is_settled = false;
            } else {
                remove_leftover(agent, server, guests).await;
            }
        }
        Ok(is_settled)
    }

    async fn differences(&self, host: &str, guests: &PowerStates) -> Result<Differences> {
        let mut db = self.db.read().await?;
        let placed = store::servers::on_host(&mut db, host).await?;
        let ids: HashSet<&ServerId> = placed.iter().map(|server| &server.id).collect();
        let changed =
            placed.iter().filter(|it| differs(it.vm_state, it.power_state, power_of(guests, &it.id)));
        let strangers = guests.keys().filter(|id| !ids.contains(id));
        let suspects: Vec<&ServerId> = changed.map(|server| &server.id).chain(strangers).collect();
        let mut differences = Differences::default();
        // A guest that the database does not know is left alone: the database may be an old copy.
        for ids in suspects.chunks(SERVERS_PER_QUERY) {
            let servers = Select::<Server>::new().one_of("id", ids).all(&mut db).await?;
            // Read second: an action that ends between the two queries also changes its server.
            let actions =
                Select::<Action>::new().one_of("server_id", ids).equal("pending", true).all(&mut db).await?;
            let busy: HashSet<&ServerId> = actions.iter().map(|action| &action.server_id).collect();
            differences.are_more_busy |= !busy.is_empty();
            let is_its_business =
                |server: &Server| server.host.as_deref() == Some(host) || !server.uses_host(host);
            differences
                .idle
                .extend(servers.into_iter().filter(|it| !busy.contains(&it.id) && is_its_business(it)));
        }
        Ok(differences)
    }

    /// Acts on a guest's power state, unless the server has changed since `read` was read.
    async fn adopt(&self, agent: &Agent, read: &Server, guests: &Guests) -> Result<()> {
        let power = power_of(&guests.states, &read.id);
        if !differs(read.vm_state, read.power_state, power) {
            return Ok(());
        }
        let mut edit = self.edit(&read.id).await?;
        agent.link.check(&mut edit.db).await?;
        if edit.server.updated_at != read.updated_at
            || !store::actions::pending(&mut edit.db, &read.id).await?.is_empty()
        {
            return Ok(());
        }
        let server = &mut edit.server;
        server.power_state = power;
        server.details.out_of_space_since = guests.out_of_space.contains(&read.id).then(Timestamp::now);
        if server.vm_state != VmState::Error {
            // It said why the server could not leave this host.
            server.details.fault = None;
        }
        let mut verb = repair(server.vm_state, power);
        if verb == Some(Verb::Recover) {
            server.details.restart = Some(Restart::new(server.vm_state, server.details.actions + 1));
        }
        if power == PowerState::Crashed && restarts_after_crash(server) {
            match Recovery::next(server) {
                Some(recovery) => server.details.recovery = Some(recovery),
                None if server.vm_state == VmState::Active => {
                    Recovery::postpone_restart(server);
                    return edit.save().await.map(drop);
                }
                // The way out of the error state would end a pause or rescue, or confirm a resize. Nothing is saved,
                // so a later comparison finds the crash again.
                None => return Ok(()),
            }
            verb = Some(Verb::Recover);
        }
        let Some(verb) = verb else { return edit.save().await.map(drop) };
        let action = verb.name();
        tracing::info!(server = %read.id, power = power.word(), action, "guest differs from its server");
        let steps = if verb == Verb::Stop { plan::stop(server) } else { plan::recover(server.vm_state) };
        let actor = system_actor(server);
        match edit.begin(&actor, verb, steps).await {
            // A live migration is being settled.
            Ok(_) | Err(Error::Conflict(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

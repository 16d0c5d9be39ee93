//! Runs the steps of actions as a chain of jobs.
//!
//! A server has at most one job at any time. The transaction that ends a job applies its result and enqueues the next
//! one, so a crash leaves the chain at a step that is repeated.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Stored, Write};
use kodiak_service::queue::{Event, Queue};
use kodiak_service::{Error, Result};

use crate::agent::{self, RunCommand};
use crate::conductor::{self, Conduct};
use crate::model::ActionId;
use crate::model::action::{Action, Actor, Failure, Progress, Ticket};
use crate::model::guest::{Capability, Command, Inventory};
use crate::model::migration::{Handover, MigrationStatus};
use crate::model::plan::{self, Change, Step};
use crate::model::recovery::Recovery;
use crate::model::restart::Restart;
use crate::model::server::Server;
use crate::model::state::{TaskState, Transition, Verb, VmState};
use crate::scheduler::{self, Schedule};
use crate::store;

/// How often a job is tried. Each restart of Kodiak or of a daemon can cost an attempt.
pub const ATTEMPTS: u32 = 12;
/// The most actions that one server has waiting.
const MAX_PENDING: usize = 64;

/// The only step of each of compute's jobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OneStep {
    Run,
}

/// The result of a job.
pub type Outcome = Result<Vec<Change>, Failure>;

/// The outcome of a job that ended with `event`, and that recorded `recorded` if it ran to its end.
pub fn outcome(event: Event<'_, OneStep>, recorded: Option<Outcome>) -> Outcome {
    match event {
        Event::Failed(reason) => Err(Failure::new(reason)),
        _ => recorded.unwrap_or_else(|| Err(Failure::new("The job ended without a result."))),
    }
}

/// What `verb` would do to the server, or the conflict that forbids it.
pub fn admit(server: &Server, verb: Verb) -> Result<Transition> {
    let is_unbuilt = server.vm_state == VmState::Error && server.host.is_none();
    let needs_guest = !matches!(verb, Verb::Delete | Verb::Lock | Verb::Unlock);
    let ignores_guest =
        !needs_guest || matches!(verb, Verb::ExtendVolume | Verb::Evacuate | Verb::ResumeMigration);
    if server.vm_state == VmState::Error && server.live_move().is_some() && !ignores_guest {
        return Err(Error::Conflict(format!(
            "Cannot '{}' instance {}: its live migration was interrupted, and ends when its hosts respond.",
            verb.name(),
            server.id
        )));
    }
    let mut state = server.state();
    if Restart::yields_to(server, verb) {
        state.task = None;
    }
    // If the target has lost the disks, a revert is the way back to the source's copy.
    if verb == Verb::RevertResize && has_interrupted_resize(server) && server.has_switched() {
        state.vm = VmState::Resized;
    }
    state.transition(verb).filter(|_| !(is_unbuilt && needs_guest)).ok_or_else(|| {
        let state = match server.task_state {
            Some(task) => format!("task_state {}", task.word()),
            None => format!("vm_state {}", server.vm_state.word()),
        };
        Error::Conflict(format!("Cannot '{}' instance {} while it is in {state}", verb.name(), server.id))
    })
}

fn has_interrupted_resize(server: &Server) -> bool {
    server.vm_state == VmState::Error && server.details.resize.is_some()
}

/// What the driver of the server's host must support for `verb`.
fn capabilities(server: &Server, verb: Verb) -> Vec<Capability> {
    let hot_plug = (server.vm_state != VmState::Stopped).then_some(Capability::HotPlug);
    match verb {
        Verb::Suspend => vec![Capability::Suspend],
        Verb::Rescue => vec![Capability::Rescue],
        Verb::Snapshot | Verb::Backup | Verb::Shelve if server.details.root.is_some() => {
            vec![Capability::Snapshot]
        }
        Verb::MoveToStore if server.details.root.is_some() => vec![Capability::Snapshot, Capability::Volumes],
        Verb::AttachVolume => [Capability::Volumes].into_iter().chain(hot_plug).collect(),
        Verb::DetachVolume | Verb::AttachPort | Verb::DetachPort => Vec::from_iter(hot_plug),
        _ => Vec::new(),
    }
}

/// Refuses `verb` if the driver of the server's host lacks the capability.
pub async fn require(db: &mut Write, server: &Server, verb: Verb, capability: Capability) -> Result<()> {
    let Some(host) = &server.host else { return Ok(()) };
    match store::hosts::state(db, host).await? {
        Some(state) if !state.host.inventory.supports(capability) => Err(Error::invalid(format!(
            "Cannot '{}' instance {}: its hypervisor ({}) does not support {}.",
            verb.name(),
            server.id,
            state.host.inventory.hypervisor_type,
            capability.word().replace('_', " ")
        ))),
        _ => Ok(()),
    }
}

/// Refuses an action that would lose the state of the server's TPM, which only a live migration carries along.
pub fn keep_tpm(server: &Server, verb: Verb) -> Result<()> {
    if server.details.features().tpm.is_none() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Cannot '{}' instance {}: the keys in its TPM would be lost. Live-migrate it, or create a new server.",
        verb.name(),
        server.id
    )))
}

/// The inventory of the server's host.
pub async fn inventory(db: &mut Write, server: &Server) -> Result<Inventory> {
    let Some(host) = &server.host else { return Ok(Inventory::default()) };
    Ok(store::hosts::state(db, host).await?.map(|state| state.host.inventory.0).unwrap_or_default())
}

/// An action that is about to be added.
pub struct NewAction<'a> {
    pub actor: &'a Actor,
    pub verb: Verb,
    pub steps: Vec<Step>,
}

/// Adds an action to the server's queue, starts it if nothing else runs, and saves the server.
pub async fn begin(
    db: &mut Write,
    queue: &Queue,
    server: &mut Server,
    new: NewAction<'_>,
) -> Result<ActionId> {
    let NewAction { actor, verb, mut steps } = new;
    let transition = admit(server, verb)?;
    if matches!(verb, Verb::Shelve | Verb::Rebuild) {
        keep_tpm(server, verb)?;
    }
    for capability in capabilities(server, verb) {
        require(db, server, verb, capability).await?;
    }
    // An error can interrupt a resize. The way out of the error keeps the flavor and disks that the guest has.
    let awaits_confirmation = server.details.restart.as_ref().is_none_or(|it| it.state == VmState::Resized);
    let keeps_resize =
        matches!(verb, Verb::Delete | Verb::RevertResize) || verb == Verb::Recover && awaits_confirmation;
    if has_interrupted_resize(server) && transition.task.is_some() && !keeps_resize {
        steps = plan::keep_current_disks(server, verb, steps);
    }
    steps.extend(transition.end.map(|state| Step::Apply(Change::State(state))));
    let mut pending = store::actions::pending(db, &server.id).await?;
    for action in &mut pending {
        if overtakes(verb, action, server) {
            abandon(db, queue, action).await?;
        }
    }
    if verb != Verb::Delete && pending.len() >= MAX_PENDING {
        return Err(Error::Conflict(format!("Server {} has {MAX_PENDING} actions waiting.", server.id)));
    }
    if transition.task.is_none() {
        Recovery::outlast_next_action(server);
    } else if verb != Verb::Recover {
        server.details.restart = None;
    }
    server.details.actions += 1;
    let now = Timestamp::now();
    let action = Action {
        id: ActionId::random(),
        server_id: server.id.clone(),
        number: server.details.actions,
        name: verb.name().into(),
        task_state: transition.task,
        request_id: actor.request.clone(),
        project_id: actor.project.clone(),
        user_id: actor.user.clone(),
        user_name: actor.user_name.clone(),
        host: server.host.clone(),
        pending: !steps.is_empty(),
        progress: Stored(Progress { steps: steps.into(), ..Progress::default() }),
        job_id: None,
        failure: None,
        created_at: now,
        updated_at: now,
    };
    action.insert(db).await?;
    tracing::info!(
        request = action.request_id,
        server = %server.id,
        action = action.name,
        user = action.user_id,
        "server action requested"
    );
    let id = action.id.clone();
    pending.extend(Some(action).filter(|action| action.pending));
    drive(db, queue, server, pending).await.map(|()| id)
}

fn overtakes(verb: Verb, action: &Action, server: &Server) -> bool {
    match action.task_state {
        _ if verb == Verb::Delete => true,
        Some(TaskState::Rebooting) => verb == Verb::HardReboot,
        Some(TaskState::PoweringOn) => Restart::yields_to(server, verb),
        _ => false,
    }
}

/// Makes way for a later action. A waiting action ends, and a running one rolls back after its current job.
async fn abandon(db: &mut Write, queue: &Queue, action: &mut Action) -> Result<()> {
    action.progress.abandoned = true;
    match (&action.job_id, action.progress.steps.front()) {
        _ if action.failure.is_some() => {}
        // A command can wait for minutes. The host finishes or drops it before it takes the guest's next one.
        (Some(job), Some(step)) if step.is_on_host() => drop(queue.cancel(db, job).await?),
        (Some(_), _) => {}
        (None, _) => roll_back(action, abandoned()),
    }
    action.update(db).await.map(drop)
}

fn abandoned() -> Failure {
    Failure { code: 409, message: "The action was overtaken by a later one, such as a delete.".into() }
}

fn roll_back(action: &mut Action, failure: Failure) {
    action.progress.steps = std::mem::take(&mut action.progress.rollback).into();
    action.failure = Some(Stored(failure));
}

/// Applies the result of the job with this ticket and goes on.
pub async fn resume(db: &mut Write, queue: &Queue, ticket: &Ticket, outcome: Outcome) -> Result<()> {
    let mut pending = store::actions::pending(db, &ticket.server).await?;
    let is_current = |action: &&mut Action| action.id == ticket.action && action.progress.jobs == ticket.job;
    let Some(action) = pending.first_mut().filter(is_current) else { return Ok(()) };
    let mut server: Server = store::get(db, "server", &ticket.server).await?;
    action.job_id = None;
    action.progress.jobs += 1;
    let step = action.progress.steps.pop_front().ok_or_else(|| Error::internal("a job has no step"))?;
    let is_overtaken = action.progress.abandoned && action.failure.is_none();
    match (outcome, step) {
        (Ok(changes), step) => {
            let changes = changes.into_iter().flat_map(|change| step.interpret(change));
            changes.for_each(|change| change.apply(&mut server, None));
        }
        (Err(failure), Step::Try { otherwise, .. }) if !is_overtaken => {
            tracing::warn!(server = %server.id, action = action.name, reason = failure.message, "step failed");
            action.progress.tolerated.get_or_insert(failure);
            prepend(action, otherwise);
        }
        (Err(failure), step) if has_lost_first_host(&server, action, &failure) => {
            tracing::warn!(server = %server.id, host = server.host, "scheduling a server again: its host is down");
            // The lost host may have started the guest.
            server.require_handover(Handover::Fence);
            prepend(action, plan::reschedule(step));
        }
        (Err(failure), step) => {
            if !action.progress.abandoned {
                Restart::follow(&mut server, action, &failure);
            }
            fail(action, failure, step.is_on_host() || server.details.moving.is_some());
        }
    }
    drive(db, queue, &mut server, pending).await
}

/// Whether a build or an unshelve has failed because its host is down. The server has no data there yet.
fn has_lost_first_host(server: &Server, action: &Action, failure: &Failure) -> bool {
    matches!(action.task_state, Some(TaskState::Spawning | TaskState::Unshelving))
        && action.failure.is_none()
        && !action.progress.abandoned
        && server.host.as_ref().is_some_and(|host| *failure == Failure::host_is_down(host))
}

fn prepend(action: &mut Action, steps: Vec<Step>) {
    steps.into_iter().rev().for_each(|step| action.progress.steps.push_front(step));
}

fn fail(action: &mut Action, failure: Failure, affects_guest: bool) {
    tracing::warn!(server = %action.server_id, action = action.name, reason = failure.message, "step failed");
    match action.failure {
        None if action.progress.abandoned => roll_back(action, abandoned()),
        None => roll_back(action, failure),
        // The rollback failed too, so the guest is in no known state.
        Some(_) if affects_guest => {
            action.progress.steps = [Step::Apply(Change::State(VmState::Error))].into()
        }
        // The devices that are not released yet stay in the server's row, where a detach or delete finds them.
        Some(_) => action.progress.steps.retain(|step| matches!(step, Step::Apply(Change::State(_)))),
    }
}

/// Runs the pending actions up to the next job, then saves the server.
async fn drive(db: &mut Write, queue: &Queue, server: &mut Server, mut pending: Vec<Action>) -> Result<()> {
    for action in pending.iter_mut().take_while(|action| action.job_id.is_none()) {
        while action.pending && action.job_id.is_none() {
            advance(db, queue, server, action).await?;
        }
        action.host = server.host.clone().or(action.host.take());
        action.updated_at = Timestamp::now();
        action.update(db).await?;
        if action.pending {
            break;
        }
    }
    server.task_state = pending.iter().rev().filter(|action| action.pending).find_map(|it| it.task_state);
    store::servers::save(db, server).await
}

/// Takes the action's next step: applies it, enqueues its job, or ends the action if there is none.
async fn advance(db: &mut Write, queue: &Queue, server: &mut Server, action: &mut Action) -> Result<()> {
    let Some(step) = action.progress.steps.pop_front() else {
        (action.pending, action.progress.rollback) = (false, Vec::new());
        return close_failed_migration(db, server, action).await;
    };
    let is_abandoned = action.progress.abandoned && action.failure.is_none();
    let job = match &step {
        // Clients would take the error state for a failure of the action that overtook this one.
        Step::Apply(Change::State(VmState::Error)) if action.progress.abandoned => None,
        Step::Apply(change) => {
            change.clone().apply(server, action.failure.as_deref());
            None
        }
        Step::OnFailure(steps) => {
            action.progress.rollback.clone_from(steps);
            None
        }
        Step::When(condition, steps) => {
            if condition.holds(server) {
                prepend(action, steps.clone());
            }
            None
        }
        Step::Fail => {
            let failure = action.progress.tolerated.take();
            fail(action, failure.unwrap_or_else(|| Failure::new("The migration was interrupted.")), true);
            None
        }
        Step::Record(status) => {
            store::migrations::advance(db, &server.id, *status).await?;
            None
        }
        _ if step.is_moot(server) => None,
        _ if is_abandoned => {
            roll_back(action, abandoned());
            None
        }
        // A guest that is about to be destroyed is not asked to release a device, which it may never do.
        Step::Guest(Command::SyncDevices) if action.progress.abandoned => None,
        _ => {
            let job = enqueue(db, queue, server, action, step.job())?;
            if job.is_none() {
                fail(action, Failure::new("The server has no host."), true);
            }
            job
        }
    };
    if job.is_some() {
        action.progress.steps.push_front(step);
        action.job_id = job;
    }
    Ok(())
}

/// The id of the step's job, or `None` if the server lacks the host that the step is for.
fn enqueue(
    db: &mut Write,
    queue: &Queue,
    server: &Server,
    action: &Action,
    step: &Step,
) -> Result<Option<String>> {
    let ticket = Ticket { server: server.id.clone(), action: action.id.clone(), job: action.progress.jobs };
    let restart =
        server.details.restart.as_ref().filter(|_| action.task_state == Some(TaskState::PoweringOn));
    let retries_until = restart.map(Restart::retries_until);
    let (host, command) = match step {
        Step::Schedule => return queue.cast(db, scheduler::TOPIC, &Schedule { ticket }).map(Some),
        Step::Conductor(work) => {
            return queue
                .cast(db, conductor::TOPIC, &Conduct::new(ticket, work.clone(), retries_until))
                .map(Some);
        }
        Step::Guest(command) => (server.host.as_deref(), command),
        Step::OtherHost(command) => (server.second_host(), command),
        _ => return Err(Error::internal("a step that is not a job was tried")),
    };
    let mut job = RunCommand::new(ticket, server, command).during(action.task_state, server);
    job.retries_until = retries_until;
    host.map(|host| queue.cast(db, &agent::topic(host), &job)).transpose()
}

/// Records the failure of an action that has ended in its migration, unless the migration can still succeed.
async fn close_failed_migration(db: &mut Write, server: &Server, action: &Action) -> Result<()> {
    use TaskState::{Migrating, Rebuilding, ResizeReverting, Resizing};
    let moves = matches!(action.task_state, Some(Migrating | Rebuilding | ResizeReverting | Resizing));
    let goes_on = server.vm_state == VmState::Resized || server.live_move().is_some();
    if action.failure.is_none() || !moves || goes_on {
        return Ok(());
    }
    let status = if action.progress.abandoned { MigrationStatus::Cancelled } else { MigrationStatus::Error };
    store::migrations::advance(db, &server.id, status).await
}

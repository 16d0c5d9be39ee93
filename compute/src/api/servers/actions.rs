//! `POST /servers/{id}/action`: finds the action and its rule, and does those that need no other service.

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::call::of;
use kodiak_service::fields::{action, given};
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::Value;

use super::create::check_placement;
use super::{begin_delete, consoles, interfaces, move_to_store, moves, rebuild, rollback, snapshots};
use crate::Compute;
use crate::api::call::Call;
use crate::api::fields::{Description, Name, parameters};
use crate::api::versions::{LOCK_REASON, UNSHELVE_HOST, UNSHELVE_ZONE};
use crate::api::view::empty;
use crate::model::guest::{Command, ServerId};
use crate::model::migration::{Handover, MigrationStatus};
use crate::model::plan::{self, Change, Step};
use crate::model::server::{Lock, Placement, Server};
use crate::model::state::{Verb, VmState};

/// Each action and its policy rule.
const RULES: [(&str, &str); 37] = [
    ("addFixedIp", "os_compute_api:os-multinic"),
    ("addSecurityGroup", "os_compute_api:os-security-groups:update"),
    ("changePassword", "os_compute_api:servers:update"),
    ("confirmResize", "os_compute_api:servers:resize"),
    ("createBackup", "os_compute_api:os-create-backup"),
    ("createImage", "os_compute_api:servers:create_image"),
    ("evacuate", "os_compute_api:os-evacuate"),
    ("forceDelete", "os_compute_api:servers:delete"),
    ("injectNetworkInfo", "os_compute_api:os-admin-actions"),
    ("kodiak:moveToStore", "os_compute_api:servers:resize"),
    ("kodiak:rollback", "os_compute_api:servers:rebuild"),
    ("lock", "os_compute_api:os-lock-server"),
    ("migrate", "os_compute_api:os-migrate-server:migrate"),
    ("os-getConsoleOutput", "os_compute_api:os-console-output"),
    ("os-getVNCConsole", "os_compute_api:os-remote-consoles"),
    ("os-migrateLive", "os_compute_api:os-migrate-server:migrate_live"),
    ("os-resetState", "os_compute_api:os-admin-actions"),
    ("os-start", "os_compute_api:servers:start"),
    ("os-stop", "os_compute_api:servers:stop"),
    ("pause", "os_compute_api:os-pause-server"),
    ("reboot", "os_compute_api:servers:reboot"),
    ("rebuild", "os_compute_api:servers:rebuild"),
    ("removeFixedIp", "os_compute_api:os-multinic"),
    ("removeSecurityGroup", "os_compute_api:os-security-groups:update"),
    ("rescue", "os_compute_api:os-rescue"),
    ("resize", "os_compute_api:servers:resize"),
    ("restore", "os_compute_api:servers:delete"),
    ("resume", "os_compute_api:os-suspend-server"),
    ("revertResize", "os_compute_api:servers:resize"),
    ("shelve", "os_compute_api:os-shelve"),
    ("shelveOffload", "os_compute_api:os-shelve"),
    ("suspend", "os_compute_api:os-suspend-server"),
    ("trigger_crash_dump", "os_compute_api:servers:update"),
    ("unlock", "os_compute_api:os-lock-server"),
    ("unpause", "os_compute_api:os-pause-server"),
    ("unrescue", "os_compute_api:os-rescue"),
    ("unshelve", "os_compute_api:os-shelve"),
];

/// The name of each server action with the policy rule that it is checked against.
pub fn action_rules() -> &'static [(&'static str, &'static str)] {
    &RULES
}

/// An action on a server that the caller may take.
pub struct Request {
    pub compute: Compute,
    pub call: Call,
    /// As it was when the request arrived. A change starts from [`Request::edit`].
    pub server: Server,
    parameters: Value,
}

impl Request {
    pub fn parameters<T: serde::de::DeserializeOwned>(&self) -> Result<T> {
        parameters(self.parameters.clone())
    }

    pub async fn edit(&self) -> Result<crate::manager::Edit> {
        self.call.edit(&self.compute, &self.server.id).await
    }

    /// Starts an action whose steps depend only on the server.
    pub async fn begin(&self, verb: Verb, steps: impl FnOnce(&Server) -> Vec<Step>) -> Result<Response> {
        let edit = self.edit().await?;
        let steps = steps(&edit.server);
        edit.begin(&self.call.actor(), verb, steps).await?;
        empty(if verb == Verb::ConfirmResize { StatusCode::NO_CONTENT } else { StatusCode::ACCEPTED })
    }
}

pub async fn act(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let (name, parameters) = action(body)?;
    let server = call.server(&compute, &id).await?;
    let rule = RULES.iter().find(|(known, _)| *known == name);
    let (_, rule) = rule.ok_or_else(|| Error::invalid(format!("There is no such action: {name}")))?;
    call.context.permit_as(rule, &of(&server.project_id))?;
    let request = &Request { compute, call, server, parameters };
    match &*name {
        "os-start" => request.begin(Verb::Start, plan::start_stopped).await,
        "os-stop" => request.begin(Verb::Stop, plan::stop).await,
        "reboot" => reboot(request).await,
        "pause" => request.begin(Verb::Pause, |_| vec![Step::Guest(Command::Pause)]).await,
        "unpause" => request.begin(Verb::Unpause, |_| plan::start()).await,
        "suspend" => request.begin(Verb::Suspend, |_| vec![Step::Guest(Command::Suspend)]).await,
        "resume" => request.begin(Verb::Resume, |_| plan::start()).await,
        "lock" => lock(request).await,
        "unlock" => unlock(request).await,
        "rebuild" => rebuild::rebuild(request).await,
        "kodiak:rollback" => rollback::roll_back(request).await,
        "kodiak:moveToStore" => move_to_store::move_to_store(request).await,
        "resize" => rebuild::resize(request).await,
        "confirmResize" => request.begin(Verb::ConfirmResize, confirm_resize).await,
        "revertResize" => request.begin(Verb::RevertResize, plan::revert_resize).await,
        "migrate" => moves::migrate(request).await,
        "os-migrateLive" => moves::migrate_live(request).await,
        "evacuate" => moves::evacuate(request).await,
        "rescue" => rebuild::rescue(request).await,
        "unrescue" => request.begin(Verb::Unrescue, plan::unrescue).await,
        "createImage" => snapshots::create_image(request).await,
        "createBackup" => snapshots::create_backup(request).await,
        "shelve" => snapshots::shelve(request).await,
        "unshelve" => unshelve(request).await,
        "os-getConsoleOutput" => consoles::output(request).await,
        "os-getVNCConsole" => consoles::vnc(request).await,
        "addSecurityGroup" => interfaces::set_security_group(request, true).await,
        "removeSecurityGroup" => interfaces::set_security_group(request, false).await,
        "addFixedIp" => interfaces::add_fixed_ip(request).await,
        "removeFixedIp" => interfaces::remove_fixed_ip(request).await,
        "os-resetState" => reset_state(request).await,
        "forceDelete" => {
            begin_delete(&request.compute, &request.call, &id).await.and(empty(StatusCode::ACCEPTED))
        }
        "restore" => {
            Err(Error::Conflict(format!("Cannot 'restore' instance {id}: deletes are never deferred.")))
        }
        "shelveOffload" => {
            Err(Error::Conflict(format!("Cannot 'shelveOffload' instance {id}: shelve offloads at once.")))
        }
        _ => Err(Error::NotImplemented(format!("The action {name} is not supported."))),
    }
}

fn confirm_resize(_: &Server) -> Vec<Step> {
    [plan::confirm_resize(), vec![Step::Record(MigrationStatus::Confirmed)]].concat()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reboot {
    r#type: String,
}

async fn reboot(request: &Request) -> Result<Response> {
    let verb = match &*request.parameters::<Reboot>()?.r#type.to_uppercase() {
        "SOFT" => Verb::SoftReboot,
        "HARD" => Verb::HardReboot,
        _ => return Err(Error::invalid("Invalid input for field 'type': must be SOFT or HARD.")),
    };
    request.begin(verb, |server| plan::reboot(server, verb == Verb::HardReboot)).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LockReason {
    locked_reason: Option<Description>,
}

async fn lock(request: &Request) -> Result<Response> {
    let (Request { compute, call, server, .. }, LockReason { locked_reason }) =
        (request, request.parameters()?);
    call.accepts(LOCK_REASON, "locked_reason", &locked_reason)?;
    let mut edit = call.edit_despite_lock(compute, &server.id).await?;
    let by_admin = call.is_admin() && call.project().ok() != Some(&server.project_id);
    if by_admin || !edit.server.locked {
        edit.server.details.lock = Some(Lock { by_admin, reason: locked_reason.map(|reason| reason.0) });
        edit.begin(&call.actor(), Verb::Lock, Vec::new()).await?;
    }
    empty(StatusCode::ACCEPTED)
}

async fn unlock(Request { compute, call, server, .. }: &Request) -> Result<Response> {
    let mut edit = call.edit_despite_lock(compute, &server.id).await?;
    if edit.server.details.lock.take().is_some_and(|lock| lock.by_admin) && !call.is_admin() {
        return Err(Error::Refused(format!("An administrator has locked instance {}.", server.id)));
    }
    edit.begin(&call.actor(), Verb::Unlock, Vec::new()).await?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Unshelve {
    /// Null removes the server's pinned zone.
    #[serde(default, deserialize_with = "given")]
    availability_zone: Option<Option<Name>>,
    host: Option<Name>,
}

async fn unshelve(request: &Request) -> Result<Response> {
    let (call, Unshelve { availability_zone, host }) = (&request.call, request.parameters()?);
    // Nova defines no body for older versions, and Terraform sends the server's current zone with them.
    let availability_zone = availability_zone.filter(|_| call.has(UNSHELVE_ZONE));
    call.accepts(UNSHELVE_HOST, "host", &host)?;
    let zone =
        availability_zone.map_or(request.server.details.placement.zone.clone(), |zone| zone.map(|it| it.0));
    let placement =
        Placement { zone, host: host.map(|host| host.0), ..request.server.details.placement.clone() };
    check_placement(&request.compute, call, &placement).await?;
    let mut edit = request.edit().await?;
    edit.server.details.placement = placement;
    let steps = plan::unshelve(&edit.server);
    edit.begin(&call.actor(), Verb::Unshelve, steps).await?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResetState {
    state: VmState,
}

async fn reset_state(request: &Request) -> Result<Response> {
    let ResetState { state: state @ (VmState::Active | VmState::Error) } = request.parameters()? else {
        return Err(Error::invalid("Invalid input for field 'state': must be active or error."));
    };
    let mut edit = request.edit().await?;
    let server = &mut edit.server;
    if server.task_state.is_some() || server.host.is_none() || server.details.resize.is_some() {
        let why = "it has an action in progress, an unconfirmed resize or no host";
        return Err(Error::Conflict(format!("Cannot reset the state of instance {}: {why}.", server.id)));
    }
    if server.details.moving.is_some() || server.details.handover == Some(Handover::Fence) {
        let why = "a move to another host was interrupted";
        return Err(Error::Conflict(format!("Cannot reset the state of instance {}: {why}.", server.id)));
    }
    Change::State(state).apply(server, None);
    edit.save().await?;
    empty(StatusCode::ACCEPTED)
}

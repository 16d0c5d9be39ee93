//! The actions that move a server to another host: `migrate`, `os-migrateLive` and `evacuate`.

use axum::response::Response;
use http::StatusCode;
use kodiak_service::fields::Flag;
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::actions::Request;
use super::create::set_admin_password;
use crate::api::call::Call;
use crate::api::fields::{Name, Password, referenced};
use crate::api::versions::{
    AUTO_BLOCK_MIGRATION, EVACUATE_STOPPED, FORCED_EVACUATION, FORCED_LIVE_MIGRATION, MIGRATE_HOST,
    NO_FORCED_MOVES, NO_SHARED_STORAGE_FLAG,
};
use crate::api::view::empty;
use crate::manager::moves::Mover;
use crate::model::state::{Verb, VmState};
use crate::store;

/// The name of the requested host, which must exist.
async fn target(request: &Request, host: Option<Name>) -> Result<Option<String>> {
    let Some(Name(host)) = host else { return Ok(None) };
    match store::hosts::state(&mut *request.compute.db.read().await?, &host).await? {
        Some(_) => Ok(Some(host)),
        None => Err(Error::not_found("host", host)),
    }
}

/// Refuses a field that the request's microversion has removed.
fn refuse_removed<T>(is_removed: bool, name: &str, sent: &Option<T>) -> Result<()> {
    match is_removed && sent.is_some() {
        true => Err(Error::invalid(format!(
            "The field '{name}' does not exist in this microversion. Leave it out."
        ))),
        false => Ok(()),
    }
}

fn refuse_force(call: &Call, force: Option<Flag>) -> Result<()> {
    refuse_removed(call.has(NO_FORCED_MOVES), "force", &force)?;
    match force.unwrap_or_default().0 {
        true => {
            Err(Error::invalid("force is not supported: the scheduler checks every target. Leave it out."))
        }
        false => Ok(()),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Migrate {
    host: Option<Name>,
}

pub async fn migrate(request: &Request) -> Result<Response> {
    let (call, Migrate { host }) = (&request.call, request.parameters()?);
    call.accepts(MIGRATE_HOST, "host", &host)?;
    let (actor, requested) = (&call.actor(), referenced(target(request, host).await)?);
    let mut edit = request.edit().await?;
    let steps =
        Mover { db: &mut edit.db, server: &mut edit.server, actor, requested }.cold(Verb::Migrate).await?;
    edit.begin(actor, Verb::Migrate, steps).await?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MigrateLive {
    host: Option<Name>,
    block_migration: BlockMigration,
    disk_over_commit: Option<Flag>,
    force: Option<Flag>,
}

/// Whether local disks are copied.
#[derive(Deserialize)]
#[serde(untagged, expecting = "must be a boolean or \"auto\"")]
enum BlockMigration {
    Chosen(Flag),
    Auto(Auto),
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Auto {
    Auto,
}

pub async fn migrate_live(request: &Request) -> Result<Response> {
    let (call, MigrateLive { host, block_migration, disk_over_commit, force }) =
        (&request.call, request.parameters()?);
    call.accepts(FORCED_LIVE_MIGRATION, "force", &force)?;
    refuse_force(call, force)?;
    refuse_removed(call.has(AUTO_BLOCK_MIGRATION), "disk_over_commit", &disk_over_commit)?;
    if disk_over_commit.unwrap_or_default().0 {
        return Err(Error::invalid(
            "disk_over_commit must be false. Raise the target's disk allocation ratio instead.",
        ));
    }
    let copies_disks = match block_migration {
        BlockMigration::Chosen(flag) => flag.0,
        BlockMigration::Auto(Auto::Auto) => {
            call.accepts(AUTO_BLOCK_MIGRATION, "block_migration: auto", &Some(()))?;
            true
        }
    };
    let (actor, requested) = (&call.actor(), referenced(target(request, host).await)?);
    let mut edit = request.edit().await?;
    let steps = Mover { db: &mut edit.db, server: &mut edit.server, actor, requested }.live().await?;
    if !copies_disks && edit.server.details.resources().disk_gib > 0 {
        return Err(Error::invalid(format!(
            "Instance {} has local disks, and hosts share no storage. Set block_migration to true or auto.",
            edit.server.id
        )));
    }
    edit.begin(actor, Verb::LiveMigrate, steps).await?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Evacuate {
    host: Option<Name>,
    #[serde(rename = "adminPass")]
    admin_password: Option<Password>,
    #[serde(rename = "onSharedStorage")]
    on_shared_storage: Option<Flag>,
    force: Option<Flag>,
}

pub async fn evacuate(request: &Request) -> Result<Response> {
    let (call, Evacuate { host, admin_password, on_shared_storage, force }) =
        (&request.call, request.parameters()?);
    call.accepts(FORCED_EVACUATION, "force", &force)?;
    refuse_force(call, force)?;
    refuse_removed(call.has(NO_SHARED_STORAGE_FLAG), "onSharedStorage", &on_shared_storage)?;
    if on_shared_storage.unwrap_or_default().0 {
        return Err(Error::invalid("onSharedStorage must be false: hosts do not share their local disks."));
    }
    let (actor, requested) = (&call.actor(), target(request, host).await?);
    let mut edit = request.edit().await?;
    set_admin_password(&request.compute, &mut edit.server, admin_password)?;
    let stay_stopped = call.has(EVACUATE_STOPPED) || edit.server.vm_state == VmState::Stopped;
    let mover = Mover { db: &mut edit.db, server: &mut edit.server, actor, requested };
    let steps = mover.evacuate(stay_stopped).await?;
    edit.begin(actor, Verb::Evacuate, steps).await?;
    empty(StatusCode::OK)
}

//! `/os-migrations` and `/servers/{id}/migrations`

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::fields::action;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;

use super::call::Call;
use super::versions::{
    ABORT_MIGRATION, ABORT_QUEUED_MIGRATION, CHANGES_BEFORE, FORCE_COMPLETE, MIGRATION_OWNER,
    MIGRATION_PAGES, SERVER_MIGRATIONS,
};
use super::view::{Link, empty, time, wrap};
use crate::manager::Edit;
use crate::model::guest::{Command, ServerId};
use crate::model::migration::{Migration, MigrationKind, MigrationStatus};
use crate::model::{FlavorId, MigrationId};
use crate::store::migrations::Search;
use crate::{Compute, store};

/// The query parameters that select by a column, besides the owner's.
const FILTERS: [(&str, &str); 4] = [
    ("instance_uuid", "server_id"),
    ("migration_type", "kind"),
    ("source_compute", "source"),
    ("status", "status"),
];

const PARAMETERS: [&str; 12] = [
    "changes-before",
    "changes-since",
    "hidden",
    "host",
    "instance_uuid",
    "limit",
    "marker",
    "migration_type",
    "project_id",
    "source_compute",
    "status",
    "user_id",
];

pub fn routes() -> Routes<Compute> {
    const ONE: &str = "/v2.1/servers/{id}/migrations/{migration}";
    Routes::new()
        .get("/v2.1/os-migrations", "os_compute_api:os-migrations:index", list)
        .get("/v2.1/servers/{id}/migrations", "os_compute_api:servers:migrations:index", list_running)
        .get(ONE, "os_compute_api:servers:migrations:show", show)
        .delete(ONE, "os_compute_api:servers:migrations:delete", abort)
        .post(
            "/v2.1/servers/{id}/migrations/{migration}/action",
            "os_compute_api:servers:migrations:force_complete",
            force_complete,
        )
}

view! {
    struct CommonView<'a> {
        id: i64,
        status: MigrationStatus,
        source_compute: &'a str,
        source_node: &'a str,
        dest_compute: &'a str,
        dest_node: &'a str,
        dest_host: &'a str,
        created_at: String,
        updated_at: String,
    } optional {
        uuid: &'a MigrationId,
        project_id: &'a str,
        user_id: &'a str,
    }
}

view! {
    struct HistoryView<'a> {
        #[serde(flatten)]
        common: CommonView<'a>,
        instance_uuid: &'a ServerId,
        /// Nova's are internal row ids. These are the flavors' ids, if they are integers.
        old_instance_type_id: Option<i64>,
        new_instance_type_id: Option<i64>,
    } optional {
        migration_type: MigrationKind,
        links: [Link; 2],
    }
}

/// Hosts do not report the progress of a transfer, so the counters are null.
#[derive(serde::Serialize)]
struct RunningView<'a> {
    #[serde(flatten)]
    common: CommonView<'a>,
    server_uuid: &'a ServerId,
    memory_total_bytes: (),
    memory_processed_bytes: (),
    memory_remaining_bytes: (),
    disk_total_bytes: (),
    disk_processed_bytes: (),
    disk_remaining_bytes: (),
}

fn is_running(migration: &Migration) -> bool {
    migration.kind == MigrationKind::Live && !migration.status.is_final()
}

fn common<'a>(call: &Call, migration: &'a Migration) -> CommonView<'a> {
    CommonView {
        id: migration.number,
        status: migration.status,
        source_compute: &migration.source,
        source_node: &migration.source,
        dest_compute: &migration.target,
        dest_node: &migration.target,
        dest_host: &migration.target,
        created_at: time(migration.created_at),
        updated_at: time(migration.updated_at),
        uuid: call.since(MIGRATION_PAGES, &migration.id),
        project_id: call.since(MIGRATION_OWNER, &*migration.project_id),
        user_id: call.since(MIGRATION_OWNER, &*migration.user_id),
    }
}

fn history_view<'a>(call: &Call, migration: &'a Migration) -> HistoryView<'a> {
    let number = |flavor: &FlavorId| flavor.parse().ok();
    let links =
        || call.links(&format!("servers/{}/migrations", migration.server_id), &migration.number.to_string());
    HistoryView {
        common: common(call, migration),
        instance_uuid: &migration.server_id,
        old_instance_type_id: number(&migration.old_flavor_id),
        new_instance_type_id: number(&migration.new_flavor_id),
        migration_type: call.since(SERVER_MIGRATIONS, migration.kind),
        links: (call.has(SERVER_MIGRATIONS) && is_running(migration)).then(links),
    }
}

fn running_view<'a>(call: &Call, migration: &'a Migration) -> RunningView<'a> {
    RunningView {
        common: common(call, migration),
        server_uuid: &migration.server_id,
        memory_total_bytes: (),
        memory_processed_bytes: (),
        memory_remaining_bytes: (),
        disk_total_bytes: (),
        disk_processed_bytes: (),
        disk_remaining_bytes: (),
    }
}

fn search(call: &Call) -> Result<Search<'_>> {
    call.check_query(MIGRATION_PAGES, &PARAMETERS)?;
    let newer = [
        ("changes-since", MIGRATION_PAGES),
        ("changes-before", CHANGES_BEFORE),
        ("project_id", MIGRATION_OWNER),
        ("user_id", MIGRATION_OWNER),
    ];
    newer.into_iter().try_for_each(|(name, version)| call.accepts(version, name, &call.query.get(name)))?;
    let changes = call.changes()?;
    let filters = FILTERS.into_iter().chain([("project_id", "project_id"), ("user_id", "user_id")]);
    Ok(Search {
        equal: filters.filter_map(|(name, column)| Some((column, call.query.get(name)?))).collect(),
        host: call.query.get("host"),
        marker: call.query.get("marker"),
        changed_since: changes.since,
        changed_before: changes.before,
        limit: call.limit()?,
    })
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let mut migrations = store::migrations::search(&mut *compute.db.read().await?, search(&call)?).await?;
    // Nova hides its internal migrations. There are none here.
    if call.flag("hidden")? == Some(true) {
        migrations.clear();
    }
    let next = call.next_page(migrations.len(), migrations.last().map(|last| &*last.id))?;
    let views: Vec<_> = migrations.iter().map(|migration| history_view(&call, migration)).collect();
    call.list("migrations", views, call.links_pages(MIGRATION_PAGES)?.then_some(next).flatten())
}

async fn list_running(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
) -> Result<Response> {
    call.route_since(SERVER_MIGRATIONS)?;
    call.server(&compute, &id).await?;
    let running = store::migrations::newest(&mut *compute.db.read().await?, &id).await?.filter(is_running);
    wrap("migrations", running.iter().map(|migration| running_view(&call, migration)).collect::<Vec<_>>())
}

#[derive(Deserialize)]
struct MigrationPath {
    id: ServerId,
    migration: String,
}

async fn show(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<MigrationPath>,
) -> Result<Response> {
    call.route_since(SERVER_MIGRATIONS)?;
    call.server(&compute, &path.id).await?;
    let migration = store::migrations::get(&mut *compute.db.read().await?, &path.id, &path.migration).await?;
    if !is_running(&migration) {
        return Err(Error::not_found("live migration in progress", path.migration));
    }
    wrap("migration", running_view(&call, &migration))
}

/// The migration, if it has one of these statuses and its guest has not left the source.
async fn changeable(edit: &mut Edit, id: &str, statuses: &[MigrationStatus]) -> Result<Migration> {
    let migration = store::migrations::get(&mut edit.db, &edit.server.id, id).await?;
    if edit.server.live_move().is_none() {
        return Err(Error::Conflict(format!("Instance {} is not being live-migrated.", edit.server.id)));
    }
    if !statuses.contains(&migration.status) || edit.server.has_switched() {
        let state = if edit.server.has_switched() { "finishing" } else { migration.status.word() };
        return Err(Error::invalid(format!("Migration {id} cannot be changed now: it is {state}.")));
    }
    Ok(migration)
}

/// The source's response to the migration's own job says whether the abort came in time.
async fn abort(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<MigrationPath>,
) -> Result<Response> {
    let mut edit = call.edit(&compute, &path.id).await?;
    call.route_since(ABORT_MIGRATION)?;
    let statuses: &[MigrationStatus] = match call.has(ABORT_QUEUED_MIGRATION) {
        true => &[MigrationStatus::Preparing, MigrationStatus::Running],
        false => &[MigrationStatus::Running],
    };
    let id = changeable(&mut edit, &path.migration, statuses).await?.id.to_string();
    store::migrations::advance(&mut edit.db, &path.id, MigrationStatus::Cancelling).await?;
    compute.interrupt_host(&mut edit.db, &edit.server, &Command::AbortMigration { id })?;
    edit.save().await?;
    empty(StatusCode::ACCEPTED)
}

async fn force_complete(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<MigrationPath>,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let mut edit = call.edit(&compute, &path.id).await?;
    call.route_since(FORCE_COMPLETE)?;
    let (name, parameters) = action(body)?;
    if name != "force_complete" || !parameters.is_null() {
        return Err(Error::invalid("The only action of a migration is {\"force_complete\": null}."));
    }
    changeable(&mut edit, &path.migration, &[MigrationStatus::Running]).await?;
    let source = edit.server.host.as_deref().unwrap_or_default();
    if !store::hosts::state(&mut edit.db, source).await?.is_some_and(|state| state.service.is_up()) {
        return Err(Error::Conflict(format!("The migration cannot be forced: its source {source} is down.")));
    }
    compute.interrupt_host(&mut edit.db, &edit.server, &Command::ForceMigration)?;
    edit.save().await?;
    empty(StatusCode::ACCEPTED)
}

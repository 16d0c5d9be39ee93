//! The admin API: the health of the store and a few operator commands, for cloud administrators.

mod actions;
mod capacity;
pub mod commands;
mod dashboard_commands;
mod nodes;
pub mod signed;
mod usage;
mod views;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Json, Router};
use kodiak_dashboard::status::{Assessment, ChunkUsage, ConfiguredKey, FailedJob, Pool, Status};
use kodiak_service::context::Gate;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::policy::Policy;
use kodiak_service::{Error, Result, Routes};

use self::actions::ControlPlane;
use self::capacity::Capacity;
use crate::config::settings::Settings;
use crate::control_plane::wiring::Wiring;
use crate::health::Summary;
use crate::running_node::RunningNode;

/// The audit trail names a change by its rule, so the rules have the names of the commands' entries.
const POLICY: &str = r#"
cloud_admin = "role:admin and (system_scope:all or is_admin_project:True)"
RetryJobs = "rule:cloud_admin"
CreateCheckpoint = "rule:cloud_admin"
BeginDrainHost = "rule:cloud_admin"
RunCommand = "rule:cloud_admin"
"#;
const MAX_BODY: usize = 512 << 10;
const MAX_FAILED_JOBS: u32 = 50;
const MAX_CHUNK_OWNERS: usize = 25;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

struct Admin {
    settings: Settings,
    running: Arc<RunningNode>,
    control_plane: Option<Arc<ControlPlane>>,
    capacity: Arc<Capacity>,
}

/// Starts sampling the used space, and returns the API's router.
pub fn start(running: &Arc<RunningNode>, wiring: &mut Wiring<'_>) -> anyhow::Result<Router> {
    let capacity = Capacity::open(wiring.settings);
    wiring.tasks.spawn(capacity.clone().record(running.clone(), wiring.stopped.clone()));
    let control_plane = ControlPlane::new(wiring.control.database.clone(), wiring.control.queue.clone());
    let admin = Admin {
        settings: wiring.settings.clone(),
        running: running.clone(),
        control_plane: Some(control_plane),
        capacity,
    };
    let policy = Arc::new(Policy::new(POLICY, &BTreeMap::new())?);
    let gate = Gate { service: "admin", verifier: wiring.verifier.clone(), policy };
    let router = Routes::new()
        .get("/admin/v1/status", "cloud_admin", status)
        .get("/admin/v1/health", "cloud_admin", assess)
        .get("/admin/v1/keys", "cloud_admin", keys)
        .get("/admin/v1/capacity", "cloud_admin", pools)
        .get("/admin/v1/chunks", "cloud_admin", chunks)
        .get("/admin/v1/nodes/{name}/usage", "cloud_admin", usage::show)
        .post("/admin/v1/jobs/{id}/retry", "RetryJobs", actions::retry_job)
        .post("/admin/v1/checkpoints", "CreateCheckpoint", actions::create_checkpoint)
        .get("/admin/v1/hosts/{name}/drain", "cloud_admin", actions::show_drain)
        .post("/admin/v1/hosts/{name}/drain", "BeginDrainHost", actions::start_drain)
        .get("/admin/v1/commands/{group}/{name}", "cloud_admin", dashboard_commands::read)
        .post("/admin/v1/commands/{group}/{name}", "RunCommand", dashboard_commands::run)
        .into_router(Arc::new(admin), gate);
    let errors = kodiak_service::error::keystone;
    Ok(framed(
        router,
        Frame { api: "admin", errors, public_url: None, body_limit: MAX_BODY, time_limit: REQUEST_TIMEOUT },
    ))
}

async fn summary(running: Arc<RunningNode>) -> Result<Arc<Summary>> {
    let assessed = tokio::task::spawn_blocking(move || running.health.assess()).await;
    assessed.map_err(Error::internal)?.map_err(|error| Error::internal(format!("{error:#}")))
}

async fn assess(State(admin): State<Arc<Admin>>) -> Result<Json<Assessment>> {
    let summary = summary(admin.running.clone()).await?;
    Ok(Json(Assessment::from(&*summary)))
}

async fn pools(State(admin): State<Arc<Admin>>) -> Result<Json<Vec<Pool>>> {
    let summary = summary(admin.running.clone()).await?;
    Ok(Json(admin.capacity.describe(&views::pools(&summary))))
}

async fn chunks(State(admin): State<Arc<Admin>>) -> Result<Json<ChunkUsage>> {
    let usage = admin.running.chunks.largest(admin.running.health.database(), MAX_CHUNK_OWNERS).await;
    usage.map(Json).map_err(|why| Error::Unavailable(format!("The sizes are unknown: {why}.")))
}

async fn keys(State(admin): State<Arc<Admin>>) -> Result<Json<Vec<ConfiguredKey>>> {
    let root = admin.running.root_key.current();
    let keys = admin.settings.users.iter().map(|user| {
        let user = root
            .as_ref()
            .filter(|root| root.account == user.account && root.name == user.name)
            .unwrap_or(user);
        let mut key = ConfiguredKey::default();
        key.user = format!("{}:{}", user.account, user.name);
        key.access_keys = user.access_key.iter().chain([&key.user]).cloned().collect();
        key
    });
    Ok(Json(keys.collect()))
}

async fn status(State(admin): State<Arc<Admin>>) -> Result<Json<Status>> {
    let inspected = admin.clone();
    let store = tokio::task::spawn_blocking(move || nodes::inspect(&inspected.settings, &inspected.running));
    let store =
        store.await.map_err(Error::internal)?.map_err(|error| Error::internal(format!("{error:#}")))?;
    let failed = match &admin.control_plane {
        Some(control_plane) => control_plane.queue.dead_letters(MAX_FAILED_JOBS).await?,
        None => Vec::new(),
    };
    let failed = failed.into_iter().map(|job| FailedJob {
        id: job.id,
        task: job.task,
        error: job.error,
        created_at: job.made.to_string(),
    });
    Ok(Json(Status {
        unavailable_partitions: admin.running.probe.check().await.unavailable_partitions as u64,
        nodes: store.nodes,
        rings: store.rings,
        failed_jobs: failed.collect(),
        traffic: admin.running.traffic.samples(),
    }))
}

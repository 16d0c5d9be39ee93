//! The admin API: the health of the store, for cloud administrators.

mod nodes;
pub mod signed;
mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Json, Router};
use kodiak_dashboard::status::{Assessment, ConfiguredKey, FailedJob, Status};
use kodiak_service::context::Gate;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::policy::Policy;
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result, Routes};

use crate::config::settings::Settings;
use crate::control_plane::wiring::Wiring;
use crate::metrics::Sources;

/// What the API's paths begin with.
pub const PREFIX: &str = "/admin/v1";
const POLICY: &str = r#"cloud_admin = "role:admin and (system_scope:all or is_admin_project:True)""#;
const MAX_FAILED_JOBS: u32 = 50;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

struct Admin {
    settings: Settings,
    sources: Arc<Sources>,
    queue: Option<Queue>,
    traffic: Arc<traffic::History>,
}

/// Starts sampling the traffic, and returns the API's router.
pub fn start(wiring: &mut Wiring<'_>) -> anyhow::Result<Router> {
    let (sources, traffic) = (wiring.sources.clone(), Arc::new(traffic::History::default()));
    wiring.tasks.spawn(traffic.clone().record(sources.recorder.clone(), wiring.stopped.clone()));
    let admin = Admin {
        settings: wiring.settings.clone(),
        sources,
        queue: Some(wiring.control.queue.clone()),
        traffic,
    };
    let policy = Arc::new(Policy::new(POLICY, &BTreeMap::new())?);
    let gate = Gate { service: "admin", verifier: wiring.verifier.clone(), policy };
    let router = Routes::new()
        .get("/admin/v1/status", "cloud_admin", status)
        .get("/admin/v1/health", "cloud_admin", assess)
        .get("/admin/v1/keys", "cloud_admin", keys)
        .into_router(Arc::new(admin), gate);
    let errors = kodiak_service::error::keystone;
    Ok(framed(
        router,
        Frame { api: "admin", errors, public_url: None, body_limit: 0, time_limit: REQUEST_TIMEOUT },
    ))
}

async fn assess(State(admin): State<Arc<Admin>>) -> Result<Json<Assessment>> {
    let assessed = tokio::task::spawn_blocking(move || admin.sources.health.assess()).await;
    let summary =
        assessed.map_err(Error::internal)?.map_err(|error| Error::internal(format!("{error:#}")))?;
    Ok(Json(Assessment::from(&*summary)))
}

async fn keys(State(admin): State<Arc<Admin>>) -> Result<Json<Vec<ConfiguredKey>>> {
    let root = admin.sources.root_key.current();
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
    let store = tokio::task::spawn_blocking(move || nodes::inspect(&inspected.settings, &inspected.sources));
    let store =
        store.await.map_err(Error::internal)?.map_err(|error| Error::internal(format!("{error:#}")))?;
    let failed = match &admin.queue {
        Some(queue) => queue.dead_letters(MAX_FAILED_JOBS).await?,
        None => Vec::new(),
    };
    let failed = failed.into_iter().map(|job| FailedJob {
        id: job.id,
        task: job.task,
        error: job.error,
        created_at: job.made.to_string(),
    });
    Ok(Json(Status {
        unavailable_partitions: admin.sources.probe.check().await.unavailable_partitions as u64,
        nodes: store.nodes,
        rings: store.rings,
        failed_jobs: failed.collect(),
        traffic: admin.traffic.samples(),
    }))
}

//! What `kodiak queue retry`, `kodiak checkpoint create` and `kodiak host drain` do, as requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use hyper::StatusCode;
use kodiak_compute::{DrainEvent, DrainOptions, DrainReport, drain_host};
use kodiak_dashboard::status::{Checkpoint, Drain};
use kodiak_service::body::Body;
use kodiak_service::db::Database;
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Admin;
use crate::output::with_causes;

/// A longer checkpoint continues after the response, and the health reports its result.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(20);
/// Long enough for a drain to find that its host does not exist.
const DRAIN_WAIT: Duration = Duration::from_secs(2);

/// The part of the API that needs the control plane.
pub struct ControlPlane {
    pub queue: Queue,
    database: Database,
    stopped: watch::Receiver<bool>,
    /// The latest drain of each host that this process has started.
    drains: Mutex<BTreeMap<String, Drain>>,
}

impl ControlPlane {
    pub fn new(database: Database, queue: Queue, stopped: watch::Receiver<bool>) -> Arc<ControlPlane> {
        Arc::new(ControlPlane { queue, database, stopped, drains: Mutex::default() })
    }

    fn update_drain(&self, host: &str, change: impl FnOnce(&mut Drain)) {
        change(self.drains.lock().entry(host.to_owned()).or_default());
    }

    async fn drain(self: Arc<Self>, host: String, options: DrainOptions) -> Result<()> {
        let mut stopped = self.stopped.clone();
        let mut progress =
            |event: DrainEvent| self.update_drain(&host, |drain| drain.last_event = Some(event.to_string()));
        let outcome: Result<DrainReport> = tokio::select! {
            outcome = drain_host(&self.database, &self.queue, &host, &options, &mut progress) => outcome,
            _ = stopped.wait_for(|stop| *stop) => Err(Error::Conflict("The node is stopping.".into())),
        };

        if let Err(Error::NotFound { .. }) = &outcome
            && self.drains.lock().get(&host).is_some_and(|drain| drain.last_event.is_none())
        {
            self.drains.lock().remove(&host);
            return outcome.map(drop);
        }
        self.update_drain(&host, |drain| {
            drain.is_running = false;
            match &outcome {
                Ok(report) => {
                    drain.moved = report.moved.len() as u64;
                    drain.remaining =
                        report.remaining.iter().map(|it| (it.name.clone(), it.reason.clone())).collect();
                }
                Err(error) => drain.error = Some(error.to_string()),
            }
        });
        outcome.map(drop)
    }
}

/// Path parameters are read by name, because the dashboard's route to this API adds one of its own.
#[derive(Deserialize)]
pub struct Job {
    id: String,
}

#[derive(Deserialize)]
pub struct Host {
    name: String,
}

impl Admin {
    fn control_plane(&self) -> Result<&Arc<ControlPlane>> {
        self.control_plane.as_ref().ok_or(Error::NoRoute)
    }
}

pub async fn retry_job(State(admin): State<Arc<Admin>>, Path(Job { id }): Path<Job>) -> Result<StatusCode> {
    let control_plane = admin.control_plane()?;
    let mut db = control_plane.database.write().await?;
    control_plane.queue.revive(&mut db, &id).await?;
    db.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn create_checkpoint(State(admin): State<Arc<Admin>>) -> Result<(StatusCode, Json<Checkpoint>)> {
    let Some(checkpoints) = admin.running.checkpoints.get().cloned() else {
        return Err(Error::Conflict(
            "This node writes no checkpoints. Add [checkpoint] to kodiak.toml.".into(),
        ));
    };
    if checkpoints.report().is_some_and(|state| state.running_seconds.is_some()) {
        return Err(Error::Conflict("A checkpoint is being written. Try again when it has ended.".into()));
    }

    let mut checkpoint = Checkpoint::default();
    let Ok(ended) = timeout(CHECKPOINT_WAIT, tokio::spawn(checkpoints.create())).await else {
        return Ok((StatusCode::ACCEPTED, Json(checkpoint)));
    };
    let head = ended
        .map_err(Error::internal)?
        .map_err(|error| Error::Conflict(format!("The checkpoint failed: {}", with_causes(&error))))?;

    checkpoint.contents = Some(head.contents);
    checkpoint.missing_chunks = head.missing_chunks;
    checkpoint.uncovered_count = head.uncovered.count as u64;
    checkpoint.uncovered = head.uncovered.named;
    Ok((StatusCode::CREATED, Json(checkpoint)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    #[serde(default)]
    cold: bool,
}

pub async fn start_drain(
    State(admin): State<Arc<Admin>>,
    Path(Host { name: host }): Path<Host>,
    Body(DrainRequest { cold }): Body<DrainRequest>,
) -> Result<StatusCode> {
    if admin.settings.compute.is_none() {
        return Err(Error::Conflict("This node has no compute service.".into()));
    }
    let control_plane = admin.control_plane()?.clone();
    {
        let mut drains = control_plane.drains.lock();
        let drain = drains.entry(host.clone()).or_default();
        if drain.is_running {
            return Err(Error::Conflict(format!("Host {host} is already being drained.")));
        }
        *drain = Drain::default();
        drain.is_running = true;
    }

    let draining = tokio::spawn(control_plane.drain(host, DrainOptions { cold, ..DrainOptions::default() }));
    if let Ok(ended) = timeout(DRAIN_WAIT, draining).await {
        ended.map_err(Error::internal)??;
    }
    Ok(StatusCode::ACCEPTED)
}

pub async fn show_drain(
    State(admin): State<Arc<Admin>>,
    Path(Host { name: host }): Path<Host>,
) -> Result<Json<Drain>> {
    let drain = admin.control_plane()?.drains.lock().get(&host).cloned();
    drain.map(Json).ok_or_else(|| Error::not_found("drain", &host))
}

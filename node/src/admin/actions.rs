//! What `kodiak queue retry`, `kodiak checkpoint create` and `kodiak host drain` do, as requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use hyper::StatusCode;
use kodiak_compute::{HostStatus, Hosts};
use kodiak_dashboard::status::{Checkpoint, Drain};
use kodiak_service::body::Body;
use kodiak_service::context::Context;
use kodiak_service::db::Database;
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use super::Admin;
use super::dashboard_commands::caller;
use crate::command::{self, Events, Prepared, Request};
use crate::output::redirect::Event;
use crate::output::with_causes;

/// A longer checkpoint continues after the response, and the health reports its result.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(20);
/// A drain that fails within this time fails its request.
const DRAIN_WAIT: Duration = Duration::from_secs(2);

/// The part of the API that needs the control plane.
pub struct ControlPlane {
    pub queue: Queue,
    database: Database,
    /// The latest drain of each host that this process has started.
    drains: Mutex<BTreeMap<String, Drain>>,
}

impl ControlPlane {
    pub fn new(database: Database, queue: Queue) -> Arc<ControlPlane> {
        Arc::new(ControlPlane { queue, database, drains: Mutex::default() })
    }

    fn update_drain(&self, host: &str, change: impl FnOnce(&mut Drain)) {
        change(self.drains.lock().entry(host.to_owned()).or_default());
    }

    /// Records the progress and the result of a host's `kodiak host drain`.
    async fn follow_drain(self: Arc<Self>, host: String, mut events: Events) -> Result<()> {
        let outcome = loop {
            match events.next().await {
                Some(Event::Note { text }) => self.update_drain(&host, |drain| drain.last_event = Some(text)),
                Some(Event::Result { value, .. }) => {
                    break serde_json::from_value::<DrainResult>(value).map_err(|error| error.to_string());
                }
                Some(Event::Error { message }) => break Err(message),
                Some(_) => {}
                None => break Err("The node is stopping.".to_owned()),
            }
        };

        self.update_drain(&host, |drain| {
            drain.is_running = false;
            match &outcome {
                Ok(result) => {
                    drain.moved = result.moved.len() as u64;
                    drain.remaining =
                        result.remaining.iter().map(|it| (it.name.clone(), it.reason.clone())).collect();
                }
                Err(message) => drain.error = Some(message.clone()),
            }
        });
        outcome.map(drop).map_err(Error::Conflict)
    }
}

/// The part of a [`kodiak_compute::DrainReport`] that the dashboard shows.
#[derive(Deserialize)]
struct DrainResult {
    moved: Vec<String>,
    remaining: Vec<RemainingServer>,
}

#[derive(Deserialize)]
struct RemainingServer {
    name: String,
    reason: String,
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
    cx: Context,
    Path(Host { name: host }): Path<Host>,
    Body(DrainRequest { cold }): Body<DrainRequest>,
) -> Result<StatusCode> {
    if admin.settings.compute.is_none() {
        return Err(Error::Conflict("This node has no compute service.".into()));
    }
    let control_plane = admin.control_plane()?.clone();
    let hosts = Hosts::new(control_plane.database.clone());
    let known = hosts.list_all().await?;
    if !known.iter().any(|it| it.name == host && it.state != HostStatus::Invited) {
        return Err(Error::not_found("host", &host));
    }

    // The command line omits a flag that is off. Only an equal request follows a running drain instead of starting another.
    let request = Request::new::<command::host::Drain>(json!({ "name": host, "cold": cold.then_some(true) }));
    let prepared = Prepared::new(request).map_err(|error| Error::Invalid(with_causes(&error)))?;
    {
        let mut drains = control_plane.drains.lock();
        let drain = drains.entry(host.clone()).or_default();
        if drain.is_running {
            return Err(Error::Conflict(format!("Host {host} is already being drained.")));
        }
        *drain = Drain::default();
        drain.is_running = true;
    }

    let events = admin.running.commands.start(prepared, caller(&cx));
    let draining = tokio::spawn(control_plane.follow_drain(host, events));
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

//! Starts checkpoints, and tracks how they fare. Every node with the api role runs this, and a lease admits one at a time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use kodiak_adapters::objects::Inside;
use kodiak_proxy::store::Store;
use kodiak_service::Error;
use kodiak_service::chunks::{Chunks, Pins};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use kodiak_service::objects::Objects;
use kodiak_service::queue::Queue;
use tokio::sync::watch;
use tokio::time::sleep;

use super::remote::{Head, Remote, Series, VERSIONED};
use crate::config::data::OPENRC;
use crate::config::layers::shared::file::SharedFile;
use crate::config::settings::{CheckpointSettings, Settings};
use crate::control_plane::control::Control;
use crate::output::with_causes;
use crate::report::CheckpointState;

const POLL: Duration = Duration::from_secs(5);

/// This node's part in writing checkpoints.
pub struct Checkpoints {
    pub(super) settings: CheckpointSettings,
    pub(super) series: Series,
    pub(super) node: String,
    pub(super) folder: PathBuf,
    pub(super) scratch: PathBuf,
    pub(super) shared_file: SharedFile,
    /// The folder of the volumes' write logs.
    pub(super) logs: Option<PathBuf>,
    pub(super) store: Arc<Store>,
    pub(super) database: Database,
    pub(super) queue: Queue,
    pub(super) chunks: Chunks,
    states: Inside,
    /// As it was last read or written.
    state: parking_lot::Mutex<Option<CheckpointState>>,
    running_since: parking_lot::Mutex<Option<Instant>>,
    /// The lease excludes only other nodes.
    turn: tokio::sync::Mutex<()>,
}

impl Checkpoints {
    /// `None` without a section `[checkpoint]`. `all` has the settings of the start, and `reloaded` the present remotes.
    pub fn new(
        all: &Settings,
        reloaded: &Settings,
        folder: Option<&Path>,
        control: &Control,
    ) -> Result<Option<Arc<Checkpoints>>> {
        let Some(settings) = all.checkpoint.clone() else { return Ok(None) };
        Ok(Some(Arc::new(Checkpoints {
            settings,
            series: Remote::open(reloaded)?.series(control.chunks.space()),
            node: all.cluster.node.clone(),
            folder: folder.map_or_else(|| all.cluster.placement_key.with_file_name("."), PathBuf::from),
            scratch: all.database.file.with_file_name("checkpoint.tmp"),
            shared_file: SharedFile::of(all),
            logs: all.volume.as_ref().map(|it| it.exports.clone()),
            store: control.store.clone(),
            database: control.database.clone(),
            queue: control.queue.clone(),
            chunks: control.chunks.clone(),
            states: Inside::new(control.store.clone(), "checkpoints"),
            state: Default::default(),
            running_since: Default::default(),
            turn: Default::default(),
        })))
    }

    /// For this node's report.
    pub fn report(&self) -> Option<CheckpointState> {
        let running_seconds = self.running_since.lock().map(|since| since.elapsed().as_secs());
        self.state.lock().clone().map(|state| CheckpointState { running_seconds, ..state })
    }

    /// Follows the schedule until `stop` is set.
    pub async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let work = async {
            let mut has_shared = false;
            loop {
                has_shared = has_shared || self.share_openrc().await.is_ok();
                let is_due = self.load().await.is_ok_and(|state| state.is_due());
                sleep(POLL.min(Duration::from_secs(self.settings.every))).await;
                if is_due && let Err(error) = self.attempt(false).await {
                    tracing::warn!(error = with_causes(&error), "failed to write a checkpoint; will retry");
                }
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = work => {}
        }
    }

    /// Writes a checkpoint now, after any that is in progress.
    pub async fn create(self: Arc<Self>) -> Result<Head> {
        loop {
            match self.attempt(true).await? {
                Some(head) => return Ok(Head { openrc: None, ..head }),
                None => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    /// `None` if another node is writing one, or has just done so.
    async fn attempt(&self, is_requested: bool) -> Result<Option<Head>> {
        let _turn = self.turn.lock().await;
        let Some(pins) = Pins::acquire(&self.chunks, &self.node).await? else { return Ok(None) };
        let outcome = tokio::select! {
            outcome = Box::pin(self.write_and_record(&pins, is_requested)) => outcome,
            lost = pins.keep_alive() => Err(lost.into()),
        };
        *self.running_since.lock() = None;
        // Otherwise it expires.
        let _ = pins.release().await;
        outcome
    }

    async fn write_and_record(&self, pins: &Pins, is_requested: bool) -> Result<Option<Head>> {
        let mut state = self.load().await?;
        if !is_requested && !state.is_due() {
            return Ok(None);
        }
        *self.running_since.lock() = Some(Instant::now());
        // Runs are in the order of their leases, whatever the nodes' clocks say.
        let now = Timestamp::now();
        state.started = now.max(state.started.max(state.ended).after(Duration::from_millis(1)));
        self.save(&state).await?;
        pins.renew().await?;
        let outcome = self.write(pins, state.started, now).await.and_then(|(head, expired)| {
            tracing::info!(checkpoint = %head.run, sent_chunks = head.sent_chunks, "wrote a checkpoint");
            if head.is_versioned {
                tracing::warn!("{VERSIONED}");
            }
            (state.newest, state.uncovered, state.missing_chunks) =
                (Some(now), head.uncovered.count, head.missing_chunks);
            expired.map(|()| Some(head))
        });
        (state.attempted, state.error) = (Timestamp::now(), outcome.as_ref().err().map(with_causes));
        state.ended = state.attempted.max(state.started);
        pins.renew().await?;
        self.save(&state).await?;
        outcome
    }

    /// Whether the remote still has the same endpoint. A running checkpoint must not be split between two stores.
    pub(crate) fn can_reconnect(&self, settings: &Settings) -> bool {
        let name = &self.settings.remote;
        let endpoint = settings.proxy.remotes.get(name).and_then(|remote| remote.url(name).ok());
        endpoint.as_ref() == Some(&self.series.remote.endpoint)
    }

    /// Uses the remote's new key and certificates from now on.
    pub(crate) fn reconnect(&self, settings: &Settings) -> Result<()> {
        self.series.remote.reconnect(settings)
    }

    /// Only the first node has the administrator's password, and any node may write the checkpoints.
    async fn share_openrc(&self) -> Result<()> {
        let text = tokio::fs::read(self.folder.join(OPENRC)).await?;
        Ok(self.states.put(OPENRC, self.series.remote.vault.seal_bytes(OPENRC, &text)?.into()).await?)
    }

    pub(super) async fn openrc(&self) -> Result<String> {
        if let Ok(own) = tokio::fs::read_to_string(self.folder.join(OPENRC)).await {
            return Ok(own);
        }
        let shared = self.states.get(OPENRC, 0..u64::MAX).await?;
        Ok(String::from_utf8(self.series.remote.vault.unseal_bytes(OPENRC, &shared)?.to_vec())?)
    }

    fn state_name(&self) -> String {
        format!("{}/{}state", self.series.remote.name, self.series.folder)
    }

    async fn load(&self) -> Result<CheckpointState> {
        let state = match self.states.get(&self.state_name(), 0..u64::MAX).await {
            Err(Error::NotFound { .. }) => CheckpointState::default(),
            json => serde_json::from_slice(&json?)?,
        };
        let state = CheckpointState { every_seconds: self.settings.every, ..state };
        self.publish(&state);
        Ok(state)
    }

    async fn save(&self, state: &CheckpointState) -> Result<()> {
        self.states.put(&self.state_name(), serde_json::to_vec(state)?.into()).await?;
        self.publish(state);
        Ok(())
    }

    fn publish(&self, state: &CheckpointState) {
        let mut known = self.state.lock();
        // A read can overlap with this node's own write.
        if known.as_ref().is_some_and(|known| (known.started, known.ended) > (state.started, state.ended)) {
            return;
        }
        metrics::gauge!("kodiak_checkpoint_time_seconds")
            .set(state.newest.unwrap_or_default().0 as f64 / 1e6);
        metrics::gauge!("kodiak_checkpoint_interval_seconds").set(state.every_seconds as f64);
        metrics::gauge!("kodiak_checkpoint_failing")
            .set(u8::from(state.error.is_some() || state.missing_chunks > 0));
        *known = Some(state.clone());
    }
}

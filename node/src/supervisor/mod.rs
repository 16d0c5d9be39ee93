//! Starts the control plane beside the object store, retries until it runs, and watches its database.
//!
//! The object store never waits for anything here after [`Supervisor::first_attempt`], and a shutdown does not wait for
//! a database that is down.

pub(crate) mod services;

use std::cell::{Cell, OnceCell, RefCell};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kodiak_adapters::verifier::LateVerifier;
use kodiak_service::context::Verifier;
use kodiak_service::db::{Database, DatabaseSettings, DbError, PAUSE, row};
use kodiak_service::values;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::services::{Backend, Environment, Services};
use crate::config::endpoints::Endpoints;
use crate::control_plane::binding::{OlderCopy, WrongKey};
use crate::control_plane::listeners::Listeners;
use crate::control_plane::state::State;
use crate::control_plane::{control, dashboard};
use crate::health::CloudSource;
use crate::proxy::Proxy;

/// PostgreSQL counts as unavailable when it has not responded for this long.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the object store's start waits for each later step, such as the migrations.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it waits for the NBD sockets of attached volumes, which may need a quorum.
const EXPORTS_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a permanent error. The operator may fix the cause in the database, without a restart.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// How long a shutdown waits for the services while the database is down. Jobs are safe to interrupt.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
const REPLACED: &str = "the database is not this cloud's: it was emptied, removed, replaced or set back to an \
                        older copy. Restore it, or see `kodiak database adopt --help`";

/// Owns the control plane of this process.
pub struct Supervisor<'a> {
    environment: Environment<'a>,
    state: watch::Sender<State>,
    verifier: Arc<LateVerifier>,
    endpoints: RefCell<Endpoints>,
    compute: OnceCell<kodiak_compute::Compute>,
    volumes: RefCell<Option<kodiak_volume::Volumes>>,
    /// Whether the last attempt has failed on the master key, an older database or a full disk. The object store
    /// still starts.
    is_failure_contained: Cell<bool>,
}

/// An attempt that has opened the database. Dropping it stops its tasks.
struct Attempt {
    backend: Backend,
    /// A connection of its own for health checks, so that a busy pool is not taken for an outage. SQLite has none.
    probe: Option<Database>,
    stop: watch::Sender<bool>,
}

impl<'a> Supervisor<'a> {
    /// Starts nothing yet. `state` must hold [`State::Off`] if no role uses the database, else [`State::Starting`].
    pub fn new(environment: Environment<'a>, state: watch::Sender<State>, endpoints: Endpoints) -> Self {
        let watched = state.subscribe();
        let verifier =
            Arc::new(LateVerifier::new(move || Box::pin(State::until_unavailable(watched.clone()))));
        Supervisor {
            environment,
            state,
            verifier,
            endpoints: endpoints.into(),
            compute: OnceCell::new(),
            volumes: RefCell::default(),
            is_failure_contained: Cell::default(),
        }
    }

    /// What validates Keystone's tokens and keys for the proxy, if the cloud has a Keystone.
    pub fn verifier(&self) -> Option<Arc<dyn Verifier>> {
        match &self.environment.keystone {
            Some(external) => Some(external.clone()),
            None if self.environment.settings.identity.is_some() => Some(self.verifier.clone()),
            None => None,
        }
    }

    /// Without a Keystone the control plane is off, and the dashboard runs with the proxy instead.
    pub fn add_dashboard(&self, mut proxy: Option<Proxy>, listeners: &Listeners) -> Result<Option<Proxy>> {
        if self.environment.settings.has_key_dashboard()
            && let Some(proxy) = &mut proxy
            && let Some(bound) = listeners.open(dashboard::SERVICE.name)?
        {
            let Environment { settings, running, https_client, .. } = &self.environment;
            let added = proxy.add_dashboard(settings, bound.listener, running, https_client.clone());
            added.context("cannot start the dashboard")?;
        }
        Ok(proxy)
    }

    /// Changes whenever [`Supervisor::endpoints`] does.
    pub fn changes(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// The current content of `endpoints.json`.
    pub fn endpoints(&self) -> Endpoints {
        Endpoints { control_plane: self.state.borrow().problem(), ..self.endpoints.borrow().clone() }
    }

    /// Waits until the control plane runs and has exported the attached volumes, or is known to be unavailable.
    ///
    /// # Errors
    /// When it has failed with a permanent error, other than a wrong master key, an older database or a full disk.
    pub async fn first_attempt(&self) -> Result<()> {
        if let State::Failed(reason) = self.state_where(|state| *state != State::Starting).await
            && !self.is_failure_contained.get()
        {
            bail!(reason);
        }
        if let Some(volumes) = self.volumes.take()
            && !matches!(timeout(EXPORTS_TIMEOUT, volumes.wait_for_exports()).await, Ok(Ok(())))
        {
            tracing::warn!("some attached volumes may not be exported yet; continuing in the background");
        }
        Ok(())
    }

    /// Shuts the guests down. Their images and volumes must still be served.
    pub async fn shut_down_guests(&self) {
        let Some(compute) = self.compute.get() else { return };
        tracing::info!("shutting down guests");
        if let Err(error) = compute.shut_down_guests().await {
            tracing::warn!(?error, "failed to shut down all guests; the rest are powered off");
        }
    }

    /// Runs the control plane until `stopped` becomes true.
    pub async fn run(&self, listeners: Listeners, mut stopped: watch::Receiver<bool>) {
        if *self.state.borrow() == State::Off {
            return;
        }
        metrics::gauge!("kodiak_control_plane_up").set(0.0);
        let (attempt, services) = tokio::select! {
            started = self.start(&listeners) => started,
            _ = stopped.wait_for(|stop| *stop) => return,
        };
        // The ports must close when the services stop accepting.
        drop(listeners);
        let Attempt { backend, probe, stop } = attempt;
        let database = backend.database().clone();
        let serve = async {
            // An error means that the sender is gone, which is a stop too.
            let _ = stopped.wait_for(|stop| *stop).await;
            stop.send_replace(true);
            let give_up = async {
                self.state_where(|state| *state != State::Running).await;
                sleep(SHUTDOWN_GRACE).await;
            };
            tokio::select! {
                () = async { services.end().await; backend.end().await } => {}
                () = give_up => tracing::warn!("interrupting the control plane: its database is unavailable"),
            }
        };
        tokio::select! {
            () = serve => {}
            never = self.monitor(database.clone(), probe) => match never {},
        }
        self.environment.running.health.set_cloud(None);
        self.environment.running.commands.stop_control_plane();
        if self.environment.settings.database.url.is_none()
            && let Err(error) = control::truncate_wal(&database).await
        {
            tracing::warn!("the database file still needs its -wal file: {error:#}");
        }
    }

    /// Retries until the services run. Between attempts their listeners respond with 503.
    async fn start(&self, listeners: &Listeners) -> (Attempt, Services) {
        if let Some(database) = &self.environment.running.database {
            database.wait_if_new().await;
        }
        let mut pause = Duration::ZERO;
        loop {
            let mut attempt = tokio::select! {
                attempt = self.connect(pause) => attempt,
                never = self.refuse_requests(listeners) => match never {},
            };
            let (mut endpoints, stopped) = (self.endpoints.borrow().clone(), attempt.stop.subscribe());
            let starting = self.environment.start(&mut attempt.backend, listeners, &mut endpoints, &stopped);
            match self.watched(STEP_TIMEOUT, starting).await {
                Ok(mut services) => {
                    let maintained = std::mem::take(&mut services.maintained);
                    self.environment.running.health.set_cloud(Some(CloudSource {
                        database: attempt.backend.database().clone(),
                        volumes: maintained.volumes.clone(),
                    }));
                    let database = attempt.backend.database().clone();
                    self.environment.running.commands.start_control_plane(database, services.identity());
                    self.volumes.replace(maintained.volumes.clone());
                    self.verifier.set(services.verifier.clone());
                    if let Some(compute) = &maintained.compute {
                        self.compute.get_or_init(|| compute.clone());
                    }
                    self.environment.running.maintenance.set_services(Some(maintained));
                    self.endpoints.replace(endpoints);
                    self.set(State::Running);
                    return (attempt, services);
                }
                Err(error) => {
                    attempt.stop.send_replace(true);
                    pause = self.report(&error);
                }
            }
        }
    }

    /// Retries until the database is open.
    async fn connect(&self, mut pause: Duration) -> Attempt {
        let connect = async || {
            let probe = self.watched(DATABASE_TIMEOUT, self.open_probe()).await?;
            let (stop, stopped) = watch::channel(false);
            let backend = self.watched(STEP_TIMEOUT, self.environment.open(&stopped)).await?;
            anyhow::Ok(Attempt { backend, probe, stop })
        };
        loop {
            sleep(pause).await;
            match connect().await {
                Ok(attempt) => return attempt,
                Err(error) => pause = self.report(&error),
            }
        }
    }

    async fn refuse_requests(&self, listeners: &Listeners) -> Infallible {
        // During a normal start, clients wait in the sockets' backlogs.
        self.state_where(|state| *state != State::Starting).await;
        let Err(error) = listeners.refuse_requests().await;
        tracing::warn!("{error:#}");
        std::future::pending().await
    }

    /// Runs a step to its end, but ends the first attempt's hold on the object store after `limit`. A long migration
    /// would never finish if the step were cancelled. SQLite has no outages, so there the store waits.
    async fn watched<T>(&self, limit: Duration, step: impl Future<Output = T>) -> T {
        let mut step = Box::pin(step);
        if let Ok(done) = timeout(limit, &mut step).await {
            return done;
        }
        if self.environment.settings.database.url.is_some() && *self.state.borrow() == State::Starting {
            self.set(no_response(limit));
        }
        step.await
    }

    async fn open_probe(&self) -> Result<Option<Database>> {
        let settings = DatabaseSettings { connections: 1, ..self.environment.settings.database.clone() };
        if settings.url.is_none() {
            return Ok(None);
        }
        Database::open_unmigrated(&settings).await.map(Some).context("cannot open the database")
    }

    /// Keeps the state true while the services run. They reconnect by themselves.
    async fn monitor(&self, database: Database, probe: Option<Database>) -> Infallible {
        loop {
            sleep(PROBE_INTERVAL).await;
            let begun = tokio::time::Instant::now();
            let state = match &probe {
                _ if database.is_suspended() => State::Failed(REPLACED.into()),
                Some(probe) => check(probe).await,
                None => State::Running,
            };
            // Requests wait for a planned switchover, and would fail at once if it counted as an outage.
            if !PAUSE.has_overlapped(begun) {
                self.set(state);
            }
        }
    }

    /// Records a failed attempt, and returns the pause before the next one.
    fn report(&self, error: &anyhow::Error) -> Duration {
        self.is_failure_contained.set(error.is::<WrongKey>() || error.is::<OlderCopy>() || is_full(error));
        let state = State::after(error);
        let pause = if matches!(state, State::Failed(_)) { FAILURE_PAUSE } else { RETRY_PAUSE };
        self.set(state);
        pause
    }

    fn set(&self, state: State) {
        if *self.state.borrow() == state {
            return;
        }
        metrics::gauge!("kodiak_control_plane_up").set(f64::from(u8::from(state == State::Running)));
        match &state {
            State::Unavailable(reason) => tracing::warn!(reason, "control plane unavailable; will retry"),
            State::Failed(reason) => tracing::error!(reason, "control plane failed"),
            State::Running => tracing::info!("control plane running"),
            State::Off | State::Starting => {}
        }
        self.state.send_replace(state);
    }

    async fn state_where(&self, wanted: impl FnMut(&State) -> bool) -> State {
        // The sender is in `self`, so the channel cannot close.
        self.state.subscribe().wait_for(wanted).await.map_or(State::Off, |state| state.clone())
    }
}

fn is_full(error: &anyhow::Error) -> bool {
    const SQLITE_FULL: &str = "13";
    error.chain().any(|cause| match cause.downcast_ref() {
        Some(DbError::Database(error)) => error.code().is_some_and(|code| code == SQLITE_FULL),
        _ => matches!(cause.downcast_ref(), Some(kodiak_service::Error::Full(_))),
    })
}

async fn check(probe: &Database) -> State {
    let query = async { row(&mut *probe.read().await?, "SELECT 1 AS one", values![]).await };
    match timeout(DATABASE_TIMEOUT, query).await {
        Ok(Ok(_)) => State::Running,
        Ok(Err(error)) => State::after(&anyhow::Error::new(error).context("cannot query the database")),
        Err(_) => no_response(DATABASE_TIMEOUT),
    }
}

fn no_response(limit: Duration) -> State {
    State::Unavailable(format!("the database has not responded for {} s", limit.as_secs()))
}

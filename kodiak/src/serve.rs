//! Wires a configuration together and serves it.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use kodiak_auth::{ClusterSecret, FixedUsers, TokenLife};
use kodiak_proxy::s3::S3Front;
use kodiak_proxy::server::{self, Fronts};
use kodiak_proxy::store::{Nodes, Placement, Store, Waits};
use kodiak_proxy::swift::SwiftFront;
use kodiak_ring::{PlacementKey, PolicyIndex, Ring};
use kodiak_service::context::Verifier;
use kodiak_service::log::Log;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{Clock, Policy, StorageNode};
use kodiak_storage_node::Node;
use kodiak_storage_node::repair::{CurrentMap, Repairer, audit, forget_last_pass};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::control_plane::control::Control;
use crate::control_plane::services;
use crate::endpoints::{Endpoints, S3, Swift};
use crate::object_plane::member::{self, Enlisted, Machine, Serving};
use crate::object_plane::readiness::Probe;
use crate::object_plane::users::{Users, admin_account};
use crate::object_plane::{bucket_names, standalone, standalone_rings, webhooks};
use crate::settings::Settings;
use crate::{https, metrics};

/// Number of the clock of a store that is no member of a cluster.
pub const CLOCK: u32 = 1;
/// Threads that wait for disks and hash at once. More would only queue elsewhere.
const BLOCKING_THREADS: usize = 64;

/// Serves until SIGTERM or SIGINT. `healthy` is called once everything answers. In a `folder` of `kodiak up` identity gets
/// its administrator.
pub fn serve(
    settings: Settings,
    folder: Option<&Path>,
    healthy: impl FnOnce(&Endpoints) -> Result<()>,
) -> Result<()> {
    let log = log();
    raise_file_limit();
    let recorder = metrics::install()?;
    let transport = https::start(&settings)?;
    let Local { machine, clock, node, runtime } = Local::open(&settings)?;
    let opened = node.clone();
    let served = runtime.block_on(async move {
        let (stop, stopped) = watch::channel(false);
        let jobs = Jobs::new(clock.clone());
        let (store, member) = open(&settings, machine, opened.clone(), (clock, &jobs)).await?;
        let address = member.as_ref().map(|member| member.address);
        let member = match member {
            Some(member) => Some(member.serve(store.clone(), stopped.clone()).await?),
            None => None,
        };
        bucket_names::start(&store, settings.proxy.s3.bucket_names, member.is_some()).await?;
        let hooks = webhooks::build(&settings.proxy.webhooks)?;
        store.run_notifications(hooks, &settings.proxy.s3.region, &stopped);
        let listener = https::bind("proxy", settings.proxy.listen, &transport).await?;
        let mut endpoints = endpoints(&settings, listener.local_addr()?)?;
        (endpoints.cluster, endpoints.data) = (address, folder.map(Path::to_owned));
        let probe = Probe::new(store.clone(), opened.clone());
        let sources =
            Arc::new(metrics::Sources { recorder, node: opened.clone(), jobs: jobs.clone(), probe });
        endpoints.metrics = metrics::start(settings.metrics.listen, &transport, &sources).await?;
        let mut control = Control::start(&settings, (&store, log), &stopped).await?;
        let shared = (folder, control.as_ref());
        let services =
            services::start(&settings, shared, sources, transport, &mut endpoints, &stopped).await?;
        if let Some(control) = &mut control {
            control.keep_copies((&settings, folder), &store, &stopped);
        }
        let users = users(&settings, services.verifier.clone())?;
        let fronts = Fronts {
            swift: SwiftFront::new(store.clone(), users.clone(), settings.proxy.swift.clone()),
            s3: s3_front(&settings, &store, users)?,
        };
        work(&settings, &opened, (&store, &jobs), member.is_some(), &stopped).await;
        let serving =
            tokio::spawn(server::serve_on(listener, fronts, settings.proxy.server.clone(), stopped));
        // Whoever knows that it is healthy may stop it.
        let signals = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        healthy(&endpoints)?;
        tracing::info!(s3 = endpoints.s3.url, swift = endpoints.swift.auth_url, "serving");
        let ended = until_told(signals, member.as_ref()).await;
        if folder.is_some_and(crate::data::take_guest_shutdown_request) {
            services.shut_down_guests().await;
        }
        tracing::info!("stopping");
        stop.send_replace(true);
        serving.await.context("the proxy server task failed")?;
        services.end().await;
        if let Some(control) = control {
            control.end().await;
        }
        if let Some(member) = member {
            member.end().await;
        }
        ended
    });
    // What was acknowledged is durable already; this makes the next start quick.
    runtime.shutdown_timeout(Duration::from_secs(1));
    node.shutdown();
    served
}

/// What this machine has of the store.
struct Local {
    machine: Option<Machine>,
    clock: Arc<Clock>,
    node: Arc<Node>,
    runtime: Runtime,
}

impl Local {
    fn open(settings: &Settings) -> Result<Local> {
        let machine = Machine::open(settings)?;
        let clock = Arc::new(Clock::system(machine.as_ref().map_or(Ok(CLOCK), Machine::clock)?));
        let excluded = match &machine {
            Some(machine) => machine.excluded.clone(),
            None => standalone::check_devices(settings)?,
        };
        let node = Node::open_degraded(settings.storage.clone(), clock.clone(), &excluded)
            .context("cannot open the storage node")?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS)
            .build()
            .context("cannot start threads")?;
        Ok(Local { machine, clock, node, runtime })
    }
}

/// Does something with the store of one machine while it is down.
pub fn offline<T>(settings: &Settings, work: impl AsyncFnOnce(Arc<Store>) -> Result<T>) -> Result<T> {
    let Local { machine, clock, node, runtime } = Local::open(settings)?;
    let jobs = Jobs::new(clock.clone());
    let done = runtime.block_on(async {
        let (store, _) = open(settings, machine, node.clone(), (clock, &jobs)).await?;
        work(store).await
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    node.shutdown();
    done
}

fn s3_front(settings: &Settings, store: &Arc<Store>, users: Arc<Users>) -> Result<Arc<S3Front>> {
    let front = S3Front::new(store.clone(), users, settings.proxy.s3.front());
    front.enable_limited_keys(&key_bytes(settings)?);
    front.serve_websites(settings.proxy.website.clone());
    Ok(front)
}

/// Whom the store serves: those of the configuration, and those of a Keystone elsewhere or of this process.
fn users(settings: &Settings, keystone: Option<Arc<dyn Verifier>>) -> Result<Arc<Users>> {
    let life = TokenLife(Duration::from_secs(settings.proxy.token_life));
    let fixed = FixedUsers::new(&settings.users, life, &ClusterSecret::new(key_bytes(settings)?));
    Ok(Arc::new(Users {
        fixed,
        keystone,
        roles: settings.proxy.roles.clone(),
        admin_account: admin_account(settings),
    }))
}

/// Starts what the store does by itself.
async fn work(
    settings: &Settings,
    node: &Arc<Node>,
    (store, jobs): (&Arc<Store>, &Arc<Jobs>),
    is_member: bool,
    stopped: &watch::Receiver<bool>,
) {
    let own: Arc<dyn StorageNode> = node.clone();
    store.set_write_affinity(settings.proxy.write_affinity.clone());
    store.set_reaper(settings.proxy.reaper.clone());
    if settings.proxy.listing_rows > 0 {
        store.set_split_rows(settings.proxy.listing_rows);
    }
    let repair_settings = &settings.storage.repair;
    // Of readers in this process the store knows.
    let free = if is_member { repair_settings.free_after } else { 0 };
    let waits = Waits { free, ..Waits::default() };
    let work = (&**jobs, repair_settings.queue_rate);
    store.run_workers(&own, &node.local_devices(), work, waits, stopped);
    store.set_lifecycle(settings.proxy.lifecycle);
    kodiak_proxy::s3::run_lifecycle(store, jobs, stopped);
    if is_member || standalone_rings::needs_repair(node, &store.current_map()).await {
        repair(settings, node, (store, jobs), stopped);
    }
}

/// Brings the replicas on this machine's devices together with the others, and looks for damage.
fn repair(
    settings: &Settings,
    node: &Arc<Node>,
    (store, jobs): (&Arc<Store>, &Arc<Jobs>),
    stopped: &watch::Receiver<bool>,
) {
    let repair = settings.storage.repair.clone();
    let (own, devices): (Arc<dyn StorageNode>, _) = (node.clone(), node.local_devices());
    store.run_garbage_collection(&own, &devices, (jobs, repair.garbage_rate), stopped);
    audit::run(node, devices.clone(), repair.audit_rate, jobs, stopped);
    let (of, clock) = (store.clone(), store.shared_clock());
    let map: CurrentMap = Arc::new(move || of.current_map());
    let repairer = Repairer::new(repair, &settings.cluster.node, map, clock, jobs.clone());
    repairer.run(devices, stopped);
}

/// Opens the store: over this machine's node alone, or over those of a cluster.
async fn open(
    settings: &Settings,
    machine: Option<Machine>,
    node: Arc<Node>,
    (clock, jobs): (Arc<Clock>, &Arc<Jobs>),
) -> Result<(Arc<Store>, Option<Enlisted>)> {
    if let Some(machine) = machine {
        let member = machine.enlist((node, jobs.clone()), clock.clone(), key(settings)?).await?;
        let (placement, nodes) = member.placement().await?;
        let store = Store::new(placement, &nodes, clock)?;
        store.set_encryption(settings.proxy.encryption.clone(), &key_bytes(settings)?)?;
        return Ok((store, Some(member)));
    }
    let name = settings.cluster.node.clone();
    let placement = placement(settings)?;
    let nodes: Nodes = [(name.clone(), node.clone() as Arc<dyn StorageNode>)].into_iter().collect();
    let store = Store::new(placement.clone(), &nodes, clock)?;
    store.set_encryption(settings.proxy.encryption.clone(), &key_bytes(settings)?)?;
    let map = store.current_map();
    standalone_rings::adopt(&node, &name, &placement, &map).await?;
    if !standalone_rings::needs_repair(&node, &map).await {
        forget_last_pass(&node.local_devices()).context("cannot reset the repair state")?;
        // Every record is on this node, and no block is anywhere else.
        node.sweep_orphans().context("cannot start the orphan block sweeper")?;
    }
    Ok((store, None))
}

/// Until a signal comes, or the cluster refuses this process.
async fn until_told(
    (mut terminate, mut interrupt): (Signal, Signal),
    member: Option<&Serving>,
) -> Result<()> {
    let refused = async {
        match member {
            Some(member) => member.keep_up().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        refusal = refused => Err(refusal.into()),
    }
}

fn endpoints(settings: &Settings, address: std::net::SocketAddr) -> Result<Endpoints> {
    let Some(user) = settings.users.first() else { bail!("the configuration has no [[user]] entry") };
    let url = format!("{}://{address}", settings.proxy_scheme());
    let name = format!("{}:{}", user.account, user.name);
    let key = user.key.expose().to_owned();
    Ok(Endpoints {
        swift: Swift { auth_url: format!("{url}/auth/v1.0"), user: name.clone(), key: key.clone() },
        s3: S3 {
            url,
            access_key: user.access_key.clone().unwrap_or(name),
            secret_key: key,
            region: settings.proxy.s3.region.clone(),
        },
        identity: None,
        services: Default::default(),
        metrics: None,
        ca_file: settings.ca_file().map(Path::to_owned),
        cluster: None,
        pid: std::process::id(),
        data: None,
    })
}

/// Reads the rings and the placement key.
pub fn placement(settings: &Settings) -> Result<Placement> {
    let cluster = &settings.cluster;
    if let Some(folder) = &cluster.folder {
        let map = member::stored_map(folder, &cluster.node)?;
        return Ok(map.placement(key(settings)?)?);
    }
    let ring =
        |path: &Path| Ring::load(path).with_context(|| format!("cannot use the ring {}", path.display()));
    let named = |path: &Option<PathBuf>, name: &str| {
        ring(path.as_ref().with_context(|| format!("cluster.{name} is missing in the configuration"))?)
    };
    Ok(Placement {
        key: key(settings)?,
        accounts: named(&cluster.account_ring, "account_ring")?,
        containers: named(&cluster.container_ring, "container_ring")?,
        objects: (cluster.object_rings.iter().zip(&settings.proxy.swift.policies).enumerate())
            .map(|(index, (path, name))| {
                let protection = cluster.protection.get(index).copied().unwrap_or_default();
                let mode = cluster.mode.get(index).copied().unwrap_or_default();
                let policy = Policy { name: name.clone(), mode, ..Policy::new(ring(path)?, protection) };
                policy.check().with_context(|| format!("invalid policy for ring {}", path.display()))?;
                Ok(policy)
            })
            .collect::<Result<_>>()?,
        default_policy: PolicyIndex(0),
    })
}

/// Reads the placement key.
pub fn key(settings: &Settings) -> Result<PlacementKey> {
    key_bytes(settings).map(PlacementKey::new)
}

/// All members have the same, and nobody else knows it.
pub fn key_bytes(settings: &Settings) -> Result<[u8; 32]> {
    let path = &settings.cluster.placement_key;
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut key = [0; 32];
    hex::decode_to_slice(text.trim(), &mut key)
        .with_context(|| format!("{} must contain exactly 64 hex digits", path.display()))?;
    Ok(key)
}

/// What is logged if nobody says otherwise.
const LOGGED: &str = "info,kodiak::access=off";

/// Logs to standard error what `KODIAK_LOG` says, as `info,kodiak_volume=debug`. Each request is a line of `kodiak::access`.
fn log() -> Log {
    let wanted = std::env::var("KODIAK_LOG").ok().and_then(|text| Log::new(&text).ok());
    let log = wanted.or_else(|| Log::new(LOGGED).ok()).unwrap_or_default();
    // Where standard error is closed, the complaint about that would go there too, and panic.
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).log_internal_errors(false);
    let lines = if std::io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    // Somebody who embeds this has set up their own.
    let _ = tracing_subscriber::registry().with(lines).with(log.clone()).try_init();
    log
}

/// Ten thousand connections need as many file descriptors.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

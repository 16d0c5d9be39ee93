//! Three hypervisors in one process, whose jobs a test can hold, repeat and fail.
//!
//! They dial each other directly and have no reconciler of their own, so a test decides when each repair runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Write;
use kodiak_service::heartbeat::{INTERVAL, every};
use kodiak_service::queue::{Event, Queue, Task, Worker};
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Notify, watch};

use crate::agent::order::Machine;
use crate::agent::{self, Agent, Guests, Link, RunCommand};
use crate::conductor::{self, Conduct};
use crate::hypervisor::{Hypervisor, HypervisorDependencies};
use crate::model::guest::{Capability, PowerState};
use crate::model::host::Report;
use crate::scheduler::{self, Schedule};
use crate::tests::cloud::{Cloud, sqlite};
use crate::tunnel::{self, ByteStream, Dial, RemoteImages, RemoteSnapshots, Tunnel, VolumeSockets};
use crate::{Compute, Driver, HypervisorSettings, Settings, store};

pub const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

/// What happens to the jobs that run next. They are numbered from 0.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub enum Fault {
    #[default]
    None,
    /// Each job's worker dies twice: partway through the step, and after it but before recording it.
    Killed,
    /// This job has its effects and then fails for good.
    Fails(usize),
    /// This job waits until the test lets it go.
    Held(usize),
    /// These hosts are cut off once this job has had its effects. If it is their job, its result is lost.
    CutOff(usize, &'static [&'static str]),
}

#[derive(Default)]
pub struct Script {
    pub fault: Fault,
    /// The hosts whose jobs fail without effect.
    pub down: BTreeSet<&'static str>,
    /// The name of each job's command or work, since the fault was set.
    pub jobs: Vec<String>,
}

#[derive(Default)]
pub struct Injector {
    pub script: Mutex<Script>,
    pub job_waits: Notify,
    pub job_may_go: Notify,
}

struct Faulty<S> {
    service: S,
    /// The host's name, or `control`.
    place: &'static str,
    injector: Arc<Injector>,
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Injected<T>(T);

impl<T: Task> Injected<T> {
    fn as_stored(&self) -> T {
        serde_json::from_value(json!(self.0)).unwrap()
    }

    fn name(&self) -> String {
        let stored = json!(self.0);
        let what = stored.get("command").or(stored.get("work")).cloned().unwrap_or_default();
        what.as_str()
            .map(String::from)
            .or_else(|| what.as_object()?.keys().next().cloned())
            .unwrap_or_default()
    }
}

impl<T: Task> Task for Injected<T> {
    const NAME: &'static str = T::NAME;
    const STEPS: &'static [T::Step] = T::STEPS;
    const DEADLINE: Duration = T::DEADLINE;
    const ATTEMPTS: u32 = T::ATTEMPTS;

    type Step = T::Step;
    type Service = Faulty<T::Service>;

    async fn act(
        &mut self,
        step: T::Step,
        Faulty { service, place, injector }: &Self::Service,
    ) -> Result<()> {
        let (fault, job, is_down) = {
            let mut script = injector.script.lock();
            script.jobs.push(self.name());
            (script.fault, script.jobs.len() - 1, script.down.contains(place))
        };
        let unreachable = || Err(Error::Refused(format!("{place} is cut off")));
        if is_down {
            return unreachable();
        }
        if fault == Fault::Killed {
            let mut interrupted = self.as_stored();
            tokio::time::timeout(Duration::from_millis(job as u64 % 3), interrupted.act(step, service))
                .await
                .ok();
            self.as_stored().act(step, service).await.ok();
        }
        if fault == Fault::Held(job) {
            injector.job_waits.notify_one();
            injector.job_may_go.notified().await;
        }
        self.0.act(step, service).await?;
        match fault {
            Fault::Fails(at) if at == job => Err(Error::Refused("injected failure".into())),
            Fault::CutOff(at, hosts) if at == job => {
                injector.script.lock().down.extend(hosts);
                if hosts.contains(place) { unreachable() } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }

    async fn undo(&mut self, step: T::Step, faulty: &Self::Service) -> Result<()> {
        self.0.undo(step, &faulty.service).await
    }

    async fn record(&self, event: Event<'_, T::Step>, db: &mut Write) -> Result<()> {
        self.0.record(event, db).await
    }

    async fn follow_up(&self, event: Event<'_, T::Step>, db: &mut Write, queue: &Queue) -> Result<()> {
        self.0.follow_up(event, db, queue).await
    }
}

struct Wires {
    machines: Mutex<BTreeMap<String, Arc<Machine>>>,
    injector: Arc<Injector>,
}

#[async_trait]
impl Dial for Wires {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        let Tunnel::Host { host, endpoint } = tunnel else { panic!("the test driver dialled {tunnel:?}") };
        if self.injector.script.lock().down.contains(host.as_str()) {
            return Err(Error::Refused(format!("{host} is cut off")));
        }
        let machine = self.machines.lock()[&host].clone();
        machine.hypervisor.accept(&endpoint).await
    }
}

pub struct Lab {
    pub cloud: Cloud,
    pub injector: Arc<Injector>,
    wires: Arc<Wires>,
    folder: tempfile::TempDir,
}

async fn report(compute: &Compute, name: &str, machine: &Machine, unsupported: &[Capability]) -> Result<()> {
    let mut inventory = machine.hypervisor.inventory().await?;
    inventory.unsupported = unsupported.into();
    let (allocation, started_at) = (compute.settings.allocation(), Timestamp::now());
    let report = Report {
        zone: "nova".into(),
        inventory,
        allocation,
        address: None,
        network: "ovn".into(),
        started_at,
    };
    let mut db = compute.db.write().await?;
    store::hosts::record_report(&mut db, name, None, &report).await?;
    Ok(db.commit().await?)
}

impl Lab {
    fn spawn_worker<T: Task>(&mut self, topic: &str, place: &'static str, service: T::Service) {
        let service = Arc::new(Faulty { service, place, injector: self.injector.clone() });
        let worker = Worker::new(&self.cloud.compute.queue, topic, service, self.cloud.stopped.clone());
        self.cloud.spawn(worker.does::<Injected<T>>().at_once(8).run());
    }

    /// Adds a host whose driver lacks these capabilities.
    pub async fn add_host(&mut self, name: &'static str, unsupported: &'static [Capability]) {
        let (folder, dial) = (self.folder.path().join(name), self.wires.clone() as Arc<dyn Dial>);
        let dependencies = HypervisorDependencies {
            host: kodiak_host::Host::new(kodiak_host::Settings {
                folder: folder.join("host"),
                ..Default::default()
            }),
            images: Arc::new(RemoteImages::new(dial.clone())),
            snapshots: Arc::new(RemoteSnapshots::new(dial.clone())),
            metadata: tunnel::metadata_router(dial.clone()),
            volumes: VolumeSockets::direct(),
            dial: dial.clone(),
        };
        let settings =
            HypervisorSettings { driver: Driver::Test, folder: folder.join("servers"), ..Default::default() };
        let machine = Arc::new(Machine::new(Hypervisor::open(settings, dependencies).unwrap(), dial));
        self.wires.machines.lock().insert(name.into(), machine.clone());
        let (compute, stop): (Compute, watch::Receiver<bool>) =
            (self.cloud.compute.clone(), self.cloud.stopped.clone());
        report(&compute, name, &machine, unsupported).await.unwrap();
        self.cloud.spawn(async move {
            every("test heartbeat", INTERVAL, stop, || report(&compute, name, &machine, unsupported)).await;
        });
        self.spawn_worker::<RunCommand>(&agent::topic(name), name, self.agent(name));
    }

    pub fn servers_folder(&self, host: &str) -> PathBuf {
        self.folder.path().join(host).join("servers")
    }

    pub fn agent(&self, host: &str) -> Agent {
        self.cloud.compute.agent_for(host, Link::Local(self.wires.machines.lock()[host].clone()))
    }

    /// Sets the fault, and returns the jobs that ran under the previous one.
    pub fn inject(&self, fault: Fault) -> Vec<String> {
        let mut script = self.injector.script.lock();
        script.fault = fault;
        std::mem::take(&mut script.jobs)
    }

    /// What each host has of the server.
    pub async fn copies(&self, id: &str) -> BTreeMap<&'static str, PowerState> {
        let mut copies = BTreeMap::new();
        for host in HOSTS {
            let machine = self.wires.machines.lock()[host].clone();
            let mut guests = machine.hypervisor.power_states().await.unwrap();
            copies.extend(guests.remove(&crate::model::guest::ServerId::from(id)).map(|power| (host, power)));
        }
        copies
    }

    /// Reconnects every host, and runs the periodic repairs once.
    pub async fn heal(&self, id: &str) {
        self.injector.script.lock().down.clear();
        self.cloud.compute.finish_moves().await.unwrap();
        self.cloud.settled(id).await;
        for host in HOSTS {
            let (agent, mut guests) = (self.agent(host), Guests::default());
            self.cloud.compute.compare_guests(&agent, &mut guests, Duration::ZERO).await.unwrap();
            self.cloud.settled(id).await;
        }
    }
}

pub async fn in_lab(test: impl AsyncFn(&mut Lab)) {
    let ((_folder, db), injector) = (sqlite().await, Arc::<Injector>::default());
    let cloud = Cloud::without_workers(db, Settings::default()).await;
    let wires = Arc::new(Wires { machines: Mutex::default(), injector: injector.clone() });
    let conductor = cloud.compute.conductor();
    let mut lab = Lab { cloud, injector, wires, folder: tempfile::tempdir().unwrap() };
    lab.spawn_worker::<Schedule>(scheduler::TOPIC, "control", ());
    lab.spawn_worker::<Conduct>(conductor::TOPIC, "control", conductor);
    lab.cloud.set_service("local", json!({ "status": "disabled" })).await;
    for host in HOSTS {
        lab.add_host(host, &[]).await;
    }
    test(&mut lab).await;
    lab.wires.machines.lock().clear();
    lab.cloud.end().await;
}

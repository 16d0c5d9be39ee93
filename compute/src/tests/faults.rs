//! The kill tests: every job of every action is interrupted and repeated, fails, or is overtaken by a delete.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use kodiak_service::db::Write;
use kodiak_service::queue::{Event, Queue, Task, Worker};
use kodiak_service::testing::{torment, until};
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::cloud::{ALICE, Cloud, Reply, sqlite};
use crate::agent::{self, RunCommand};
use crate::conductor::{self, Conduct};
use crate::consoleauth::Authorize;
use crate::model::guest::PowerState;
use crate::model::server::Server;
use crate::model::state::VmState;
use crate::scheduler::{self, Schedule};
use crate::{Settings, cert, store};

/// What happens to the jobs that run next.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
enum Fault {
    #[default]
    None,
    /// Each job's worker dies twice: partway through the step, and after it but before recording it.
    Killed,
    /// The job with this number has its effects and then fails for good.
    Fails(usize),
    /// The job with this number waits while the test sends another request, usually a delete.
    Overtaken(usize),
}

#[derive(Default)]
struct Injector {
    /// The fault, and the jobs that have run since it was set.
    state: Mutex<(Fault, usize)>,
    job_waits: Notify,
    job_may_go: Notify,
}

struct Faulty<S> {
    service: S,
    injector: Arc<Injector>,
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Injected<T>(T);

impl<T: Task> Injected<T> {
    fn as_stored(&self) -> T {
        serde_json::from_value(json!(self.0)).unwrap()
    }
}

/// Drops `work` when it has waited this many times.
async fn interrupt(work: impl Future, mut waits: usize) {
    let mut work = Box::pin(work);
    let poll = |context: &mut std::task::Context<'_>| {
        let is_done = work.as_mut().poll(context).is_ready() || waits == 0;
        waits = waits.saturating_sub(1);
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(poll).await;
}

impl<T: Task> Task for Injected<T> {
    const NAME: &'static str = T::NAME;
    const STEPS: &'static [T::Step] = T::STEPS;
    const DEADLINE: Duration = T::DEADLINE;
    const ATTEMPTS: u32 = T::ATTEMPTS;

    type Step = T::Step;
    type Service = Faulty<T::Service>;

    async fn act(&mut self, step: T::Step, Faulty { service, injector }: &Self::Service) -> Result<()> {
        let (fault, job) = {
            let mut state = injector.state.lock();
            state.1 += 1;
            (state.0, state.1 - 1)
        };
        if fault == Fault::Killed {
            interrupt(self.as_stored().act(step, service), job * 7 % 11).await;
            self.as_stored().act(step, service).await.ok();
        }
        if fault == Fault::Overtaken(job) {
            injector.job_waits.notify_one();
            injector.job_may_go.notified().await;
        }
        self.0.act(step, service).await?;
        if fault == Fault::Fails(job) { Err(Error::Refused("injected failure".into())) } else { Ok(()) }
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

fn spawn_worker<T: Task>(cloud: &mut Cloud, topic: &str, service: T::Service, injector: &Arc<Injector>) {
    let service = Arc::new(Faulty { service, injector: injector.clone() });
    cloud.spawn(
        Worker::new(&cloud.compute.queue, topic, service, cloud.stopped.clone()).does::<Injected<T>>().run(),
    );
}

/// An action under test.
struct Case {
    name: &'static str,
    /// Whether the server boots from a volume.
    on_volume: bool,
    /// Actions that bring the server into the state that this one starts from.
    before: &'static [&'static str],
    end: VmState,
}

const fn case(name: &'static str, before: &'static [&'static str], end: VmState) -> Case {
    Case { name, on_volume: false, before, end }
}

const ROLLBACK: &str = "kodiak:rollback";
const MOVE: &str = "kodiak:moveToStore";

const CASES: [Case; 29] = [
    case("create", &[], VmState::Active),
    case("attach volume", &[], VmState::Active),
    case("shelve", &[], VmState::Shelved),
    case("detach volume", &["attach volume"], VmState::Active),
    case("attach port", &[], VmState::Active),
    case("detach port", &["attach port"], VmState::Active),
    case("delete", &["attach port", "attach volume"], VmState::Deleted),
    case("os-stop", &[], VmState::Stopped),
    case("os-start", &["attach port", "os-stop"], VmState::Active),
    case("reboot", &[], VmState::Active),
    case("pause", &[], VmState::Paused),
    case("suspend", &[], VmState::Suspended),
    case("resume", &["suspend"], VmState::Active),
    case("rebuild", &[], VmState::Active),
    case("resize", &[], VmState::Resized),
    case("confirmResize", &["resize"], VmState::Active),
    case("revertResize", &["resize"], VmState::Active),
    case("unshelve", &["shelve"], VmState::Active),
    case("rescue", &[], VmState::Rescued),
    case("unrescue", &["rescue"], VmState::Active),
    case("createBackup", &[], VmState::Active),
    Case { on_volume: true, ..case("rebuild", &[], VmState::Active) },
    Case { on_volume: true, ..case("createImage", &[], VmState::Active) },
    Case { on_volume: true, ..case("resize", &[], VmState::Resized) },
    Case { on_volume: true, ..case(ROLLBACK, &["createImage"], VmState::Active) },
    Case { on_volume: true, ..case(ROLLBACK, &["attach volume", "createBackup"], VmState::Active) },
    case(ROLLBACK, &["createImage"], VmState::Active),
    case(MOVE, &["os-stop"], VmState::Stopped),
    case(ROLLBACK, &["createImage", "os-stop", MOVE], VmState::Stopped),
];

struct Lab {
    cloud: Cloud,
    injector: Arc<Injector>,
    /// Alice's own, which must survive everything.
    port: String,
    volume: String,
}

impl Lab {
    fn root_volume(&self) -> Value {
        let (uuid, doomed) = (&self.cloud.image, true);
        json!({ "source_type": "image", "destination_type": "volume", "uuid": uuid, "volume_size": 1, "boot_index": 0,
            "delete_on_termination": doomed })
    }

    async fn create_with_everything(&self) -> String {
        let own = json!({ "source_type": "volume", "uuid": self.volume });
        let blank = json!({ "source_type": "blank", "destination_type": "volume", "volume_size": 1, "delete_on_termination": true });
        let networks = json!([{ "uuid": self.cloud.network }, { "port": self.port }]);
        let fields = json!({ "networks": networks, "block_device_mapping_v2": [own, blank] });
        self.cloud.post(ALICE, "/v2.1/servers", self.cloud.order(fields)).await.id()
    }

    async fn request(&self, id: &str, name: &str) -> Reply {
        let (cloud, server) = (&self.cloud, format!("/v2.1/servers/{id}"));
        let (volumes, ports) = (format!("{server}/os-volume_attachments"), format!("{server}/os-interface"));
        let parameters = match name {
            "attach volume" => {
                return cloud
                    .post(ALICE, &volumes, json!({ "volumeAttachment": { "volumeId": self.volume } }))
                    .await;
            }
            "detach volume" => return cloud.delete(ALICE, &format!("{volumes}/{}", self.volume)).await,
            "attach port" => {
                return cloud
                    .post(ALICE, &ports, json!({ "interfaceAttachment": { "net_id": cloud.network } }))
                    .await;
            }
            "detach port" => {
                let port = cloud.list(ALICE, &ports).await[0]["port_id"].take();
                return cloud.delete(ALICE, &format!("{ports}/{}", port.as_str().unwrap())).await;
            }
            "delete" => return cloud.delete(ALICE, &server).await,
            "reboot" => json!({ "type": "SOFT" }),
            "rebuild" => json!({ "imageRef": cloud.image }),
            "resize" => json!({ "flavorRef": "2" }),
            "createImage" => json!({ "name": "kept" }),
            "createBackup" => json!({ "name": "kept", "backup_type": "daily", "rotation": 1 }),
            ROLLBACK => {
                let points = cloud.list(ALICE, &format!("{server}/os-restore-points")).await;
                json!({ "image_id": points[0]["id"] })
            }
            _ => Value::Null,
        };
        cloud.post(ALICE, &format!("{server}/action"), json!({ name: parameters })).await
    }

    /// Runs the case with the fault, checks what is left, and returns how many jobs ran.
    async fn run(&self, case: &Case, fault: Fault) -> usize {
        let (cloud, story) = (&self.cloud, format!("{} with {fault:?}", case.name));
        let mut id = String::new();
        if case.name != "create" {
            let volumes = Vec::from_iter(case.on_volume.then(|| self.root_volume()));
            id = cloud.boot(json!({ "block_device_mapping_v2": volumes })).await;
        }
        for name in case.before {
            self.request(&id, name).await.ok();
            cloud.settled(&id).await;
        }
        *self.injector.state.lock() = (fault, 0);
        if case.name == "create" {
            id = self.create_with_everything().await;
        }
        let act = async {
            if case.name != "create" {
                self.request(&id, case.name).await;
            }
        };
        let overtake = async {
            if let Fault::Overtaken(_) = fault {
                self.injector.job_waits.notified().await;
                self.request(&id, "delete").await.ok();
                self.injector.job_may_go.notify_one();
            }
        };
        tokio::join!(act, overtake);
        let server = cloud.settled(&id).await;
        let (_, jobs) = std::mem::take(&mut *self.injector.state.lock());
        match fault {
            Fault::None | Fault::Killed => {
                assert_eq!(server.vm_state, case.end, "{story}: {:?}", server.details.fault)
            }
            Fault::Overtaken(_) => assert_eq!(server.vm_state, VmState::Deleted, "{story}"),
            Fault::Fails(_) => assert_ne!(server.vm_state, VmState::Building, "{story}"),
        }
        let history = cloud.list(ALICE, &format!("/v2.1/servers/{id}/os-instance-actions")).await;
        let failed = history.iter().any(|action| !action["message"].is_null());
        // Without `os_require_quiesce`, a snapshot succeeds even if its freeze or its thaw fails.
        let is_optional = |job| case.on_volume && case.name == "createImage" && [1, 3].contains(&job);
        assert!(
            matches!(fault, Fault::Overtaken(_))
                || failed == matches!(fault, Fault::Fails(job) if !is_optional(job)),
            "{story}: {history:?}"
        );
        self.check_consistent(&server, &story).await;
        if case.name == MOVE && !server.deleted {
            let guest = cloud.act(&id, json!({ "os-start": null })).await.guest(false);
            assert!(guest.root.is_some() || !guest.volumes.is_empty(), "{story}: no root disk");
        }
        if case.name == ROLLBACK && server.vm_state == VmState::Error {
            self.request(&id, ROLLBACK).await.ok();
            let repeated = cloud.settled(&id).await;
            assert_eq!(repeated.vm_state, VmState::Active, "{story}: {:?}", repeated.details.fault);
        }
        if !server.deleted {
            self.request(&id, "delete").await.ok();
        }
        self.check_gone(&cloud.settled(&id).await, &story).await;
        jobs
    }

    /// Whatever other services and the host have for the server is in its row, from where a delete releases it.
    async fn check_consistent(&self, server: &Server, story: &str) {
        let (cloud, details) = (&self.cloud, &server.details);
        assert_eq!(server.task_state, None, "{story}");
        let texts = |list: Vec<Value>, field: &str| -> BTreeSet<String> {
            list.iter().map(|item| item[field].as_str().unwrap().into()).collect()
        };
        let ports = texts(cloud.list(ALICE, &format!("/v2.0/ports?device_id={}", server.id)).await, "id");
        assert!(
            ports.iter().all(|id| details.nics.iter().any(|nic| nic.port_id() == Some(&id.as_str().into()))),
            "{story}"
        );
        let volumes = texts(cloud.list(ALICE, "/v3/attachments").await, "volume_id");
        assert!(
            volumes.iter().all(|id| details.volumes.iter().any(|it| it.volume.as_deref() == Some(id))),
            "{story}"
        );
        let host =
            store::hosts::states(&mut cloud.compute.db.read().await.unwrap()).await.unwrap().remove(0).host;
        let claim = server.claim().map(|claim| claim.resources).unwrap_or_default();
        let counted = (host.used_vcpus, host.used_memory_mib, host.used_disk_gib);
        assert_eq!(counted, (claim.vcpus, claim.memory_mib, claim.disk_gib), "{story}");
        assert!(
            details.resize.is_none()
                || matches!(server.vm_state, VmState::Resized | VmState::Error | VmState::Deleted),
            "{story}"
        );
        let guests = cloud.guests_on("local").await;
        assert!(guests.is_empty() || server.host.is_some(), "{story}: {guests:?}");
        assert_ne!(
            (server.vm_state, guests.get(&server.id)),
            (VmState::Stopped, Some(&PowerState::Running)),
            "{story}"
        );
    }

    async fn check_gone(&self, server: &Server, story: &str) {
        let cloud = &self.cloud;
        assert!(server.deleted, "{story}: {:?}", server.details.fault);
        self.check_consistent(server, story).await;
        let ports = cloud.list(ALICE, "/v2.0/ports").await;
        assert!(
            ports.len() == 1 && ports[0]["id"] == *self.port && ports[0]["device_id"] == "",
            "{story}: {ports:?}"
        );
        for image in cloud.list(ALICE, "/v2/images").await.iter().filter(|image| image["id"] != *cloud.image)
        {
            assert_eq!((&image["name"], &image["status"]), (&json!("kept"), &json!("active")), "{story}");
            cloud.delete(ALICE, &format!("/v2/images/{}", image["id"].as_str().unwrap())).await.ok();
        }
        for backup in cloud.list(ALICE, "/v3/backups").await {
            cloud.delete(ALICE, &format!("/v3/backups/{}", backup["id"].as_str().unwrap())).await.ok();
        }
        let remaining = async || {
            cloud.compute.conductor().delete_leftovers().await.unwrap();
            cloud.list(ALICE, "/v3/volumes/detail").await
        };
        let is_own_only = |volumes: &Vec<Value>| {
            volumes.len() == 1 && volumes[0]["id"] == *self.volume && volumes[0]["status"] == "available"
        };
        until(remaining, is_own_only).await;
    }
}

async fn in_lab(test: impl AsyncFn(&Lab)) {
    let (_folder, db) = sqlite().await;
    let (mut cloud, injector) =
        (Cloud::without_workers(db, Settings::default()).await, Arc::<Injector>::default());
    let compute = cloud.compute.clone();
    spawn_worker::<Schedule>(&mut cloud, scheduler::TOPIC, (), &injector);
    spawn_worker::<Conduct>(&mut cloud, conductor::TOPIC, compute.conductor(), &injector);
    let local = cloud.local_agent();
    spawn_worker::<RunCommand>(&mut cloud, &agent::topic(&local.host), local, &injector);
    cloud.spawn(compute.send_heartbeats(cloud.stopped.clone()));
    let lab = Lab { port: cloud.new_port().await, volume: cloud.new_volume().await, cloud, injector };
    test(&lab).await;
    lab.cloud.end().await;
}

/// The gate takes the first cases, which have the most steps. `make unit-all` takes all.
fn long_cases() -> &'static [Case] {
    if std::env::var("KODIAK_LONG_TESTS").is_ok_and(|value| value == "1") { &CASES } else { &CASES[..3] }
}

#[tokio::test]
async fn every_action_succeeds_when_each_of_its_jobs_is_killed_and_repeated() {
    in_lab(async |lab| {
        for case in &CASES {
            assert!(lab.run(case, Fault::Killed).await > 0, "{}", case.name);
        }
    })
    .await;
}

#[tokio::test]
async fn a_failure_of_any_job_orphans_nothing() {
    in_lab(async |lab| {
        for case in long_cases() {
            for job in 0..lab.run(case, Fault::None).await {
                lab.run(case, Fault::Fails(job)).await;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_delete_during_any_job_orphans_nothing() {
    in_lab(async |lab| {
        for case in long_cases() {
            for job in 0..lab.run(case, Fault::None).await {
                lab.run(case, Fault::Overtaken(job)).await;
            }
        }
    })
    .await;
}

impl Lab {
    /// Runs `meanwhile` while the first job of an action waits to start.
    async fn during(&self, id: &str, action: &str, meanwhile: impl Future) -> Server {
        *self.injector.state.lock() = (Fault::Overtaken(0), 0);
        self.request(id, action).await.ok();
        self.injector.job_waits.notified().await;
        meanwhile.await;
        self.injector.job_may_go.notify_one();
        self.cloud.settled(id).await
    }
}

#[tokio::test]
async fn a_delete_spares_a_volume_whose_attach_is_still_waiting() {
    in_lab(async |lab| {
        let (cloud, id) = (&lab.cloud, lab.cloud.boot(json!({})).await);
        lab.request(&id, "attach port").await.ok();
        let path = format!("/v2.1/servers/{id}/os-volume_attachments");
        let body = json!({ "volumeAttachment": { "volumeId": lab.volume, "delete_on_termination": true } });
        let delete = async {
            until(async || cloud.list(ALICE, &path).await.len(), |count| *count == 1).await;
            lab.request(&id, "delete").await.ok();
            lab.injector.job_may_go.notify_one();
        };
        let both = async { assert_eq!(tokio::join!(cloud.post(ALICE, &path, body), delete).0.status, 409) };
        lab.check_gone(&lab.during(&id, "detach port", both).await, "a waiting attach").await;
    })
    .await;
}

#[tokio::test]
async fn a_hard_reboot_overtakes_a_soft_one() {
    in_lab(async |lab| {
        let id = lab.cloud.boot(json!({})).await;
        let server =
            lab.during(&id, "reboot", lab.cloud.act(&id, json!({ "reboot": { "type": "HARD" } }))).await;
        assert_eq!((server.vm_state, server.power_state), (VmState::Active, PowerState::Running));
    })
    .await;
}

#[tokio::test]
async fn a_hard_reboot_repairs_a_failed_rebuild_or_revert() {
    in_lab(async |lab| {
        let id = lab.cloud.boot(json!({ "block_device_mapping_v2": [lab.root_volume()] })).await;
        // The fourth job of the rebuild writes the image to the detached volume.
        for (before, action, job) in [("os-start", "rebuild", 3), ("resize", "revertResize", 0)] {
            lab.request(&id, before).await;
            lab.cloud.settled(&id).await;
            *lab.injector.state.lock() = (Fault::Fails(job), 0);
            lab.request(&id, action).await.ok();
            assert_eq!(lab.cloud.settled(&id).await.vm_state, VmState::Error, "{action}");
            let server = lab.cloud.act(&id, json!({ "reboot": { "type": "HARD" } })).await;
            let has = (server.vm_state, server.guest(false).volumes.len(), server.details.resize.is_some());
            assert_eq!(has, (VmState::Active, 1, false), "{action}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_console_token_is_stored_once_or_not_at_all() {
    let (_folder, db) = sqlite().await;
    db.migrate("compute", store::MIGRATIONS).await.unwrap();
    let token = json!({ "id": "hash", "server_id": "s", "expires_at": "2999-01-01T00:00:00Z" });
    let spend = async |(): &()| {
        db.group((), |(), db| Box::pin(store::credentials::spend_console_token(db, "hash"))).await.unwrap()
    };
    torment(&db, async || ((), serde_json::from_value::<Authorize>(token.clone()).unwrap()), spend).await;
}

#[tokio::test]
async fn a_project_keeps_one_authority_when_signing_is_killed_and_repeated() {
    let (_folder, db) = sqlite().await;
    let (mut cloud, injector) =
        (Cloud::without_workers(db, Settings::default()).await, Arc::<Injector>::default());
    let compute = cloud.compute.clone();
    spawn_worker::<cert::Sign>(&mut cloud, cert::TOPIC, compute, &injector);
    let mut roots = BTreeSet::new();
    for _ in 0..11 {
        injector.state.lock().0 = Fault::Killed;
        roots.insert(cloud.get(ALICE, "/v2.1/os-certificates/root").await.ok().to_string());
    }
    assert_eq!(roots.len(), 1);
    cloud.end().await;
}

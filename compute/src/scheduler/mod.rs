//! The scheduler role: chooses a server's host.
//!
//! It reads the hosts' counters and claims the resources in one transaction under the write lock, so two decisions
//! cannot both take the last free space.

mod filters;
pub mod forecast;
mod search;

use std::time::Instant;

use kodiak_service::db::{Record, Write};
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::manager::workflow::{self, OneStep, Outcome};
use crate::model::action::{Failure, Ticket};
use crate::model::guest::Capability;
use crate::model::hardware::fixed_disks;
use crate::model::host::Resources;
use crate::model::plan::Change;
use crate::model::project::ServerGroup;
use crate::model::server::Server;
use crate::store;
use filters::Request;

pub const TOPIC: &str = "compute.scheduler";

#[derive(Serialize, Deserialize)]
pub struct Schedule {
    pub ticket: Ticket,
}

impl Task for Schedule {
    const NAME: &'static str = "compute.schedule";
    const STEPS: &'static [OneStep] = &[OneStep::Run];
    const ATTEMPTS: u32 = workflow::ATTEMPTS;

    type Step = OneStep;
    type Service = ();

    async fn act(&mut self, _: OneStep, (): &()) -> Result<()> {
        Ok(())
    }

    async fn undo(&mut self, _: OneStep, (): &()) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }

    async fn follow_up(&self, event: Event<'_, OneStep>, db: &mut Write, queue: &Queue) -> Result<()> {
        let outcome = match Server::get(db, &self.ticket.server).await? {
            Some(server) if event == Event::Done => Some(place(db, &server).await?),
            _ => None,
        };
        workflow::resume(db, queue, &self.ticket, workflow::outcome(event, outcome)).await
    }
}

/// What a move to another host asks of that host.
#[derive(Clone, Debug, Default)]
pub struct Move {
    pub requested: Option<String>,
    /// Besides the server's own host.
    pub excluded: Vec<String>,
    pub live: bool,
    pub copies_disks: bool,
    /// The server's host is down, so the group members on it do not hold the server back.
    pub evacuation: bool,
}

/// The scheduler's decision.
#[derive(Debug)]
pub struct Chosen {
    pub host: String,
    pub zone: String,
}

/// The chosen host, or the explanation of why there is none.
pub type Choice = Result<Chosen, String>;

async fn place(db: &mut Write, server: &Server) -> Result<Outcome> {
    let started = Instant::now();
    let request = Request { host: server.details.placement.host.clone(), ..request(db, server, None).await? };
    let mut choice = search::best(db, &request).await?;
    // A host reports a new attachment only with its next heartbeat. If it has none, binding the port fails.
    if choice.is_err() && request.needs_lan {
        choice = search::best(db, &Request { needs_lan: false, ..request }).await?;
    }
    metrics::histogram!("kodiak_compute_schedule_seconds").record(started.elapsed());
    Ok(choice.map(|Chosen { host, zone }| vec![Change::Placed { host, zone }]).map_err(Failure::new))
}

/// Chooses another host for a server. The caller claims it by saving the server in the same transaction.
pub async fn find_host(db: &mut Write, server: &Server, wanted: &Move) -> Result<Choice> {
    let abandoned = server.host.as_deref().filter(|_| wanted.evacuation);
    let mut request = request(db, server, abandoned).await?;
    request.more = request.whole;
    request.host.clone_from(&wanted.requested);
    request.excluded = wanted.excluded.iter().chain(&server.host).cloned().collect();
    request.capabilities.extend(wanted.live.then_some(Capability::LiveMigration));
    request.capabilities.extend(wanted.copies_disks.then_some(Capability::ColdMigration));
    if let Some(source) = server.host.as_deref().filter(|_| !wanted.evacuation) {
        request.source = store::hosts::state(db, source).await?.map(|state| state.host.inventory.0);
    }
    // A move must not take hardware from a guest.
    let provided = request.source.as_ref().map_or(0, |source| source.hardware_version);
    request.hardware_version = request.hardware_version.max(provided.min(server.details.hardware_version));
    search::best(db, &request).await
}

/// What the server asks of any host. Group members on the host `abandoned` do not count.
async fn request(db: &mut Write, server: &Server, abandoned: Option<&str>) -> Result<Request> {
    let placement = &server.details.placement;
    let mut request = Request {
        same_hosts: store::servers::hosts_of(db, &server.project_id, &placement.same_host).await?,
        different_hosts: store::servers::hosts_of(db, &server.project_id, &placement.different_host).await?,
        ..own_needs(server)
    };
    request.same_hosts.retain(|host| Some(host.as_str()) != abandoned);
    if let Some(group) = &server.group_id {
        let others = store::groups::members(db, group).await?.into_iter().filter(|it| it.server != server.id);
        let hosts = others.flat_map(|member| member.host.into_iter().chain(member.other_host));
        request.member_hosts = hosts.filter(|host| Some(host.as_str()) != abandoned).collect();
        request.group = ServerGroup::get(db, group).await?;
    }
    Ok(request)
}

/// The part of [`request`] that does not depend on other servers.
fn own_needs(server: &Server) -> Request {
    Request {
        zone: server.details.placement.zone.clone(),
        capabilities: Vec::from_iter((!server.details.volumes.is_empty()).then_some(Capability::Volumes)),
        needs_lan: server.details.nics.iter().any(|nic| nic.is_on_lan),
        ..sized(server)
    }
}

/// Checks that the server's host has room for the resize in its details. The caller saves it in the same transaction.
pub async fn check_resize(db: &mut Write, server: &Server) -> Result<()> {
    let mut request = Request { host: server.host.clone(), ..sized(server) };
    if let Some(resize) = &server.details.resize {
        request.extra_specs.clone_from(&resize.other.extra_specs);
    }
    search::best(db, &request).await?.map(drop).map_err(Error::Invalid)
}

fn sized(server: &Server) -> Request {
    let whole = server.details.resources();
    let held = server.details.claim.as_ref().map(|claim| claim.resources).unwrap_or_default();
    let more = Resources {
        vcpus: whole.vcpus - held.vcpus,
        memory_mib: whole.memory_mib - held.memory_mib,
        disk_gib: whole.disk_gib - held.disk_gib,
    };
    let extra_specs = server.details.flavor.extra_specs.0.clone();
    let (hardware_version, needs_tpm) =
        (server.details.least_host_version(), server.details.features().tpm.is_some());
    Request {
        project: server.project_id.clone(),
        more,
        whole,
        hardware_version,
        needs_tpm,
        has_fixed_data_disks: fixed_disks(&server.details.image_properties) > 1,
        extra_specs,
        ..Request::default()
    }
}

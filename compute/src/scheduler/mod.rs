//! The scheduler role: chooses a server's host.
//!
//! It reads the hosts' counters and claims the resources in one transaction under the write lock, so two decisions
//! cannot both take the last free space.

mod filters;

use kodiak_service::db::{Record, Write};
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::manager::workflow::{self, OneStep, Outcome};
use crate::model::action::{Failure, Ticket};
use crate::model::host::Resources;
use crate::model::plan::Change;
use crate::model::project::ServerGroup;
use crate::model::server::Server;
use crate::store;
use filters::{Request, choose};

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

async fn place(db: &mut Write, server: &Server) -> Result<Outcome> {
    let placement = &server.details.placement;
    let mut request = Request {
        zone: placement.zone.clone(),
        host: placement.host.clone(),
        same_hosts: store::servers::hosts_of(db, &server.project_id, &placement.same_host).await?,
        different_hosts: store::servers::hosts_of(db, &server.project_id, &placement.different_host).await?,
        ..sized(server)
    };
    if let Some(group) = &server.group_id {
        let members = store::groups::members(db, group).await?;
        request.member_hosts = members.into_iter().filter_map(|member| member.host).collect();
        request.group = ServerGroup::get(db, group).await?;
    }
    Ok(match choose(&request, &store::hosts::states(db).await?) {
        Ok(state) => Ok(vec![Change::Placed { host: state.host.name.clone(), zone: state.zone().into() }]),
        Err(explanation) => Err(Failure::new(explanation)),
    })
}

/// Checks that the server's host has room for the resize in its details. The caller saves it in the same transaction.
pub async fn check_resize(db: &mut Write, server: &Server) -> Result<()> {
    let mut request = Request { host: server.host.clone(), ..sized(server) };
    if let Some(resize) = &server.details.resize {
        request.extra_specs.clone_from(&resize.other.extra_specs);
    }
    choose(&request, &store::hosts::states(db).await?).map(drop).map_err(Error::Invalid)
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
    Request { project: server.project_id.clone(), more, whole, extra_specs, ..Request::default() }
}

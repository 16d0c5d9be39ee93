//! Agents. With OVN each is a chassis, and is alive while it follows the southbound database.

use axum::Json;
use axum::extract::{Path, State};
use kodiak_service::call::{Caller, of};
use kodiak_service::{Result, Routes, heartbeat};
use serde::Serialize;
use serde_json::{Map, Value};

use super::crud::only_fields;
use super::in_memory::Collection;
use super::views::Time;
use super::wrap;
use crate::model::{Agent, AgentId, not_found};
use crate::{Driver, Networks, store};

const AGENTS: Collection = Collection {
    plural: "agents",
    key: "id",
    attributes: &[
        "admin_state_up",
        "agent_type",
        "alive",
        "availability_zone",
        "binary",
        "description",
        "host",
        "topic",
    ],
};

pub fn routes() -> Routes<Networks> {
    Routes::new().get("/v2.0/agents", "list_agents", list).get("/v2.0/agents/{id}", "list_agents", show)
}

#[derive(Serialize)]
struct AgentView {
    id: AgentId,
    agent_type: &'static str,
    binary: &'static str,
    topic: &'static str,
    host: String,
    admin_state_up: bool,
    alive: bool,
    availability_zone: Option<String>,
    description: Option<String>,
    configurations: Map<String, Value>,
    created_at: Time,
    started_at: Time,
    heartbeat_timestamp: Time,
}

fn view(agent: Agent, driver: Driver) -> AgentView {
    let details = agent.details.0;
    let (agent_type, binary) = match driver {
        _ if details.gateway => ("OVN Controller Gateway agent", "ovn-controller"),
        _ if details.chassis.is_some() => ("OVN Controller agent", "ovn-controller"),
        Driver::Ovn => ("OVN driver", "kodiak"),
        Driver::Linuxbridge => ("Linux bridge agent", "kodiak"),
        Driver::Openflow => ("OpenFlow driver", "kodiak"),
        Driver::Netconf => ("NETCONF driver", "kodiak"),
    };
    let mut configurations = Map::new();
    if let Some(chassis) = details.chassis {
        let mappings = details.bridge_mappings.iter().map(|(network, bridge)| format!("{network}:{bridge}"));
        configurations.insert("chassis_name".into(), chassis.into());
        configurations.insert("bridge-mappings".into(), mappings.collect::<Vec<_>>().join(",").into());
    }
    configurations.extend(details.tunnel_address.map(|address| ("tunneling_ip".to_owned(), address.into())));
    AgentView {
        id: agent.id,
        agent_type,
        binary,
        topic: "N/A",
        host: agent.host,
        admin_state_up: true,
        alive: heartbeat::is_up(agent.heartbeat_at),
        availability_zone: None,
        description: None,
        configurations,
        created_at: Time(agent.created_at),
        started_at: Time(agent.started_at),
        heartbeat_timestamp: Time(agent.heartbeat_at),
    }
}

fn sees_agents(caller: &Caller) -> bool {
    caller.context.passes("get_agent", &of(caller.project().unwrap_or_default()))
}

async fn list(State(service): State<Networks>, caller: Caller) -> Result<Json<Value>> {
    caller.permit()?;
    let mut agents = Vec::new();
    if sees_agents(&caller) {
        agents = store::agents(&mut *service.db.read().await?).await?;
    }
    AGENTS.respond(&caller, agents.into_iter().map(|agent| view(agent, service.settings.primary())))
}

async fn show(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<AgentId>,
) -> Result<Json<Value>> {
    let missing = || not_found("AgentNotFound", format!("Agent {id} could not be found."));
    caller.permit()?;
    if !sees_agents(&caller) {
        return Err(missing());
    }
    let agent = store::agents(&mut *service.db.read().await?).await?.into_iter().find(|agent| agent.id == id);
    wrap("agent", only_fields(view(agent.ok_or_else(missing)?, service.settings.primary()), &caller.query)?)
}

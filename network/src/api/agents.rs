//! Agents. Each is the OVN driver of a host, and is alive while it is connected to the northbound database.

use axum::Json;
use axum::extract::{Path, State};
use kodiak_service::call::{Caller, of};
use kodiak_service::{Error, Result, Routes, heartbeat};
use serde::Serialize;
use serde_json::{Map, Value};

use super::views::Time;
use super::wrap;
use crate::model::{Agent, AgentId, not_found};
use crate::{Networks, store};

pub fn routes() -> Routes<Networks> {
    Routes::new().get("/v2.0/agents", "list_agents", list).get("/v2.0/agents/{id}", "get_agent", show)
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

fn view(agent: Agent) -> AgentView {
    AgentView {
        id: agent.id,
        agent_type: "OVN driver",
        binary: "kodiak",
        topic: "N/A",
        host: agent.host,
        admin_state_up: true,
        alive: heartbeat::is_up(agent.heartbeat_at),
        availability_zone: None,
        description: None,
        configurations: Map::new(),
        created_at: Time(agent.created_at),
        started_at: Time(agent.started_at),
        heartbeat_timestamp: Time(agent.heartbeat_at),
    }
}

async fn list(State(service): State<Networks>, caller: Caller) -> Result<Json<Value>> {
    caller.permit()?;
    let mut agents = Vec::new();
    if caller.context.passes("get_agent", &of(caller.project().unwrap_or_default())) {
        for agent in store::agents(&mut *service.db.read().await?).await? {
            agents.push(serde_json::to_value(view(agent)).map_err(Error::internal)?);
        }
    }
    let matches = |agent: &Value, name: &str| {
        caller.query.all(name).any(|wanted| match &agent[name] {
            Value::Bool(flag) => wanted.eq_ignore_ascii_case(&flag.to_string()),
            other => other == wanted,
        })
    };
    agents.retain(|agent| {
        caller.query.pairs().all(|(name, _)| agent.get(name).is_none() || matches(agent, name))
    });
    wrap("agents", agents)
}

async fn show(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<AgentId>,
) -> Result<Json<Value>> {
    caller.permit()?;
    let agent = store::agents(&mut *service.db.read().await?).await?.into_iter().find(|agent| agent.id == id);
    wrap(
        "agent",
        view(agent.ok_or_else(|| not_found("AgentNotFound", format!("Agent {id} could not be found.")))?),
    )
}

//! What an api process asks of a host. The requests travel as calls on the host's queue topic.

use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use super::{ByteStream, Dial, Endpoint, HostUsage, Tunnel, splice};
use crate::Compute;
use crate::hypervisor::{Driver, Hypervisor};
use crate::model::guest::{Diagnostics, ServerId};
use crate::model::metrics::{Period, Sample};
use crate::model::server::Server;

/// A question for a host. Only the last one changes a guest.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Connect an endpoint to a [`Tunnel::Callback`] with this gateway and ticket.
    DialBack {
        gateway: String,
        ticket: String,
        endpoint: Endpoint,
    },
    ConsoleLog {
        server: ServerId,
        lines: Option<usize>,
    },
    Metrics {
        server: ServerId,
        period: Period,
    },
    Diagnostics {
        server: ServerId,
    },
    /// Only for a host whose inventory has `reports_usage`.
    Usage {
        period: Period,
    },
    /// Shut all guests down, and then end the agent. The caller repeats it until that is done.
    ShutDown,
}

/// A host's response. Its content is shown to the server's owner and is not trusted otherwise.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    DialedBack,
    ConsoleLog(String),
    Metrics(Vec<Sample>),
    Diagnostics(HostDiagnostics),
    Usage(HostUsage),
    ShutDown { is_done: bool },
}

/// A guest's counters, and the driver that runs it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostDiagnostics {
    pub counters: Diagnostics,
    pub driver: Driver,
}

/// The host's side of a request.
pub async fn respond(hypervisor: &Hypervisor, dial: &dyn Dial, request: Request) -> Result<Response> {
    match request {
        Request::DialBack { gateway, ticket, endpoint } => {
            let local = hypervisor.accept(&endpoint).await?;
            let remote = dial.dial(Tunnel::Callback { gateway, ticket }).await?;
            // The gateway decides how long this lasts. It outlives the control stream that ordered it.
            tokio::spawn(splice(local, remote));
            Ok(Response::DialedBack)
        }
        Request::ConsoleLog { server, lines } => {
            hypervisor.console_log(&server, lines).await.map(Response::ConsoleLog)
        }
        Request::Metrics { server, period } => hypervisor.metrics(&server, period).map(Response::Metrics),
        Request::Usage { period } => Ok(Response::Usage(hypervisor.usage(period))),
        Request::Diagnostics { server } => {
            let counters = hypervisor.diagnostics(&server).await?;
            Ok(Response::Diagnostics(HostDiagnostics { counters, driver: hypervisor.driver() }))
        }
        Request::ShutDown => Err(Error::invalid("Only a host's agent can shut it down.")),
    }
}

fn host_of(server: &Server) -> Result<&str> {
    let unplaced = || Error::Conflict(format!("Instance {} is not ready: it has no host.", server.id));
    server.host.as_deref().ok_or_else(unplaced)
}

fn mismatch(server: &Server) -> Error {
    Error::internal(format!("the host of server {} sent the wrong kind of response", server.id))
}

impl Compute {
    /// The end of a server's serial output, from whichever host has it.
    pub(crate) async fn console_log(&self, server: &Server, lines: Option<usize>) -> Result<String> {
        let request = Request::ConsoleLog { server: server.id.clone(), lines };
        match self.call_host(host_of(server)?, request).await? {
            Response::ConsoleLog(log) => Ok(log),
            _ => Err(mismatch(server)),
        }
    }

    pub(crate) async fn diagnostics(&self, server: &Server) -> Result<HostDiagnostics> {
        match self.call_host(host_of(server)?, Request::Diagnostics { server: server.id.clone() }).await? {
            Response::Diagnostics(diagnostics) => Ok(diagnostics),
            _ => Err(mismatch(server)),
        }
    }

    pub(crate) async fn metrics(&self, server: &Server, period: Period) -> Result<Vec<Sample>> {
        let Some(host) = &server.host else { return Ok(Vec::new()) };
        match self.call_host(host, Request::Metrics { server: server.id.clone(), period }).await? {
            Response::Metrics(samples) if samples.len() <= period.max_samples() => Ok(samples),
            _ => Err(mismatch(server)),
        }
    }

    /// Connects to a server's VNC console, which asks for no password.
    pub(crate) async fn open_console(&self, server: &Server) -> Result<ByteStream> {
        self.connect_to_host(host_of(server)?, Endpoint::Console(server.id.clone())).await
    }
}

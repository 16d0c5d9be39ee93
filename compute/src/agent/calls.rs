//! Requests to a host for which the caller waits, from any control node.

use std::time::Duration;

use kodiak_service::db::Write;
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Error, Result, heartbeat};
use serde::{Deserialize, Serialize};

use super::{Agent, Link, topic};
use crate::manager::workflow::OneStep;
use crate::model::action::Failure;
use crate::tunnel::{Request, Response};
use crate::{Compute, store};

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
pub struct Call {
    request: Request,
    /// A refusal is a result too. As a failed job it would be a dead letter.
    result: Option<Result<Response, Failure>>,
}

impl Compute {
    /// Sends a request to a host and waits for its response, which is untrusted.
    pub(crate) async fn call_host(&self, host: &str, request: Request) -> Result<Response> {
        if let Some(machine) = self.machine.as_ref().filter(|_| host == self.settings.host) {
            return Link::Local(machine.clone()).request(request).await;
        }
        let state = store::hosts::state(&mut *self.db.read().await?, host).await?;
        if !state.is_some_and(|state| heartbeat::is_up(state.service.updated_at)) {
            return Err(Error::Unavailable(format!("Host {host} is down.")));
        }
        match self.queue.call(&topic(host), &Call { request, result: None }, TIMEOUT).await?.result {
            Some(result) => Ok(result?),
            None => Err(Error::internal("the call ended without a result")),
        }
    }
}

impl Task for Call {
    const NAME: &'static str = "compute.call";
    const STEPS: &'static [OneStep] = &[OneStep::Run];

    type Step = OneStep;
    type Service = Agent;

    async fn act(&mut self, _: OneStep, agent: &Agent) -> Result<()> {
        self.result = Some(match agent.link.request(self.request.clone()).await {
            Ok(response) => Ok(response),
            Err(error) => Err(Failure::unless_transient(error)?),
        });
        Ok(())
    }

    async fn undo(&mut self, _: OneStep, _: &Agent) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}

//! Freezes a guest's file systems through its agent, and makes sure that they are thawed again.
//!
//! A freeze is recorded before it is requested, and stays recorded until a thaw has succeeded. The agent is part of the
//! guest: each call has a timeout, and its errors reach only the debug log.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use super::commands::Operation;
use super::power::DomainState;
use super::records::Record;
use super::{Inner, devices};
use crate::model::guest::ServerId;

/// How long a guest stays frozen for the snapshots of its volumes.
pub const LONGEST_FREEZE: Duration = Duration::from_secs(300);
const THAW_INTERVAL: Duration = Duration::from_secs(2);

/// A request to the guest agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentCall {
    Freeze,
    Thaw,
    SetTime,
}

impl AgentCall {
    /// A freeze waits until the guest has written its caches.
    pub fn timeout_seconds(self) -> i32 {
        if self == AgentCall::Freeze { 60 } else { 10 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freeze {
    /// The guest may be frozen. After this time it is thawed as soon as no command holds its lock.
    Until(Timestamp),
    /// The guest was thawed without a `Thaw` command.
    Ended,
}

impl Inner {
    /// Whether a `Freeze` command is still in effect.
    pub(super) fn is_frozen(&self, id: &ServerId) -> bool {
        matches!(self.records.get(id).freeze, Some(Freeze::Until(end)) if end > Timestamp::now())
    }

    async fn set_freeze(&self, id: &ServerId, freeze: Option<Freeze>) -> Result<()> {
        let record = self.records.get(id);
        if record.freeze == freeze {
            Ok(())
        } else {
            self.records.save(id, Record { freeze, ..record }).await
        }
    }

    /// Returns whether the call succeeded. A slow agent must not take a slot of the shared connection.
    pub(super) async fn call_agent(&self, id: &ServerId, call: AgentCall) -> bool {
        let called = async { self.libvirt.connect_separately().await?.call_agent(id, call).await };
        let log = |error: &Error| {
            let error: String = error.to_string().chars().take(200).collect();
            tracing::debug!(server = %id, ?call, ?error, "a call to the guest agent failed");
        };
        called.await.inspect_err(log).is_ok()
    }

    /// Thaws a guest that may be frozen. If the agent fails, [`Inner::keep_thawing`] tries again. The caller holds the
    /// guest's lock.
    pub(super) async fn thaw(&self, id: &ServerId) -> Result<()> {
        let Some(Freeze::Until(until)) = self.records.get(id).freeze else { return Ok(()) };
        let state = self.libvirt.connect().await?.state(id).await?;
        let has_memory = state.is_on() || state == DomainState::Saved;
        let is_thawed = !has_memory || self.call_agent(id, AgentCall::Thaw).await;
        let freeze = if is_thawed { Freeze::Ended } else { Freeze::Until(until.min(Timestamp::now())) };
        self.set_freeze(id, Some(freeze)).await
    }

    /// Thaws the guests that a crash, a failed thaw or a slow snapshot has left frozen.
    pub(super) async fn keep_thawing(&self) -> Infallible {
        let is_due =
            |record: &Record| matches!(record.freeze, Some(Freeze::Until(at)) if at <= Timestamp::now());
        loop {
            let mut due = self.records.all();
            due.retain(|_, record| is_due(record));
            let thaws = due.keys().map(async |id| match self.records.lock(id)?.try_lock_owned() {
                Ok(_lock) if is_due(&self.records.get(id)) => self.thaw(id).await,
                _ => Ok(()),
            });
            for error in join_all(thaws).await.into_iter().filter_map(Result::err) {
                tracing::debug!(%error, "failed to thaw a guest");
            }
            tokio::time::sleep(THAW_INTERVAL).await;
        }
    }
}

fn not_quiesced(problem: &str) -> Error {
    Error::Conflict(format!(
        "The server has the image property os_require_quiesce, and {problem}. Check qemu-guest-agent in the guest, \
         or stop the server first."
    ))
}

impl Operation<'_> {
    /// Freezes the guest for `limit`, or for as long as its lock is held. Without an agent, it fails only if the image
    /// requires quiescing.
    pub async fn freeze(&self, limit: Duration) -> Result<()> {
        let (hypervisor, id, state) = (self.hypervisor, &self.guest.id, self.state().await?);
        let is_required = self.guest.features()?.requires_quiesce;
        if hypervisor.records.get(id).freeze == Some(Freeze::Ended) {
            hypervisor.set_freeze(id, None).await?;
        }
        let problem = match state {
            DomainState::Running if devices::parse(&self.libvirt.xml(id).await?)?.has_running_agent() => {
                hypervisor.set_freeze(id, Some(Freeze::Until(Timestamp::now().after(limit)))).await?;
                if hypervisor.call_agent(id, AgentCall::Freeze).await {
                    return Ok(());
                }
                tracing::warn!(server = %id, "the guest agent did not freeze the file systems for a snapshot");
                hypervisor.thaw(id).await?;
                "its guest agent did not freeze the file systems"
            }
            _ if state.is_on() || state == DomainState::Saved => "its guest agent is not running",
            _ => return Ok(()),
        };
        if is_required { Err(not_quiesced(problem)) } else { Ok(()) }
    }

    /// Ends the freeze of a `Freeze` command. It fails if the image requires quiescing and the freeze had ended.
    pub async fn end_freeze(&self) -> Result<()> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        if hypervisor.records.get(id).freeze == Some(Freeze::Ended) && self.guest.features()?.requires_quiesce
        {
            return Err(not_quiesced("it was thawed before the snapshots of its volumes were complete"));
        }
        hypervisor.thaw(id).await?;
        match hypervisor.records.get(id).freeze {
            Some(Freeze::Ended) => hypervisor.set_freeze(id, None).await,
            _ => Ok(()),
        }
    }
}

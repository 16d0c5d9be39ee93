//! Sets a guest's clock through its agent, after the guest has stood still.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_service::Result;
use parking_lot::Mutex;

use super::power::DomainState;
use super::quiesce::AgentCall;
use super::{Inner, devices};
use crate::model::guest::ServerId;

const INTERVAL: Duration = Duration::from_secs(2);
/// An agent needs a moment to reconnect after a restore, and many guests have none.
const ATTEMPTS: u8 = 10;

/// The guests whose clocks are behind, and the attempts that are left for each.
#[derive(Default)]
pub struct LateClocks(Mutex<BTreeMap<ServerId, u8>>);

impl LateClocks {
    pub fn add(&self, id: &ServerId) {
        self.0.lock().insert(id.clone(), ATTEMPTS);
    }
}

impl Inner {
    pub(super) async fn keep_setting_clocks(&self) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let late = std::mem::take(&mut *self.late_clocks.0.lock());
            join_all(late.into_iter().map(|(id, attempts)| self.correct_clock(id, attempts))).await;
        }
    }

    async fn correct_clock(&self, id: ServerId, attempts: u8) {
        let Ok(lock) = self.records.lock(&id) else { return };
        let left = match lock.try_lock_owned() {
            // A frozen guest's agent refuses the call.
            Ok(_lock) if !self.is_frozen(&id) => match self.set_clock(&id).await {
                Ok(true) => 0,
                Ok(false) | Err(_) => attempts - 1,
            },
            _ => attempts,
        };
        if left > 0 {
            self.late_clocks.0.lock().entry(id).or_insert(left);
        }
    }

    /// Returns whether the agent has set the clock.
    async fn set_clock(&self, id: &ServerId) -> Result<bool> {
        let Some(libvirt) = self.connect_if_running().await? else { return Ok(false) };
        Ok(libvirt.state(id).await? == DomainState::Running
            && devices::parse(&libvirt.xml(id).await?)?.has_running_agent()
            && self.call_agent(id, AgentCall::SetTime).await)
    }
}

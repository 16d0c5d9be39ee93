//! Keeps this node in step with the admin keys.
//!
//! A node checks each request's key in the store. It needs a copy only for reading commands while the store has no quorum.
//! It also stops the commands of revoked keys, and a node with an identity service deletes their OpenStack users.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::sleep;

use super::Runner;
use super::job::Job;
use super::peers::Question;
use crate::command::context::explain;

/// This bounds how old a key's last use is after a crash, and how long a node keeps a copy that has missed a change.
const SYNC_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl Runner {
    pub(super) async fn follow_keys(self: Arc<Self>) {
        let follow = async {
            loop {
                let synced = self.sync_once().await;
                let pause = if synced.is_ok() { SYNC_INTERVAL } else { RETRY_INTERVAL };
                tokio::select! {
                    () = sleep(pause) => {}
                    () = self.keys_changed.notified() => {}
                }
            }
        };
        tokio::select! {
            () = follow => {}
            () = self.until_stopped() => {}
        }
    }

    /// After a failure, the node keeps trying in the background.
    pub(super) async fn sync_keys(&self) -> Result<()> {
        self.sync_once().await.inspect_err(|_| self.keys_changed.notify_one())
    }

    /// Has every node do [`Runner::sync_keys`], and returns the names of those that have not.
    pub(in crate::command) async fn sync_keys_everywhere(&self) -> Vec<String> {
        let (own, others) = tokio::join!(self.sync_keys(), self.ask_others::<()>(Question::SyncKeys));
        let all = others.into_iter().chain([(self.node.clone(), own)]);
        all.filter(|(_, synced)| synced.is_err()).map(|(name, _)| name).collect()
    }

    async fn sync_once(&self) -> Result<()> {
        let front = self.front()?;
        // A job that starts after the read may have a key that the list lacks.
        let jobs = Vec::from_iter(self.state.lock().jobs.values().cloned());
        let keys = Box::pin(front.iam().sync_admin_keys()).await.map_err(explain)?;

        let now = self.store()?.now();
        let is_valid = |access_key: &String| {
            keys.by_name
                .values()
                .any(|key| key.access_key == *access_key && key.expires.is_none_or(|end| now < end))
        };
        let has_ended = |job: &&Arc<Job>| job.caller.admin_key.as_ref().is_some_and(|key| !is_valid(key));
        jobs.iter().filter(has_ended).for_each(|job| job.cancel());

        let Some(identity) = self.control_plane().ok().and_then(|it| it.identity) else { return Ok(()) };
        for user in &keys.ended_users {
            identity
                .delete_operator_user(user)
                .await
                .context("cannot delete a revoked key's OpenStack user")?;
            Box::pin(front.iam().forget_admin_openstack_user(user)).await.map_err(explain)?;
        }
        Ok(())
    }
}

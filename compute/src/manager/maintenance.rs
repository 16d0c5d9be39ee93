//! What a node needs from compute for maintenance, and for a shutdown of the whole cloud.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kodiak_service::db::{Record, Select};
use kodiak_service::{Error, Result};
use tokio::time::{sleep, timeout};

use super::Compute;
use super::drain::{self, DRAINED, DrainEvent, DrainReport, Goal, MAINTENANCE};
use crate::model::host::{Role, Service};
use crate::store;
use crate::store::servers::Placed;
use crate::tunnel::{Request, Response};

/// Guests get 30 s to shut down, and as long again for a command that is in progress.
const HOST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(90);
const HOST_SHUTDOWN_POLL: Duration = Duration::from_millis(500);

type Progress<'a> = &'a mut (dyn FnMut(DrainEvent) + Send);

impl Compute {
    /// The host name of this process's hypervisor, if it has one.
    pub fn own_host(&self) -> Option<&str> {
        self.machine.as_ref().map(|_| self.settings.host.as_str())
    }

    /// The names of the hosts that have joined, and are no control nodes.
    pub async fn joined_hosts(&self) -> Result<Vec<String>> {
        Ok(self.joined_services().await?.into_iter().map(|service| service.host).collect())
    }

    async fn joined_services(&self) -> Result<Vec<Service>> {
        let mut services =
            Select::<Service>::new().equal("role", Role::Compute).all(&mut *self.db.read().await?).await?;
        services.retain(|service| service.node.is_none());
        Ok(services)
    }

    /// A function that finds the hosts of servers by their IDs. It does not keep the service alive.
    pub fn locator(&self) -> impl Fn(Vec<String>) -> BoxFuture<'static, Result<Vec<Placed>>> + use<> {
        let db = self.db.clone();
        move |ids| {
            let db = db.clone();
            Box::pin(async move { store::servers::placed(&mut *db.read().await?, &ids).await })
        }
    }

    /// The number of guests that a stop of the host would shut down.
    pub async fn count_guests(&self, host: &str) -> Result<usize> {
        let servers = store::servers::on_host(&mut *self.db.read().await?, host).await?;
        Ok(servers.iter().filter(|server| drain::has_guest(server.vm_state, server.power_state)).count())
    }

    /// Disables a host, and live-migrates its guests. Each remembers the host, so that it can return.
    pub fn begin_maintenance<'a>(
        &'a self,
        host: &'a str,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<DrainReport>> {
        Box::pin(drain::for_maintenance(self, host, Goal::MoveGuests, progress))
    }

    /// Enables a host that maintenance has disabled, and brings back the guests that maintenance has moved.
    pub fn end_maintenance<'a>(
        &'a self,
        host: &'a str,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<DrainReport>> {
        Box::pin(async move {
            self.enable_if_disabled_for(host, MAINTENANCE).await?;
            drain::for_maintenance(self, host, Goal::BringBack, progress).await
        })
    }

    /// Enables a host that a drain has disabled. Only an operator may decide that, so a reboot must not call this.
    pub async fn end_drain(&self, host: &str) -> Result<()> {
        self.enable_if_disabled_for(host, DRAINED).await
    }

    async fn enable_if_disabled_for(&self, host: &str, reason: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        let state = store::hosts::state(&mut db, host).await?;
        let mut service = state.ok_or_else(|| Error::not_found("host", host))?.service;
        if service.disabled_reason.as_deref() == Some(reason) {
            service.disabled = false;
            service.disabled_reason = None;
            service.update(&mut db).await?;
        }
        Ok(db.commit().await?)
    }

    /// Whether the scheduler can use a host, apart from an operator's decision to disable it.
    pub async fn is_host_up(&self, host: &str) -> Result<bool> {
        super::moves::is_up(&mut *self.db.read().await?, host).await
    }

    /// Ends this process's recovery of servers for good, because the whole cloud is shutting down.
    pub fn stop_recovering(&self) {
        self.is_closing.send_replace(true);
    }

    /// Has every joined host shut its guests down and exit. Returns a sentence for each that has failed to.
    pub fn shut_down_joined_hosts(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async {
            let services = self.joined_services().await?;
            let shut_down = async |service: &Service| {
                let problem = match timeout(HOST_SHUTDOWN_TIMEOUT, self.shut_down_host(service)).await {
                    Ok(result) => result.err()?.to_string(),
                    Err(_) => "It has not finished in time.".to_owned(),
                };
                Some(format!("Host {} may still run guests. {problem}", service.host))
            };
            let problems = join_all(services.iter().map(shut_down)).await;
            Ok(problems.into_iter().flatten().collect())
        })
    }

    async fn shut_down_host(&self, service: &Service) -> Result<()> {
        let host = &service.host;
        if !service.is_up() {
            return match self.count_guests(host).await? {
                0 => Ok(()),
                _ => Err(Error::Conflict("It is down or cut off.".into())),
            };
        }
        while !matches!(self.call_host(host, Request::ShutDown).await?, Response::ShutDown { is_done: true })
        {
            sleep(HOST_SHUTDOWN_POLL).await;
        }
        Ok(())
    }
}

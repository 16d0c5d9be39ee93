//! What the services of each machine log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kodiak_service::db::Select;
use kodiak_service::{Error, Result};

use super::Volumes;
use crate::model::{LogLevel, Service, ServiceKind, topic};
use crate::tasks::SetLog;

/// How long another machine may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// A service, and from which level on the parts of its process log.
pub struct Logging {
    /// By the name of Cinder's program.
    pub binary: String,
    /// Where it runs.
    pub host: String,
    /// By the names of the parts.
    pub levels: BTreeMap<String, LogLevel>,
}

impl Volumes {
    /// Changes from which level on parts log whose names begin with `prefix`, or only looks: for the services of these kinds and on
    /// this machine, if any are named. All services of a machine are one process, which has one log.
    pub async fn log(
        &self,
        (binary, server): (Option<&str>, Option<&str>),
        (prefix, level): (&str, Option<LogLevel>),
    ) -> Result<Vec<Logging>> {
        const API: &str = "cinder-api";
        let up = Select::<Service>::new().all(&mut *self.db.read().await?).await?;
        let up: Vec<Service> = up.into_iter().filter(Service::is_up).collect();
        let services = up.iter().map(|service| (service.kind.word(), service.host.as_str()));
        let named = |(kind, host): &(&str, &str)| {
            binary.is_none_or(|binary| binary == *kind)
                && server.is_none_or(|server| server == *host || server == machine(host))
        };
        let services = [(API, self.settings.host.as_str())].into_iter().chain(services).filter(named);
        // A process without back ends takes no jobs, so only its own API can change its log.
        let is_reachable = |there: &str| there == self.settings.host || back_end(&up, there).is_ok();
        let services = services.filter(|(_, host)| server.is_some() || is_reachable(machine(host)));
        let services: Vec<(&str, &str)> = services.collect();
        let mut levels = BTreeMap::new();
        for there in services.iter().map(|(_, host)| machine(host)).collect::<BTreeSet<_>>() {
            let mut task = SetLog { prefix: prefix.into(), level, levels: BTreeMap::new() };
            if there == self.settings.host {
                task.apply(&self.log);
            } else {
                task = self.queue.call(&topic(back_end(&up, there)?), &task, PATIENCE).await?;
            }
            levels.insert(there, task.levels);
        }
        let logging = |(kind, host): (&str, &str)| Logging {
            binary: kind.into(),
            host: host.into(),
            levels: levels.get(machine(host)).cloned().unwrap_or_default(),
        };
        Ok(services.into_iter().map(logging).collect())
    }
}

/// Where a service runs, without the name of its back end.
fn machine(host: &str) -> &str {
    host.split_once('@').map_or(host, |(machine, _)| machine)
}

/// One that can be asked about its machine.
fn back_end<'s>(services: &'s [Service], there: &str) -> Result<&'s str> {
    let fits = |service: &&Service| service.kind == ServiceKind::Volume && machine(&service.host) == there;
    let found = services.iter().find(fits).map(|service| service.host.as_str());
    found.ok_or_else(|| Error::Unavailable(format!("No volume backend is available on host {there}.")))
}

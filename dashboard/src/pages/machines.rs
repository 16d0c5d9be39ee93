//! Machines: the nodes of the admin API and the hosts of the compute API, joined by name.

mod list;
pub mod maintenance;
mod outage;
mod page;

use std::collections::HashMap;
use std::time::Duration;

use askama::Template;
use axum::response::Redirect;
use http::StatusCode;
use serde::Deserialize;

pub use self::list::list;
pub use self::page::page;
use super::hosts::{HYPERVISORS, Host};
use super::servers::Samples;
use super::usage;
use crate::api::Service::{Admin, Nova};
use crate::api::encode;
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::{Text, t};
use crate::status::{self, Assessment, Usage};
use crate::ui::{Badge, Cell, Html, Link, Tone, scoped};

/// The nodes must be shown while the compute service is unwell.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A node, a host, or both.
pub struct Machine {
    pub name: String,
    pub node: Option<status::Machine>,
    pub host: Option<Host>,
    pub roles: Vec<Text>,
    has_failed_disk: bool,
}

/// All machines, the nodes first.
pub struct Fleet {
    pub assessment: Assessment,
    pub machines: Vec<Machine>,
    /// Why the hosts are missing.
    pub hosts_error: Option<Error>,
}

#[derive(Template)]
#[template(
    ext = "html",
    source = r#"<ul class="roles">{% for role in self.0 %}<li>{{ role }}</li>{% endfor %}</ul>"#
)]
struct Roles<'a>(&'a [Text]);

/// What a host says about itself and its servers.
#[derive(Deserialize)]
struct HostUsage {
    machine: Usage,
    servers: Samples,
}

/// `name` is that of a node or of a host.
pub fn href(name: &str) -> String {
    format!("/machines/{}", encode(name))
}

pub fn link(name: &str) -> Link {
    Link::new(name, href(name))
}

/// Earlier releases had these pages below `/hypervisors`.
pub async fn redirect(cx: Context) -> Redirect {
    Redirect::to(&scoped(href(cx.param("id")).trim_end_matches('/')))
}

/// Each host, with the name of its node if it has one.
async fn hosts(cx: &Context) -> Result<Vec<(Host, Option<String>)>> {
    if !cx.has(Nova) {
        return Ok(Vec::new());
    }
    let (hosts, nodes) = tokio::join!(
        HYPERVISORS.all::<Host>(cx, &[]),
        cx.fetch::<HashMap<String, String>>(Nova.get("/os-host-nodes"), "nodes")
    );
    let mut nodes = optional(nodes)?.unwrap_or_default();
    let with_node = |host: Host| {
        let node = nodes.remove(host.name());
        (host, node)
    };
    Ok(hosts?.into_iter().map(with_node).collect())
}

async fn host_usage(cx: &Context, host: &Host, period: &str) -> Result<HostUsage> {
    let call = Nova.get(format!("/os-host-metrics/{}", host.service.host)).query("period", period);
    usage::fetch(cx, call, "metrics").await
}

impl Fleet {
    /// Fails for a user who is no administrator.
    pub async fn get(cx: &Context) -> Result<Fleet> {
        let (assessment, hosts) = tokio::join!(
            cx.fetch::<Assessment>(Admin.get("/health"), ""),
            tokio::time::timeout(TIMEOUT, hosts(cx))
        );
        let late =
            |_| Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, t("The request timed out. Try again.")));
        Ok(match hosts.unwrap_or_else(late) {
            Ok(hosts) => Fleet::new(assessment?, hosts),
            Err(error) => Fleet { hosts_error: Some(error), ..Fleet::new(assessment?, Vec::new()) },
        })
    }

    fn new(assessment: Assessment, mut hosts: Vec<(Host, Option<String>)>) -> Fleet {
        let mut machines =
            Vec::from_iter(assessment.machines.iter().map(|it| Machine::of_node(it, &assessment)));

        // A node whose host was renamed also has the old host, which is down.
        hosts.sort_by_key(|(host, _)| !host.is_up());
        for (host, node) in hosts {
            let name = match (node.as_deref(), assessment.machines.as_slice()) {
                // The compute service does not record the name of a standalone node.
                (Some(""), [only]) => only.name.as_str(),
                (Some("") | None, _) => host.name(),
                (Some(node), _) => node,
            };
            let position = machines.iter().position(|it| it.name == name && it.host.is_none());
            let machine = match position {
                Some(position) => &mut machines[position],
                None => machines.push_mut(Machine::named(host.name())),
            };
            machine.roles.insert(0, t("Hypervisor"));
            machine.host = Some(host);
        }
        Fleet { assessment, machines, hosts_error: None }
    }

    /// By its own name, or by the name or the ID of its host.
    fn find(&self, key: &str) -> Option<&Machine> {
        let is_host =
            |it: &&Machine| it.host.as_ref().is_some_and(|host| host.name() == key || host.id.0 == key);
        self.machines.iter().find(|it| it.name == key).or_else(|| self.machines.iter().find(is_host))
    }
}

impl Machine {
    fn named(name: &str) -> Machine {
        Machine { name: name.to_owned(), node: None, host: None, roles: Vec::new(), has_failed_disk: false }
    }

    fn of_node(node: &status::Machine, assessment: &Assessment) -> Machine {
        let name = &node.name;
        let mut roles = Vec::from_iter((!node.devices.is_empty()).then_some(t("Storage")));
        for service in &assessment.services {
            let is_active = service.active.as_ref() == Some(name);
            roles.extend(match service.name.as_str() {
                "database" if is_active => Some(t("Database primary")),
                "database" if service.standbys.contains(name) => Some(t("Database standby")),
                "database" if service.members.contains(name) => Some(t("Database member")),
                "routers" if is_active => Some(t("Routers")),
                "address" if is_active => Some(t("Shared address")),
                _ => None,
            });
        }

        let has_failed_disk = assessment.disks.iter().any(|it| it.node == *name && it.problem.is_some());
        Machine { node: Some(node.clone()), roles, has_failed_disk, ..Machine::named(name) }
    }

    pub fn is_down(&self) -> bool {
        match &self.node {
            Some(node) => node.problem.is_some(),
            None => !self.runs_servers(),
        }
    }

    fn runs_servers(&self) -> bool {
        self.host.as_ref().is_some_and(Host::is_up)
    }

    pub fn status(&self) -> Badge {
        match &self.host {
            _ if self.is_down() => Badge::new(t("Down"), Tone::Bad),
            Some(host) if !host.is_up() => Badge::new(t("Hypervisor down"), Tone::Bad),
            _ if self.has_failed_disk => Badge::new(t("Disk failed"), Tone::Warning),
            Some(host) if host.is_disabled() => Badge::of("disabled"),
            _ => Badge::of("up"),
        }
    }

    fn roles_cell(&self) -> Cell {
        if self.roles.is_empty() { Cell::Empty } else { Cell::Markup(Html::of(&Roles(&self.roles))) }
    }

    /// `None` if the machine is down, or does not report its usage.
    async fn current_usage(&self, cx: &Context) -> Option<Usage> {
        match (&self.node, &self.host) {
            (Some(node), _) => node.usage.clone(),
            (None, Some(host)) if host.is_up() => Some(host_usage(cx, host, "now").await.ok()?.machine),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_host_belongs_to_its_node_whatever_its_name() {
        let machines = from_value(json!([{ "name": "n1", "devices": ["d1"] }, { "name": "store" }])).unwrap();
        let host = |name: &str, state: &str, node: Option<&str>| {
            let host =
                json!({ "id": format!("id-{name}"), "state": state, "service": { "id": "", "host": name } });
            (from_value(host).unwrap(), node.map(str::to_owned))
        };
        let hosts =
            vec![host("old", "down", Some("n1")), host("local", "up", Some("n1")), host("hv1", "up", None)];

        let fleet = Fleet::new(Assessment { machines, ..Assessment::default() }, hosts);
        let roles = |it: &Machine| Vec::from_iter(it.roles.iter().map(|role| role.translated())).join(", ");
        let shown =
            fleet.machines.iter().map(|it| format!("{} {}: {}", it.name, it.status().label, roles(it)));
        assert_eq!(
            Vec::from_iter(shown),
            ["n1 Up: Hypervisor, Storage", "store Up: ", "hv1 Up: Hypervisor", "old Down: Hypervisor"]
        );
        for key in ["n1", "local", "id-local"] {
            assert_eq!(fleet.find(key).unwrap().name, "n1");
        }
    }
}

//! The findings about volumes and servers.

use std::collections::BTreeMap;

use anyhow::Result;
use kodiak_service::db::{Database, row};
use kodiak_service::{brake, values};
use kodiak_volume::Volumes;
use serde::{Deserialize, Serialize};

use super::Facts;
use super::failover::Servers;
use crate::cleanup;
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::text::{count, printable};

/// Further volumes or servers with the same problem are not named.
const MAX_NAMED: usize = 20;

/// The parts of a running control plane that an assessment reads.
#[derive(Clone)]
pub struct CloudSource {
    pub database: Database,
    pub volumes: Option<Volumes>,
}

/// What one node has found.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Cloud {
    /// The same on all nodes that share the database.
    shared: Vec<Finding>,
    own: Vec<Finding>,
    /// `None` without the compute service, and up to release 0.4.0.
    servers: Option<Servers>,
    nodes_in_maintenance: Vec<String>,
}

impl CloudSource {
    /// Covers the services of other nodes too, so that a node that is down hides nothing.
    pub(super) async fn read(&self, settings: &Settings) -> Result<Cloud> {
        let mut cloud = Cloud::default();
        if self.database.is_damaged() {
            cloud.own.push(Code::DATABASE_DAMAGED.finding(format!(
                "{} is damaged and cannot be backed up. Stop the node and run `kodiak identity restore`",
                settings.database.file.display()
            )));
            return Ok(cloud);
        }

        let has_replica = self.volumes.as_ref().is_some_and(Volumes::has_database_replica);
        let is_database_local = settings.database.url.is_none() && !has_replica;
        let mut enable = "Add the volume service with `kodiak enable volume`. ";
        if self.database.has_table("volumes").await? {
            let risks = kodiak_volume::risks(&self.database).await?;
            enable = if risks.has_store { "" } else { "Add a backend with `kodiak enable volume-store`. " };
            for (backend, volumes) in risks.local_volumes {
                cloud.shared.push(Code::LOCAL_VOLUMES.finding(format!(
                    "Backend {backend} has {} without a replica. {enable}Run `kodiak volume move-to-store VOLUME`, \
                     or keep backups.",
                    count(volumes, "volume")
                )).about(backend));
            }
            for (backend, volumes) in risks.unserved_volumes {
                cloud.shared.push(Code::BACKEND_DOWN.finding(format!(
                    "Backend {backend} is down, so its {} cannot be used. Start its node, mount its storage, or undo a \
                     change of volume.host or [volume.backend] in kodiak.toml.",
                    count(volumes, "volume")
                )).about(backend));
            }
            for backend in risks.unknown_backends {
                cloud.shared.push(Code::LOCAL_VOLUMES.finding(format!(
                    "Backend {backend} runs an older release, so whether its volumes have replicas is unknown."
                )).about(backend));
            }
            for backend in risks.backends_with_write_logs.iter().filter(|_| is_database_local) {
                cloud.shared.push(Code::LOCAL_STATE.finding(format!(
                    "The latest writes to the attached volumes of {backend} are only in its node's data directory."
                )).about(backend));
            }
            cloud.add_schedules("volume", &risks.stopped_schedules);
        }

        if self.database.has_table("compute_servers").await? {
            cloud.add_servers(kodiak_compute::risks(&self.database).await?, enable);
            let availability = kodiak_compute::availability(&self.database).await?;
            cloud.servers = Some(Servers::new(availability, settings.cluster.folder.is_some()));
        }

        for what in brake::held(&self.database).await?.iter().take(MAX_NAMED) {
            cloud.shared.push(cleanup::held(&printable(what)));
        }

        if is_database_local {
            cloud.own.extend(self.local_state(settings).await?);
        }

        if let Some(volumes) = &self.volumes {
            for id in volumes.with_unstored_writes().await?.iter().take(MAX_NAMED) {
                cloud.own.push(Code::VOLUME_WRITES_PENDING.finding(format!(
                    "the last writes of detached volume {id} are only in its write log. Free space in the store"
                )).about(id));
            }
        }
        Ok(cloud)
    }

    /// What depends on an SQLite database that has no replica.
    async fn local_state(&self, settings: &Settings) -> Result<Option<Finding>> {
        let is_member = settings.cluster.folder.is_some();
        let is_at_risk = self.has_rows("volume_objects", "SELECT disk FROM volume_objects LIMIT 1").await?
            || is_member && self.has_rows("chunks", "SELECT id FROM chunks LIMIT 1").await?;
        let loss = if is_member { "volumes and images" } else { "recent changes to volumes" };
        let message = format!("{loss} would be lost with the SQLite database in its data directory");
        Ok(is_at_risk.then(|| Code::LOCAL_STATE.finding(message)))
    }

    async fn has_rows(&self, table: &str, sql: &'static str) -> Result<bool> {
        Ok(self.database.has_table(table).await?
            && row(&mut *self.database.read().await?, sql, values![]).await?.is_some())
    }
}

impl Cloud {
    /// `enable` is the advice to enable volumes, or is empty.
    fn add_servers(&mut self, risks: kodiak_compute::Risks, enable: &str) {
        if risks.local_servers > 0 {
            self.shared.push(Code::LOCAL_SERVER_DISKS.finding(format!(
                "The local disks of {} have no replica. {enable}Run `kodiak server move-to-store SERVER`, \
                 or keep backups.",
                count(risks.local_servers, "server")
            )));
        }
        self.add_schedules("server", &risks.stopped_schedules);
        self.shared.extend(risks.servers_without_lan.iter().take(MAX_NAMED).map(detached_host));
        self.nodes_in_maintenance.extend(risks.nodes_in_maintenance);
    }

    fn add_schedules(&mut self, kind: &str, stopped: &BTreeMap<String, String>) {
        for (id, reason) in stopped.iter().take(MAX_NAMED) {
            let message = format!("The backup schedule of {kind} {id} has stopped. {}", printable(reason));
            self.shared.push(Code::BACKUP_STOPPED.finding(message).about(id));
        }
        if stopped.len() > MAX_NAMED {
            let more = count(stopped.len() - MAX_NAMED, &format!("more {kind}"));
            self.shared.push(Code::BACKUP_STOPPED.finding(format!("Backups have stopped for {more}.")));
        }
    }
}

/// The findings of all nodes, without duplicates.
pub fn findings(nodes: &BTreeMap<String, Facts>, is_any_down: bool) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for (node, facts) in nodes {
        match &facts.cloud {
            None => {}
            Some(Ok(cloud)) => {
                for finding in &cloud.shared {
                    match findings
                        .iter_mut()
                        .find(|it| it.code == finding.code && it.message == finding.message)
                    {
                        // An older release sends no subject.
                        Some(known) => known.subject = known.subject.take().or(finding.subject.clone()),
                        None => findings.push(finding.clone()),
                    }
                }
                findings.extend(cloud.own.iter().map(|finding| finding.on_node(node)));
            }
            Some(Err(reason)) => findings.push(
                Code::STATE_UNKNOWN
                    .finding(format!(
                        "Node {node}: whether volumes and servers are protected is unknown ({reason})."
                    ))
                    .of_node(node),
            ),
        }
    }

    if is_any_down
        && nodes.values().all(|it| it.cloud.is_none())
        && nodes.values().any(|it| it.has_remote_database)
    {
        findings.push(Code::STATE_UNKNOWN.finding(
            "No running node has the database, so whether volumes and servers are protected is unknown.",
        ));
    }
    findings
}

/// The highly available servers, as the first node that could read them has found them.
pub(super) fn servers(nodes: &BTreeMap<String, Facts>) -> Option<Servers> {
    let found = nodes.values().find_map(|facts| facts.cloud.as_ref()?.as_ref().ok()?.servers.clone())?;
    Some(found.with_services(&nodes.iter().map(|(node, facts)| (node.as_str(), facts.services)).collect()))
}

/// Whether the database says so. It knows only nodes that run guests.
pub(super) fn is_in_maintenance(nodes: &BTreeMap<String, Facts>, name: &str) -> bool {
    let mut clouds = nodes.values().filter_map(|facts| facts.cloud.as_ref()?.as_ref().ok());
    clouds.any(|cloud| cloud.nodes_in_maintenance.iter().any(|node| node == name))
}

/// Whether one of the results of [`findings`] means that a single failed disk could lose data.
pub fn removes_margin(finding: &Finding) -> bool {
    [
        Code::LOCAL_VOLUMES,
        Code::LOCAL_STATE,
        Code::LOCAL_SERVER_DISKS,
        Code::VOLUME_WRITES_PENDING,
        Code::STATE_UNKNOWN,
    ]
    .into_iter()
    .any(|code| finding.is(code))
}

fn detached_host((host, servers): (&String, &Vec<String>)) -> Finding {
    let message = format!(
        "Host {host} is not attached to the LAN, but runs {} on it, such as {:?}. Run `kodiak lan attach` there.",
        count(servers.len(), "server"),
        servers[0]
    );
    Code::LAN_DISCONNECTED.finding(printable(&message)).about(host)
}

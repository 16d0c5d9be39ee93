//! What `kodiak status` reports about volumes.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use kodiak_service::db::{Connection, Database, Select, row};
use kodiak_service::{Result, values};
use serde_json::Value;

use super::schedules::{STOPPED_PREFIX, stop_messages};
use crate::model::{Service, ServiceKind};

/// True in the capabilities of a back end that keeps one copy of each volume, on its node's disks.
pub(super) const LOCAL_STORAGE: &str = "local_storage";

/// The volumes of the whole cloud that are at risk.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Risks {
    /// Whether any node has an `object` backend.
    pub has_store: bool,
    /// The number of volumes on each `file` or `lvm` back end that has any.
    pub local_volumes: BTreeMap<String, usize>,
    /// Back ends that have volumes, and whose release does not say where it keeps them.
    pub unknown_backends: Vec<String>,
    /// `object` back ends that have attached volumes and no peer, so that flushed writes go to a local log first.
    pub backends_with_write_logs: Vec<String>,
    /// The number of volumes on each back end that has stopped its heartbeats, unless a peer can take them over.
    pub unserved_volumes: BTreeMap<String, usize>,
    /// Why a volume's schedule creates no backups, by volume ID.
    pub stopped_schedules: BTreeMap<String, String>,
}

/// Reads the risks from the service's tables.
pub fn risks(database: &Database) -> BoxFuture<'_, Result<Risks>> {
    Box::pin(async move {
        let mut db = database.read().await?;
        let mut risks = Risks::default();
        let backends = Select::<Service>::new().equal("kind", ServiceKind::Volume).all(&mut db).await?;
        for backend in &backends {
            let is_local = backend.capabilities.get(LOCAL_STORAGE).and_then(Value::as_bool);
            let is_in_store = backend.location().is_some();
            risks.has_store |= is_in_store;
            let has_peer =
                backends.iter().any(|other| other.id != backend.id && other.shares_storage_with(backend));
            if has_peer || !is_in_store && is_local == Some(false) {
                continue;
            }

            let sql = match is_in_store {
                true => "SELECT COUNT(*) AS number FROM volumes WHERE host = $1 AND exported = 1",
                false => "SELECT COUNT(*) AS number FROM volumes WHERE host = $1",
            };
            let Some(found) = row(&mut db, sql, values![backend.pool()]).await? else { continue };
            let name = backend.host.clone();
            match found.get::<i64>("number")? {
                0 => {}
                _ if is_in_store => risks.backends_with_write_logs.push(name),
                _ if is_local.is_none() => risks.unknown_backends.push(name),
                number => _ = risks.local_volumes.insert(name, number as usize),
            }
        }

        risks.unserved_volumes = unserved_volumes(&mut db, &backends).await?;
        for message in stop_messages(&mut db).await? {
            let reason = message.user_message.trim_start_matches(STOPPED_PREFIX).to_owned();
            risks.stopped_schedules.insert(message.resource_id, reason);
        }
        Ok(risks)
    })
}

async fn unserved_volumes(db: &mut Connection, backends: &[Service]) -> Result<BTreeMap<String, usize>> {
    let is_served = |backend: &Service| {
        backend.is_up() || backends.iter().any(|peer| peer.is_up() && peer.shares_storage_with(backend))
    };

    let mut unserved = BTreeMap::new();
    for backend in backends.iter().filter(|backend| !is_served(backend)) {
        let sql = "SELECT COUNT(*) AS number FROM volumes WHERE host = $1";
        let Some(found) = row(db, sql, values![backend.pool()]).await? else { continue };
        if let number @ 1.. = found.get::<i64>("number")? {
            unserved.insert(backend.host.clone(), number as usize);
        }
    }
    Ok(unserved)
}

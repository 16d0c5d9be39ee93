//! Loads resources in the form that a mechanism driver applies.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use kodiak_service::Result;
use kodiak_service::db::{Connection, Record, Select};

use super::{having, links, rules_of, subnets_of, with_subnets};
use crate::model::{FloatingIp, Key, Kind, Network, Port, Router, SecurityGroup, Segment, Unit};

/// The units with these keys that exist, or all units. They are ordered by kind.
pub async fn load(db: &mut Connection, keys: Option<&[Key]>) -> Result<Vec<Unit>> {
    let mut units = Vec::new();
    let mut segments = HashMap::new();
    for network in of_kind::<Network>(db, keys, Kind::Network).await? {
        let segment = Arc::new(with_subnets(db, network).await?);
        segments.insert(segment.network.id.clone(), segment.clone());
        units.push(Unit::Network(segment));
    }
    for group in of_kind::<SecurityGroup>(db, keys, Kind::SecurityGroup).await? {
        let rules = rules_of(db, &[&group.id]).await?;
        units.push(Unit::SecurityGroup(group, rules));
    }
    for router in of_kind::<Router>(db, keys, Kind::Router).await? {
        let links = links(db, &router.id).await?;
        units.push(Unit::Router(router, links));
    }
    for port in of_kind::<Port>(db, keys, Kind::Port).await? {
        let segment = match segments.entry(port.network_id.clone()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(entry) => {
                // A network is deleted only after its ports, so this port is gone too.
                let Some(network) = Network::get(db, &port.network_id).await? else { continue };
                let subnets = subnets_of(db, &[&network.id]).await?;
                entry.insert(Arc::new(Segment { network, subnets })).clone()
            }
        };
        units.push(Unit::Port(port, segment));
    }
    units.extend(of_kind::<FloatingIp>(db, keys, Kind::FloatingIp).await?.into_iter().map(Unit::FloatingIp));
    Ok(units)
}

async fn of_kind<R: Record>(db: &mut Connection, keys: Option<&[Key]>, kind: Kind) -> Result<Vec<R>> {
    let Some(keys) = keys else { return Ok(Select::new().all(db).await?) };
    let ids: Vec<&str> = keys.iter().filter(|key| key.kind == kind).map(|key| key.id.as_str()).collect();
    having(db, "id", &ids).await
}

//! The type, physical network and segmentation id of a new network.

use kodiak_service::db::Write;
use kodiak_service::{Error, Result};

use super::support::{require, unsupported};
use crate::model::{Feature, IdRange, Network, NetworkType, conflict, invalid};
use crate::store::{self, backend};
use crate::{PhysicalNetwork, Settings};

const UNDERLAY_MTU: i64 = 1500;
/// Geneve with OVN's options takes 58 bytes of each frame.
const GENEVE_OVERHEAD: i64 = 58;
const VXLAN_OVERHEAD: i64 = 50;

/// The requested type, or else the type of project networks.
pub fn choose_type(settings: &Settings, requested: Option<NetworkType>) -> Result<NetworkType> {
    let overlay = settings.capabilities().overlay;
    let Some(chosen) = requested.or(overlay) else {
        return Err(unsupported(settings, "project networks. An administrator creates provider networks"));
    };
    match chosen {
        NetworkType::Flat => require(settings, true, Feature::Flat)?,
        NetworkType::Vlan => require(settings, true, Feature::Vlan)?,
        _ if overlay == Some(chosen) => {}
        _ => return Err(unsupported(settings, format!("{} networks", chosen.word()))),
    }
    Ok(chosen)
}

pub fn max_mtu(settings: &Settings, network: &Network) -> Result<i64> {
    Ok(match network.network_type {
        NetworkType::Geneve => UNDERLAY_MTU - GENEVE_OVERHEAD,
        NetworkType::Vxlan => UNDERLAY_MTU - VXLAN_OVERHEAD,
        NetworkType::Flat | NetworkType::Vlan => physical(settings, network)?.mtu.into(),
    })
}

fn physical<'a>(settings: &'a Settings, network: &Network) -> Result<&'a PhysicalNetwork> {
    let known = &settings.physical_networks;
    network.physical_network.as_ref().and_then(|name| known.get(name)).ok_or_else(|| {
        invalid(format!("provider:physical_network must be one of {:?}", known.keys().collect::<Vec<_>>()))
    })
}

/// Checks that the network's segment is free, and allocates its id if it has none.
pub async fn reserve(db: &mut Write, settings: &Settings, network: &mut Network) -> Result<()> {
    let place = network.physical_network.clone().unwrap_or_default();
    match (network.network_type, network.physical_network.is_some(), network.segmentation_id) {
        (NetworkType::Geneve, false, None) => {}
        (NetworkType::Geneve, ..) => {
            return Err(invalid("a geneve network takes no physical network or segmentation id"));
        }
        (NetworkType::Vxlan, true, _) => return Err(invalid("a vxlan network takes no physical network")),
        (NetworkType::Vxlan, ..) => {
            let taken = |id| conflict("TunnelIdInUse", format!("The VXLAN id {id} is in use."));
            choose_id(db, network, IdRange::VNIS, Some(settings.vnis), taken).await?;
        }
        (NetworkType::Vlan, ..) => {
            let pool = physical(settings, network)?.vlans;
            let taken =
                |id| conflict("VlanIdInUse", format!("Physical network {place} already has VLAN {id}."));
            choose_id(db, network, IdRange::VLANS, pool, taken).await?;
        }
        (NetworkType::Flat, _, Some(_)) => return Err(invalid("a flat network takes no segmentation id")),
        (NetworkType::Flat, ..) => {
            physical(settings, network)?;
            if store::networks_on(db, &place).await?.iter().any(|other| other.segmentation_id.is_none()) {
                let message = format!("Physical network {place} already has a flat network.");
                return Err(conflict("FlatNetworkInUse", message));
            }
        }
    }
    if !settings.supports(Feature::Isolation) && backend::count::<Network>(db).await? > 0 {
        return Err(unsupported(settings, Feature::Isolation));
    }
    Ok(())
}

/// Tries a random id, which a disconnected host is unlikely to still have. Reads all ids only if that one is taken.
async fn free_id(db: &mut Write, network: &Network, pool: IdRange) -> Result<i64> {
    let start = rand::random_range(pool.first..=pool.last);
    if !store::is_segment_in_use(db, network, start).await? {
        return Ok(start);
    }
    let used = store::segmentation_ids(db, network.network_type, network.physical_network.as_deref()).await?;
    pool.free_from(start, &used).ok_or_else(|| {
        let message = format!("All segmentation ids of {pool} are in use. Configure a larger range.");
        conflict("NoNetworkAvailable", message)
    })
}

async fn choose_id(
    db: &mut Write,
    network: &mut Network,
    valid: IdRange,
    pool: Option<IdRange>,
    taken: impl FnOnce(i64) -> Error,
) -> Result<()> {
    let id = match (network.segmentation_id, pool) {
        (Some(id), _) if store::is_segment_in_use(db, network, id).await? => return Err(taken(id)),
        (Some(id), _) if valid.contains(id) => id,
        (None, Some(pool)) => free_id(db, network, pool).await?,
        _ => {
            let IdRange { first, last } = valid;
            return Err(invalid(format!("provider:segmentation_id must be from {first} to {last}")));
        }
    };
    network.segmentation_id = Some(id);
    Ok(())
}

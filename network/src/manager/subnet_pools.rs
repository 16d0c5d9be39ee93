//! Subnet pools, from which subnets take prefixes that do not overlap.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::{Stored, Write};
use kodiak_service::fields::{Flag, Whole};
use serde::Deserialize;

use super::input::{nullable, set, set_flag, set_number};
use super::subnets::NewSubnet;
use super::{Actor, Managed, admit};
use crate::model::{
    Cidr, Meta, Resource, Subnet, SubnetPool, SubnetPoolId, bad_request, conflict, invalid, ipam,
};
use crate::store;

const MAX_PREFIXES: usize = 100;

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PoolRequest {
    prefixes: Option<Vec<Cidr>>,
    default_prefixlen: Option<Whole>,
    min_prefixlen: Option<Whole>,
    max_prefixlen: Option<Whole>,
    #[serde(deserialize_with = "nullable")]
    default_quota: Option<Option<Whole>>,
    shared: Option<Flag>,
    is_default: Option<Flag>,
}

#[async_trait]
impl Managed for SubnetPool {
    type Create = PoolRequest;
    type Update = PoolRequest;

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: PoolRequest) -> Result<SubnetPool> {
        let first = request.prefixes.iter().flatten().next();
        let first =
            first.ok_or_else(|| bad_request("EmptySubnetPoolPrefixList", "prefixes is empty.".into()))?;
        let (min, max) = if first.version() == 4 { (8, 32) } else { (64, 128) };
        let mut pool = SubnetPool {
            id: SubnetPoolId::random(),
            meta,
            ip_version: first.version(),
            prefixes: Stored::default(),
            default_prefixlen: request.min_prefixlen.map_or(min, |length| length.0),
            min_prefixlen: min,
            max_prefixlen: max,
            default_quota: None,
            shared: false,
            is_default: false,
        };
        let empty = pool.clone();
        pool.change(db, actor, &empty, request).await?;
        admit(db, pool).await
    }

    async fn change(
        &mut self,
        db: &mut Write,
        actor: &Actor,
        before: &Self,
        request: PoolRequest,
    ) -> Result<()> {
        set(&mut self.prefixes.0, request.prefixes.as_deref().map(Cidr::merge));
        set_number(&mut self.default_prefixlen, request.default_prefixlen);
        set_number(&mut self.min_prefixlen, request.min_prefixlen);
        set_number(&mut self.max_prefixlen, request.max_prefixlen);
        set(&mut self.default_quota, request.default_quota.map(|quota| quota.map(|quota| quota.0)));
        set_flag(&mut self.shared, request.shared);
        set_flag(&mut self.is_default, request.is_default);
        actor.require_if(self.shared != before.shared, "create_subnetpool:shared", self.project())?;
        actor.require_if(
            self.is_default != before.is_default,
            "create_subnetpool:is_default",
            self.project(),
        )?;
        check(self)?;
        if !before.prefixes.iter().all(|old| self.prefixes.iter().any(|new| new.covers(*old))) {
            let message = "The new prefixes must cover the existing ones.".into();
            return Err(bad_request("IllegalSubnetPoolPrefixUpdate", message));
        }
        if self.is_default
            && !before.is_default
            && store::default_pool(db, None, self.ip_version).await?.is_some()
        {
            return Err(invalid(format!("a default subnet pool for IPv{} already exists", self.ip_version)));
        }
        Ok(())
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        if store::subnets_from(db, &self.id).await?.is_empty() {
            return Ok(());
        }
        Err(bad_request(
            "SubnetPoolDeleteError",
            format!("Cannot delete subnet pool {}: it has subnets.", self.id),
        ))
    }
}

fn check(pool: &SubnetPool) -> Result<()> {
    if pool.prefixes.iter().any(|prefix| prefix.version() != pool.ip_version) {
        return Err(bad_request("PrefixVersionMismatch", "A subnet pool cannot mix IPv4 and IPv6.".into()));
    }
    let bits = if pool.ip_version == 4 { 32 } else { 128 };
    if ![1, pool.min_prefixlen, pool.default_prefixlen, pool.max_prefixlen, bits].is_sorted() {
        let message =
            format!("min_prefixlen, default_prefixlen and max_prefixlen must ascend from 1 to {bits}.");
        return Err(bad_request("IllegalSubnetPoolPrefixBounds", message));
    }
    if pool.prefixes.len() > MAX_PREFIXES {
        return Err(invalid(format!("a subnet pool has at most {MAX_PREFIXES} prefixes")));
    }
    if pool.default_quota.is_some_and(|quota| quota < 0) {
        return Err(invalid("default_quota must not be negative"));
    }
    Ok(())
}

/// The prefix of a new subnet, and the pool that it comes from.
pub(super) async fn choose_prefix(
    db: &mut Write,
    actor: &Actor,
    project: &str,
    request: &NewSubnet,
) -> Result<(Cidr, Option<SubnetPoolId>)> {
    let version = request.ip_version.map(|version| version.0);
    if request.cidr.is_some() && request.prefixlen.is_some() {
        return Err(invalid("cidr and prefixlen cannot be used together"));
    }
    let pool: Option<SubnetPool> = match (&request.subnetpool_id, request.use_default_subnetpool.0) {
        (Some(_), true) => {
            return Err(invalid("subnetpool_id and use_default_subnetpool cannot be used together"));
        }
        (Some(id), false) => Some(actor.find(db, id).await?),
        (None, true) => {
            let pool = store::default_pool(db, actor.scope(), version.unwrap_or(4)).await?;
            Some(pool.ok_or_else(|| invalid("there is no default subnet pool for this ip_version"))?)
        }
        (None, false) => None,
    };
    let cidr = match &pool {
        Some(pool) => take(db, pool, project, request).await?,
        None => request.cidr.ok_or_else(|| invalid("either cidr or subnetpool_id is required"))?,
    };
    if let Some(version) = version.filter(|version| *version != cidr.version()) {
        return Err(invalid(format!("{cidr} does not match ip_version {version}")));
    }
    Ok((cidr, pool.map(|pool| pool.id)))
}

async fn take(db: &mut Write, pool: &SubnetPool, project: &str, request: &NewSubnet) -> Result<Cidr> {
    let asked = request.cidr.map(|cidr| cidr.length().into()).or(request.prefixlen.map(|length| length.0));
    let (length, min, max) =
        (asked.unwrap_or(pool.default_prefixlen), pool.min_prefixlen, pool.max_prefixlen);
    let Some(length) = u8::try_from(length).ok().filter(|_| (min..=max).contains(&length)) else {
        return Err(invalid(format!("the pool allows prefix lengths from {min} to {max}, not {length}")));
    };
    let subnets = store::subnets_from(db, &pool.id).await?;
    let used: Vec<Cidr> = subnets.iter().map(|subnet| subnet.cidr).collect();
    let is_free = |cidr: &Cidr| {
        pool.prefixes.iter().any(|prefix| prefix.covers(*cidr))
            && !used.iter().any(|other| other.overlaps(*cidr))
    };
    let cidr = match request.cidr {
        Some(cidr) => Some(cidr).filter(is_free),
        None => ipam::free_prefix(&pool.prefixes, &used, length),
    };
    let message = format!("Subnet pool {} does not have the requested /{length} prefix free.", pool.id);
    let cidr = cidr.ok_or_else(|| conflict("SubnetAllocationError", message))?;
    let size =
        |cidr: Cidr| 2f64.powi(i32::from(cidr.host_bits()) - if pool.ip_version == 6 { 64 } else { 0 });
    let own =
        subnets.iter().filter(|subnet| subnet.project() == project).map(|subnet: &Subnet| size(subnet.cidr));
    let total = own.sum::<f64>() + size(cidr);
    if pool.default_quota.is_some_and(|quota| quota > 0 && total > quota as f64) {
        return Err(conflict(
            "SubnetPoolQuotaExceeded",
            format!("The quota of subnet pool {} is exceeded.", pool.id),
        ));
    }
    Ok(cidr)
}

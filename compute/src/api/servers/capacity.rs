//! Whether the network and volume services have room for the ports and volumes of new servers.
//!
//! Nothing is reserved. If another request takes the room first, the build fails.

use std::collections::BTreeMap;

use kodiak_service::quota::{Excess, UNLIMITED, Usage, nova};
use kodiak_service::{Error, Result};

use crate::Compute;
use crate::clients::volumes::Volumes;
use crate::clients::{Acting, Quota};
use crate::manager::create::size;
use crate::model::devices::{NewPort, NewVolume, PortSource};
use crate::model::server::Server;

/// The number of servers that fit so far.
struct Count {
    least: i64,
    most: i64,
}

impl Count {
    /// Each server takes `each` of `free`. Returns whether the least number fits.
    fn limit(&mut self, free: i64, each: i64) -> bool {
        self.most = self.most.min(free / each);
        self.most >= self.least
    }

    fn limit_by_quota(&mut self, name: &str, quota: Option<&Quota>, each: i64) -> Result<()> {
        match quota {
            Some(&Quota { limit, used }) if limit != UNLIMITED && !self.limit(limit - used, each) => {
                let usage = Usage { name: name.to_owned().into(), limit, used };
                Err(nova(&[Excess { usage, asked: each * self.least }]))
            }
            _ => Ok(()),
        }
    }
}

/// How many copies of `server` fit, from `least` to `most`.
pub async fn count(compute: &Compute, server: &Server, least: i64, most: i64) -> Result<i64> {
    let mut count = Count { least, most };
    let ports = server.details.nics_in_binding_order().filter_map(|nic| match &nic.source {
        PortSource::New(new) => Some(new),
        PortSource::Existing(_) => None,
    });
    let ports: Vec<&NewPort> = ports.collect();
    if !ports.is_empty() {
        let networks = compute.clients.networks()?;
        let quota = networks.port_quota(&server.project_id).await?;
        count.limit_by_quota("ports", Some(&quota), size(ports.len()))?;
        count.most = networks.check_ports(server, &ports, (count.least, count.most)).await?;
    }
    let volumes: Vec<&NewVolume> = server.details.volumes.iter().filter_map(|it| it.new.as_ref()).collect();
    if !volumes.is_empty() {
        limit_by_volumes(compute, server, &volumes, &mut count).await?;
    }
    Ok(count.most)
}

/// Refuses a new volume for an existing server if it exceeds a quota.
pub async fn check_volume(compute: &Compute, server: &Server, new: &NewVolume) -> Result<()> {
    limit_by_volumes(compute, server, &[new], &mut Count { least: 1, most: 1 }).await
}

async fn limit_by_volumes(
    compute: &Compute,
    server: &Server,
    new: &[&NewVolume],
    count: &mut Count,
) -> Result<()> {
    let volumes = compute.clients.volumes()?;
    let quotas = volumes.quotas(&server.project_id).await?;
    let mut wanted: BTreeMap<String, i64> = BTreeMap::new();
    for volume in new {
        let largest = quotas.get("per_volume_gigabytes").map_or(UNLIMITED, |quota| quota.limit);
        if largest != UNLIMITED && volume.size > largest {
            return Err(Error::Refused(format!(
                "Quota exceeded for per_volume_gigabytes: Requested {}, but the limit is {largest}",
                volume.size
            )));
        }
        let kind = volume_type(compute, volumes, server, volume).await?.map(|name| format!("_{name}"));
        for suffix in kind.iter().map(String::as_str).chain([""]) {
            *wanted.entry(format!("volumes{suffix}")).or_default() += 1;
            *wanted.entry(format!("gigabytes{suffix}")).or_default() += volume.size;
        }
    }
    wanted.iter().try_for_each(|(name, each)| count.limit_by_quota(name, quotas.get(name), *each))
}

/// The name of the type that the volume will have, unless its source decides it. The build acts as a member of the
/// server's project, who may see less than the caller.
async fn volume_type(
    compute: &Compute,
    volumes: &Volumes,
    server: &Server,
    volume: &NewVolume,
) -> Result<Option<String>> {
    let missing = |what: &str, id: &str| {
        Error::invalid(format!("{what} {id} could not be found in project {}.", server.project_id))
    };
    if let (Some(id), None) = (&volume.snapshot_id, &volume.backup_id) {
        volumes.snapshot(Acting::OwnerOf(server), id).await?.ok_or_else(|| missing("Snapshot", id))?;
    }
    let mut kind = volume.volume_type.clone();
    if let (None, Some(id)) = (&kind, &volume.image) {
        let image = compute.clients.images.get(Acting::Service, id).await?;
        kind = image.and_then(|image| image.properties().remove("cinder_img_volume_type"));
    }
    let kind = match kind.as_deref() {
        None if volume.snapshot_id.is_some() => return Ok(None),
        None | Some("") => "default",
        Some(kind) => kind,
    };
    volumes.type_name(server, kind).await?.map(Some).ok_or_else(|| missing("Volume type", kind))
}

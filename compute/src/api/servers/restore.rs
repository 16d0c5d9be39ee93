//! Gives a server that is created from a backup the settings of the original, where the request has none of its own.

use kodiak_service::db::Record;
use kodiak_service::fields::Pairs;
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::json;

use super::availability::is_in_store;
use super::nics::{self, GroupReference};
use crate::api::call::Call;
use crate::api::fields::{self, Description, Name, Tag, last_segment};
use crate::model::devices::{NicMapping, PortSource};
use crate::model::project::ServerGroup;
use crate::model::restore_point::{SETTINGS, Settings, is_backup};
use crate::model::server::Server;
use crate::{Compute, store};

/// Bounds the requests that an edited backup can cause.
const MAX_GROUPS: usize = 100;

fn invalid(error: impl std::fmt::Display) -> Error {
    Error::invalid(format!("The backup's image property {SETTINGS} is invalid: {error}. Unset it."))
}

/// The recorded settings, if `image` is a backup that the caller's project owns.
pub async fn settings(compute: &Compute, call: &Call, image: Option<&str>) -> Result<Settings> {
    let Some(reference) = image.filter(|it| !it.is_empty()) else { return Ok(Settings::default()) };
    let project = call.project()?;
    let image = compute.clients.images.get(call.acting(), last_segment(reference)).await?;
    let own = image.filter(|image| image.owner.as_deref() == Some(project));
    let properties = own.map(|image| image.properties()).filter(is_backup).unwrap_or_default();
    serde_json::from_str(properties.get(SETTINGS).map_or("{}", String::as_str)).map_err(invalid)
}

/// Skips a server group, zone or volume type that no longer exists.
pub async fn apply(compute: &Compute, call: &Call, server: &mut Server, saved: &Settings) -> Result<()> {
    let mut metadata = Pairs::deserialize(json!(saved.metadata)).map_err(invalid)?.0;
    metadata.extend(server.details.metadata.clone());
    super::labels::permit_schedule(call, &server.project_id, &server.details.metadata, &metadata)?;
    server.details.metadata = metadata;
    server.config_drive |= saved.config_drive;
    if server.details.tags.is_empty() {
        server.details.tags = fields::tags(Vec::<Tag>::deserialize(json!(saved.tags)).map_err(invalid)?)?;
    }
    if let (None, Some(text)) = (&server.description, &saved.description) {
        server.description = Some(Description::try_from(text.clone()).map_err(invalid)?.0);
    }
    if let (None, Some(key)) = (&server.details.key, &saved.key) {
        Name::try_from(key.name.clone()).map_err(invalid)?;
        server.details.key = Some(key.clone());
    }

    if let (None, Some(id)) = (&server.group_id, &saved.group) {
        let group = ServerGroup::get(&mut *compute.db.read().await?, id).await?;
        server.group_id = group.filter(|group| group.project_id == server.project_id).map(|_| id.clone());
    }
    if let (None, None, Some(zone)) = (&server.zone, &server.details.placement.host, &saved.zone) {
        let hosts = store::hosts::states(&mut *compute.db.read().await?).await?;
        server.zone = hosts.iter().any(|host| host.zone() == zone).then(|| zone.clone());
        server.details.placement.zone = server.zone.clone();
    }

    // A volume can be in the store although its type allows other backends.
    let needs_store = server.details.is_highly_available();
    let mut mappings = server.details.volumes.clone();
    for mapping in &mut mappings {
        if let Some(new) = &mut mapping.new
            && new.volume_type.is_none()
            && let Some(id) = &new.backup_id
            && let Some(backup) = compute.clients.volumes()?.backup(call.acting(), id).await?
            && let Some(kind) = saved.volume_types.get(&*backup.volume_id)
            && let Some(kind) = compute.clients.volumes()?.type_name(server, kind).await?
            && (!needs_store || is_in_store(compute.clients.volumes()?, &kind).await?)
        {
            new.volume_type = Some(kind);
        }
    }
    server.details.volumes = mappings;
    Ok(())
}

/// The NICs of a new server. If the request names no security groups, each new port gets the recorded ones.
pub async fn resolve_nics(
    compute: &Compute,
    call: &Call,
    mut request: nics::Request,
    saved: &Settings,
) -> Result<Vec<NicMapping>> {
    if !request.groups.is_empty() {
        return nics::resolve(compute, call, request).await;
    }
    let common = existing_groups(compute, call, &saved.security_groups).await?;
    request.groups = common.into_iter().map(|name| GroupReference { name }).collect();

    let mut resolved = nics::resolve(compute, call, request).await?;
    for nic in &mut resolved {
        if let PortSource::New(new) = &mut nic.source
            && let Some(ids) = saved.groups_by_network.get(&*new.network)
        {
            new.security_groups = existing_groups(compute, call, ids).await?;
        }
    }
    Ok(resolved)
}

async fn existing_groups(compute: &Compute, call: &Call, ids: &[String]) -> Result<Vec<String>> {
    let mut groups = Vec::new();
    let Ok(networks) = compute.clients.networks() else { return Ok(groups) };
    for id in ids.iter().take(MAX_GROUPS) {
        let group = found(networks.find_security_group(call.acting(), call.project()?, id).await)?;
        groups.extend(group.map(|group| group.id));
    }
    Ok(groups)
}

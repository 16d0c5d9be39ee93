//! `POST /servers`

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::LOCATION;
use http::{HeaderMap, StatusCode};
use kodiak_service::call::of;
use kodiak_service::db::Connection;
use kodiak_service::fields::{Flag, Pairs, Whole};
use kodiak_service::once::{Answer, IDEMPOTENCY_KEY, Idempotent};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::boot::{self, BlockDevice};
use super::labels::{check_schedule_quota, permit_schedule};
use super::nics::{self, GroupReference, RequestedNetworks};
use super::{Basics, availability, capacity, restore, upgrade, view};
use crate::agent::ADMIN_PASSWORD;
use crate::api::call::Call;
use crate::api::fields::{
    self, Description, DiskConfig, Hostname, Name, Password, Reference, Tag, UserData, referenced,
};
use crate::api::flavors;
use crate::api::versions::{REQUESTED_HOST, TAGS_AT_CREATE};
use crate::api::view::Link;
use crate::manager::create::Order;
use crate::model::action::Failure;
use crate::model::guest::ServerId;
use crate::model::hardware::fixed_disks;
use crate::model::project::ServerGroup;
use crate::model::requirements::check_flavor;
use crate::model::server::{Details, Placement, Server};
use crate::model::state::VmState;
use crate::model::{GroupId, Metadata};
use crate::{Compute, store};

/// The most servers of one request, which are created in one transaction.
const MAX_COUNT: i64 = 100;
/// The most servers that one scheduler hint names.
const MAX_HINTED: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Create {
    server: NewServer,
    #[serde(rename = "os:scheduler_hints", alias = "OS-SCH-HNT:scheduler_hints")]
    hints: Option<Hints>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewServer {
    name: Name,
    #[serde(rename = "flavorRef")]
    flavor: Reference,
    #[serde(rename = "imageRef")]
    image: Option<String>,
    block_device_mapping_v2: Option<Vec<BlockDevice>>,
    #[serde(rename = "kodiak:root_disk")]
    root_disk: Option<RootDisk>,
    #[serde(rename = "kodiak:firmware")]
    firmware: Option<String>,
    networks: Option<RequestedNetworks>,
    security_groups: Option<Vec<GroupReference>>,
    key_name: Option<Name>,
    user_data: Option<UserData>,
    #[serde(rename = "adminPass")]
    admin_password: Option<Password>,
    config_drive: Option<Flag>,
    metadata: Option<Pairs>,
    tags: Option<Vec<Tag>>,
    availability_zone: Option<String>,
    host: Option<String>,
    hypervisor_hostname: Option<String>,
    min_count: Option<Whole>,
    max_count: Option<Whole>,
    return_reservation_id: Option<Flag>,
    description: Option<Description>,
    hostname: Option<Hostname>,
    #[serde(rename = "accessIPv4")]
    access_ipv4: Option<String>,
    #[serde(rename = "accessIPv6")]
    access_ipv6: Option<String>,
    #[serde(rename = "OS-DCF:diskConfig")]
    disk_config: Option<DiskConfig>,
    personality: Option<Vec<Value>>,
    trusted_image_certificates: Option<Vec<Value>>,
    /// The list of the first version of this API.
    block_device_mapping: Option<Vec<Value>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum RootDisk {
    Store,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct Hints {
    group: Option<GroupId>,
    same_host: Option<Servers>,
    different_host: Option<Servers>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "must be a server id or a list of them")]
enum Servers {
    One(ServerId),
    Many(Vec<ServerId>),
}

/// The servers of the hint `name`. The scheduler would ignore one that is not the project's or that gets no host.
async fn hinted(
    db: &mut Connection,
    project: &str,
    name: &str,
    servers: Option<Servers>,
) -> Result<Vec<ServerId>> {
    let ids = match servers {
        Some(Servers::One(id)) => vec![id],
        Some(Servers::Many(ids)) => ids,
        None => Vec::new(),
    };
    if ids.len() > MAX_HINTED {
        return Err(Error::invalid(format!("The hint {name} can name at most {MAX_HINTED} servers.")));
    }
    for id in &ids {
        let server = found(store::servers::get(db, id).await)?.filter(|server| server.project_id == project);
        let problem = match server {
            None => "is not in this project",
            Some(it) if name == "same_host" && it.host.is_none() && it.vm_state != VmState::Building => {
                "has no host"
            }
            Some(_) => continue,
        };
        return Err(Error::invalid(format!("The hint {name} names server {id}, which {problem}.")));
    }
    Ok(ids)
}

#[derive(Serialize)]
struct CreatedView<'a> {
    id: &'a ServerId,
    links: [Link; 2],
    #[serde(rename = "OS-DCF:diskConfig")]
    disk_config: &'static str,
}

/// Refuses a list that would have no effect, unless it is empty.
pub fn refuse_unsupported(name: &str, sent: &Option<Vec<Value>>, alternative: &str) -> Result<()> {
    match sent {
        Some(list) if !list.is_empty() => {
            Err(Error::invalid(format!("{name} is not supported. {alternative}")))
        }
        _ => Ok(()),
    }
}

/// Keeps an `adminPass`. It reaches the guest only on a config drive, so the server gets one.
pub fn set_admin_password(compute: &Compute, server: &mut Server, password: Option<Password>) -> Result<()> {
    server.config_drive |= password.is_some();
    let encrypted = password.map(|password| compute.vault.seal(ADMIN_PASSWORD, password.0.as_bytes()));
    server.details.encrypted_admin_password = encrypted.transpose()?;
    Ok(())
}

pub async fn create(
    State(compute): State<Compute>,
    call: Call,
    headers: HeaderMap,
    request: Idempotent<Create>,
) -> Result<Response> {
    call.permit_creation()?;
    let Create { server: new, hints } = request.body;
    let min_count = new.min_count.map_or(1, |count| count.0);
    let max_count = new.max_count.map_or(min_count, |count| count.0);
    if min_count < 1 || max_count < min_count || min_count > MAX_COUNT {
        return Err(Error::invalid(format!(
            "min_count must be from 1 to {MAX_COUNT}, and at most max_count."
        )));
    }
    let wants_reservation = new.return_reservation_id.unwrap_or_default().0;
    // The schedule that a backup has recorded never blocks its restore. If it does not fit, `protection` warns.
    let requested = new.metadata.as_ref().map(|pairs| pairs.0.clone()).unwrap_or_default();
    let checked = async {
        let template = template(&compute, &call, new, hints.unwrap_or_default(), max_count > 1).await?;
        if fixed_disks(&template.details.image_properties) > 1 {
            let mut db = compute.db.read().await?;
            upgrade::check_control_nodes(&mut db, "use an image with hw_fixed_disks").await?;
        }
        let max_count = capacity::count(&compute, &template, min_count, max_count.min(MAX_COUNT)).await?;
        let count = usize::try_from(max_count).map_err(Error::internal)?;
        check_schedule_quota(&compute, &template, &Metadata::new(), &requested, count).await?;
        Result::Ok((template, max_count))
    };
    let (template, max_count) = match checked.await {
        // A repeated request finds its own ports and volumes in use, and must still get the first response.
        Err(error) if headers.contains_key(IDEMPOTENCY_KEY) => {
            let failure = Failure::unless_transient(error)?;
            let first =
                request.once.run(&compute.db, failure, |it, _| Box::pin(async { Err(it.clone().into()) }));
            return Ok(respond(&call, first.await?));
        }
        checked => checked?,
    };
    let body = match wants_reservation {
        true => json!({ "reservation_id": template.reservation_id }),
        false => {
            let (id, disk_config) = (&template.id, view::disk_config(&template));
            json!({ "server": CreatedView { id, links: call.links("servers", id), disk_config } })
        }
    };
    let order = Order { actor: call.actor(), queue: compute.queue.clone(), template, min_count, max_count };
    let placed = request.once.run(&compute.db, (order, Json(body)), |(order, body), db| {
        Box::pin(async move { order.place(db).await.map(|()| (StatusCode::ACCEPTED, body.clone())) })
    });
    Ok(respond(&call, placed.await?))
}

fn respond(call: &Call, (status, body): Answer) -> Response {
    let location = body["server"]["id"].as_str().map(|id| [(LOCATION, call.url("servers", id))]);
    (status, location, body).into_response()
}

/// The server that the request describes, with everything that it refers to checked.
async fn template(
    compute: &Compute,
    call: &Call,
    new: NewServer,
    hints: Hints,
    is_many: bool,
) -> Result<Server> {
    refuse_unsupported("personality", &new.personality, "Use user_data.")?;
    refuse_unsupported("trusted_image_certificates", &new.trusted_image_certificates, "Leave it out.")?;
    refuse_unsupported("block_device_mapping", &new.block_device_mapping, "Use block_device_mapping_v2.")?;
    call.accepts(TAGS_AT_CREATE, "tags", &new.tags)?;
    if is_many && new.hostname.is_some() {
        return Err(Error::invalid("A hostname cannot be given to more than one server."));
    }
    let (project, mut db) = (call.project()?, compute.db.read().await?);
    let flavor = referenced(flavors::visible_or_custom(&mut db, call, &new.flavor.id()).await)?;
    let mut details = Details::new(flavor);
    check_flavor(&details.flavor)?;
    if let Some(name) = &new.key_name {
        details.key =
            Some(referenced(store::credentials::keypair(&mut db, call.user(), &name.0).await)?.into());
    }
    if let Some(id) = &hints.group {
        let group = referenced(store::get::<ServerGroup>(&mut db, "server group", id).await)?;
        if group.project_id != project {
            return referenced(Err(Error::not_found("server group", &**id)));
        }
    }
    let same_host = hinted(&mut db, project, "same_host", hints.same_host).await?;
    let different_host = hinted(&mut db, project, "different_host", hints.different_host).await?;
    drop(db);
    details.placement = Placement { same_host, different_host, ..placement(compute, call, &new).await? };
    let metadata = new.metadata.unwrap_or_default().0;
    permit_schedule(call, project, &details.metadata, &metadata)?;
    details.metadata = metadata;
    details.tags = fields::tags(new.tags.unwrap_or_default())?;
    details.user_data = new.user_data.map(|data| data.0).filter(|data| !data.is_empty());
    let mut server = Server::new(project, call.user(), &new.name.0, details);
    server.group_id = hints.group;
    server.reservation_id = format!("r-{}", hex::encode(rand::random::<[u8; 4]>()));
    server.config_drive = new.config_drive.map_or(compute.settings.config_drive, |flag| flag.0);
    set_admin_password(compute, &mut server, new.admin_password)?;
    let NewServer { description, hostname, access_ipv4, access_ipv6, disk_config, .. } = new;
    let description = description.map(Some);
    Basics { name: None, description, hostname, access_ipv4, access_ipv6, disk_config }
        .apply(call, &mut server)?;

    let saved = restore::settings(compute, call, new.image.as_deref()).await?;
    let devices = new.block_device_mapping_v2.unwrap_or_default();
    let disks = boot::Request { image: new.image, devices, firmware: new.firmware, is_many };
    boot::add_disks(compute, call, &mut server, disks).await?;
    restore::apply(compute, call, &mut server, &saved).await?;
    if let Some(RootDisk::Store) = new.root_disk {
        availability::store_root(compute, &mut server).await?;
    }
    availability::prepare(compute, &mut server).await?;
    flavors::check_custom(&mut *compute.db.read().await?, call, &server, &server.details.flavor).await?;
    let groups = new.security_groups.unwrap_or_default();
    let requested = nics::Request { networks: new.networks, groups, is_many };
    server.details.nics = restore::resolve_nics(compute, call, requested, &saved).await?;
    Ok(server)
}

/// The zone and host that were asked for. `availability_zone` may be `ZONE:HOST:NODE`.
async fn placement(compute: &Compute, call: &Call, new: &NewServer) -> Result<Placement> {
    let named = [new.host.as_deref(), new.hypervisor_hostname.as_deref()];
    call.accepts(REQUESTED_HOST, "host", &named[0].or(named[1]))?;
    let mut parts = new.availability_zone.iter().flat_map(|zone| zone.split(':'));
    let zone = parts.next().filter(|zone| !zone.is_empty());
    let hosts: Vec<&str> = parts.filter(|host| !host.is_empty()).chain(named.into_iter().flatten()).collect();
    let host = hosts.first().copied();
    if hosts.iter().any(|other| Some(*other) != host) {
        return Err(Error::invalid(format!(
            "host, hypervisor_hostname and availability_zone name different hosts: {}. Name one.",
            hosts.join(", ")
        )));
    }
    let placement =
        Placement { zone: zone.map(Into::into), host: host.map(Into::into), ..Placement::default() };
    check_placement(compute, call, &placement).await.map(|()| placement)
}

pub async fn check_placement(compute: &Compute, call: &Call, placement: &Placement) -> Result<()> {
    if placement.zone.is_none() && placement.host.is_none() {
        return Ok(());
    }
    let states = store::hosts::states(&mut *compute.db.read().await?).await?;
    if let Some(host) = &placement.host {
        call.context.permit_as(
            "os_compute_api:servers:create:forced_host",
            &of(call.project().unwrap_or_default()),
        )?;
        if !states.iter().any(|state| state.host.name == *host) {
            return Err(Error::invalid(format!("Compute host {host} could not be found.")));
        }
    }
    match &placement.zone {
        Some(zone) if !states.iter().any(|state| state.zone() == zone) => {
            Err(Error::invalid(format!("The availability zone {zone} is not available.")))
        }
        _ => Ok(()),
    }
}

//! The actions that give a server another image or flavor: rebuild, rescue and resize.

use axum::response::Response;
use http::StatusCode;
use kodiak_service::fields::{Flag, Pairs, given};
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::Value;

use super::actions::Request;
use super::boot::{
    base_image, bootable_image, check_fit, check_is_disk, check_properties, check_zero_disk, properties,
};
use super::create::{refuse_unsupported, set_admin_password};
use super::labels::{check_metadata, check_schedule_quota, permit_schedule};
use super::rollback::{self, Scope};
use super::view::{self, Purpose};
use super::{Basics, upgrade};
use crate::api::fields::{
    Description, DiskConfig, Hostname, Name, Password, Reference, UserData, referenced,
};
use crate::api::flavors;
use crate::api::versions::{NO_PERSONALITY, REBUILD_KEY, REIMAGE_VOLUME, RESCUE_VOLUME_BACKED};
use crate::api::view::{Envelope, empty, wrap_as};
use crate::clients::images::Image;
use crate::manager::moves::Mover;
use crate::manager::workflow::{admit, inventory};
use crate::model::disk_plan::{Rollback, growing_root};
use crate::model::flavor::Flavor;
use crate::model::guest::{BaseImage, Inventory};
use crate::model::hardware::{CURRENT, Features, fixed_disks};
use crate::model::plan::{self, NewRoot};
use crate::model::requirements::check_flavor;
use crate::model::server::Server;
use crate::model::state::Verb;
use crate::model::{Metadata, gibibytes};
use crate::store;
use crate::store::quotas::QUOTAS;

/// A rescue disk may have this size even if the server's own disk is smaller. The scheduler does not count it.
const RESCUE_GIB: i64 = 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rebuild {
    #[serde(rename = "imageRef")]
    image: String,
    name: Option<Name>,
    #[serde(default, deserialize_with = "given")]
    description: Option<Option<Description>>,
    hostname: Option<Hostname>,
    #[serde(rename = "accessIPv4")]
    access_ipv4: Option<String>,
    #[serde(rename = "accessIPv6")]
    access_ipv6: Option<String>,
    #[serde(rename = "OS-DCF:diskConfig")]
    disk_config: Option<DiskConfig>,
    metadata: Option<Pairs>,
    #[serde(rename = "adminPass")]
    admin_password: Option<Password>,
    #[serde(default, deserialize_with = "given")]
    key_name: Option<Option<Name>>,
    #[serde(default, deserialize_with = "given")]
    user_data: Option<Option<UserData>>,
    preserve_ephemeral: Option<Flag>,
    personality: Option<Vec<Value>>,
    trusted_image_certificates: Option<Vec<Value>>,
}

/// What a rebuild writes to the root disk. Old microversions leave a root volume as it is.
async fn new_root(
    Request { compute, call, server, .. }: &Request,
    image: &Image,
) -> Result<Option<BaseImage>> {
    let Some(volume) = server.details.root_volume().and_then(|root| root.volume.as_ref()) else {
        return base_image(image).map(Some);
    };
    let volume = compute.clients.volumes()?.get(call.acting(), volume).await?;
    let volume = volume.ok_or_else(|| Error::Conflict("The server's root volume is gone.".into()))?;
    if !call.has(REIMAGE_VOLUME) {
        return match volume.volume_image_metadata.get("image_id").is_some_and(|id| *id == *image.id) {
            true => Ok(None),
            false => Err(Error::invalid(format!(
                "Another image for a root volume requires microversion {REIMAGE_VOLUME}."
            ))),
        };
    }
    check_is_disk(image)?;
    let virtual_size = image.virtual_size.or(image.size).unwrap_or(0);
    if virtual_size == 0 || gibibytes(virtual_size).max(image.min_disk) > volume.size || volume.multiattach {
        let why = "the image is empty or too large for it, or the volume is multiattach";
        return Err(Error::invalid(format!(
            "Volume {} cannot be rebuilt from image {}: {why}.",
            volume.id, image.id
        )));
    }
    Ok(Some(BaseImage {
        id: image.id.clone(),
        format: image.disk_format.clone().unwrap_or_default(),
        virtual_size,
    }))
}

/// A rebuild gives the server the newest hardware that its host has.
pub fn check_rebuild_fit(
    server: &Server,
    host: &Inventory,
    properties: &Metadata,
    root: Option<&BaseImage>,
) -> Result<()> {
    let version = if server.host.is_some() { host.hardware_version } else { CURRENT };
    root.map_or(Ok(()), |image| check_iso(host, image))?;
    if server.host.is_some() && fixed_disks(properties) > 1 {
        upgrade::check_host(host, "use an image with hw_fixed_disks")?;
    }
    // The server must still start after an upgrade of its host.
    Features::check(CURRENT, properties, &server.details.flavor)?;
    match check_fit(version, &server.details.flavor, properties, root)?.tpm {
        Some(_) if !host.has_tpm => Err(Error::invalid(
            "The image asks for a TPM, and the server's host lacks swtpm. Create a new server.",
        )),
        _ => Ok(()),
    }
}

fn check_iso(host: &Inventory, image: &BaseImage) -> Result<()> {
    match image.is_iso() && host.hardware_version == 0 {
        true => Err(Error::invalid("The server's host cannot boot an ISO image. Use a raw or qcow2 image.")),
        false => Ok(()),
    }
}

/// The state of a TPM and the keys for Secure Boot are created with the server.
pub fn check_same_security(own: &Features, new: &Features, what: &str) -> Result<()> {
    match (own.tpm, own.secure_boot) == (new.tpm, new.secure_boot) {
        true => Ok(()),
        false => Err(Error::invalid(format!(
            "The {what} would change the server's TPM (hw_tpm_version, hw_tpm_model) or Secure Boot (os_secure_boot). \
             Choose one with the same settings."
        ))),
    }
}

/// A rescue image may do without the server's TPM and Secure Boot, but cannot add them.
fn check_rescue_image(server: &Server, host: &Inventory, properties: &Metadata) -> Result<()> {
    let (details, own) = (&server.details, server.details.features());
    let new =
        check_properties(details.hardware_version.min(host.hardware_version), &details.flavor, properties)?;
    let insists =
        properties.get("os_secure_boot").is_some_and(|policy| policy.eq_ignore_ascii_case("required"));
    let new = Features { tpm: new.tpm.or(own.tpm), secure_boot: own.secure_boot || insists, ..new };
    check_same_security(&own, &new, "rescue image")
}

fn with_firmware(server: &Server, image: &Image) -> Metadata {
    let mut properties = properties(image);
    if let Some(firmware) = &server.details.firmware {
        properties.entry("hw_firmware_type".into()).or_insert_with(|| firmware.clone());
    }
    properties
}

/// The snapshot of a volume-backed server has no data of its own, so a rebuild from it is a rollback.
async fn as_rollback(request: &Request, image: &Image) -> Result<Option<Rollback>> {
    match image.size == Some(0)
        && request.call.has(REIMAGE_VOLUME)
        && super::restore_points::is_of(&request.server, image)
    {
        true => rollback::resolve(request, image, Scope::RootDisk).await.map(Some),
        false => Ok(None),
    }
}

pub async fn rebuild(request: &Request) -> Result<Response> {
    let (Request { compute, call, .. }, new) = (request, request.parameters::<Rebuild>()?);
    refuse_unsupported("personality", &new.personality, "Use user_data.")?;
    refuse_unsupported("trusted_image_certificates", &new.trusted_image_certificates, "Leave it out.")?;
    call.accepts(REBUILD_KEY, "key_name", &new.key_name)?;
    call.accepts(NO_PERSONALITY, "user_data", &new.user_data)?;
    if new.preserve_ephemeral.unwrap_or_default().0 {
        return Err(Error::invalid(
            "preserve_ephemeral is not supported. A rebuild erases every local disk.",
        ));
    }
    admit(&request.server, Verb::Rebuild)?;
    if let Some(metadata) = &new.metadata {
        super::availability::check_change(compute, &request.server, &metadata.0).await?;
        check_schedule_quota(compute, &request.server, &request.server.details.metadata, &metadata.0, 1)
            .await?;
    }
    let image = bootable_image(compute, call, &new.image).await?;
    let rollback = as_rollback(request, &image).await?;
    let root = if rollback.is_some() { None } else { new_root(request, &image).await? };
    let mut edit = request.edit().await?;
    let server = &mut edit.server;
    let host = inventory(&mut edit.db, server).await?;
    let is_local = server.details.root.is_some();
    let root = root.map(|base| NewRoot { image: base, properties: with_firmware(server, &image) });
    if let Some(NewRoot { image, properties }) = &root {
        check_rebuild_fit(server, &host, properties, is_local.then_some(image))?;
    }
    if is_local && server.details.flavor.root_gib == 0 {
        check_zero_disk(call, &server.details.flavor, &server.project_id)?;
    }
    server.image_id = is_local.then_some(image.id);
    if let Some(name) = new.key_name {
        server.details.key = match name {
            Some(name) => Some(
                referenced(store::credentials::keypair(&mut edit.db, call.user(), &name.0).await)?.into(),
            ),
            None => None,
        };
    }
    if let Some(data) = new.user_data {
        server.details.user_data = data.map(|data| data.0);
    }
    if let Some(metadata) = new.metadata {
        check_metadata(&mut edit.db, &server.project_id, &metadata.0).await?;
        permit_schedule(call, &server.project_id, &server.details.metadata, &metadata.0)?;
        server.details.metadata = metadata.0;
    }
    if let Some(root) = &root {
        super::availability::check_new_image(server, &root.properties)?;
    }
    server.details.posted_password = None;
    set_admin_password(compute, server, new.admin_password)?;
    let Rebuild { name, description, hostname, access_ipv4, access_ipv6, disk_config, .. } = new;
    Basics { name, description, hostname, access_ipv4, access_ipv6, disk_config }.apply(call, server)?;
    let steps = match rollback {
        Some(rollback) => rollback::plan(&mut edit, rollback).await?,
        None => plan::rebuild(server, root),
    };
    let server = edit.begin(&call.actor(), Verb::Rebuild, steps).await?.server;
    wrap_as(StatusCode::ACCEPTED, "server", view::one(compute, call, &server, Purpose::Rebuild).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rescue {
    rescue_image_ref: Option<String>,
    #[serde(rename = "adminPass")]
    admin_password: Option<Password>,
}

/// The image that the root volume was created from.
async fn origin_of_root_volume(Request { compute, call, server, .. }: &Request) -> Result<BaseImage> {
    let id = server.details.root_volume().and_then(|root| root.volume.as_deref()).unwrap_or_default();
    let volume = compute.clients.volumes()?.get(call.acting(), id).await?;
    let origin = volume.map(|volume| volume.volume_image_metadata).unwrap_or_default();
    for key in ["image_id", "base_image_ref"] {
        if let Some(id) = origin.get(key).filter(|id| !id.is_empty())
            && let Some(image) = compute.clients.images.get(call.acting(), id).await?
            && image.status == "active"
        {
            return base_image(&image);
        }
    }
    Err(Error::invalid("The root volume's image is not available. Name a rescue_image_ref."))
}

pub async fn rescue(request: &Request) -> Result<Response> {
    let (Request { compute, call, server, .. }, new) = (request, request.parameters::<Rescue>()?);
    admit(server, Verb::Rescue)?;
    let (image, rescue_properties) = match (new.rescue_image_ref, &server.details.root) {
        (_, None) if !call.has(RESCUE_VOLUME_BACKED) => {
            return Err(Error::invalid(format!(
                "Rescuing a volume-backed server requires microversion {RESCUE_VOLUME_BACKED}."
            )));
        }
        (Some(reference), _) => {
            let image = bootable_image(compute, call, &reference).await?;
            (base_image(&image)?, Some(properties(&image)))
        }
        (None, Some(root)) => (root.clone(), None),
        (None, None) => (origin_of_root_volume(request).await?, None),
    };
    let largest = server
        .details
        .flavor
        .root_gib
        .max(gibibytes(server.details.root_size(&server.details.flavor)))
        .max(RESCUE_GIB);
    if gibibytes(image.virtual_size) > largest {
        return Err(Error::invalid(format!(
            "The rescue image's disk must be at most {largest} GiB for this server."
        )));
    }
    let mut edit = request.edit().await?;
    let host = inventory(&mut edit.db, &edit.server).await?;
    check_iso(&host, &image)?;
    rescue_properties
        .iter()
        .try_for_each(|properties| check_rescue_image(&edit.server, &host, properties))?;
    set_admin_password(compute, &mut edit.server, new.admin_password)?;
    edit.server.details.rescue_properties = rescue_properties;
    let steps = plan::rescue(&edit.server, image);
    edit.begin(&call.actor(), Verb::Rescue, steps).await?;
    Envelope::default().ok()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewSize {
    #[serde(rename = "flavorRef")]
    flavor: Reference,
    #[serde(rename = "OS-DCF:diskConfig")]
    disk_config: Option<DiskConfig>,
}

fn check_new_flavor(server: &Server, new: &Flavor) -> Result<()> {
    let (details, old) = (&server.details, &server.details.flavor);
    if new.id == old.id {
        return Err(Error::invalid("When resizing, instances must change flavor."));
    }
    if details.root_size(new) < details.root_size(old) || new.ephemeral_gib < old.ephemeral_gib {
        return Err(Error::invalid(format!(
            "Flavor {} has a smaller disk, and disks cannot shrink.",
            new.name
        )));
    }
    check_flavor(new)?;
    let features =
        check_fit(details.hardware_version, new, &details.image_properties, details.root.as_ref())?;
    check_same_security(&details.features(), &features, "flavor")
}

pub async fn resize(request: &Request) -> Result<Response> {
    let (call, new) = (&request.call, request.parameters::<NewSize>()?);
    let mut edit = request.edit().await?;
    let (db, server) = (&mut edit.db, &mut edit.server);
    admit(server, Verb::Resize)?;
    let flavor = referenced(flavors::visible_or_custom(db, call, &new.flavor.id()).await)?;
    flavors::check_custom(db, call, server, &flavor).await?;
    let more = [("cores", flavor.vcpus - server.vcpus), ("ram", flavor.memory_mib - server.memory_mib)];
    QUOTAS.check(db, &server.project_id, &more).await?;
    check_new_flavor(server, &flavor)?;
    server.details.name_blank_disks(&flavor)?;
    Basics { disk_config: new.disk_config, ..Basics::default() }.apply(call, server)?;
    let actor = &call.actor();
    let steps = Mover { db, server, actor, requested: None }.resize(flavor).await?;
    if growing_root(&edit.server).is_some() {
        upgrade::check_control_nodes(&mut edit.db, "resize a root volume with its server").await?;
    }
    edit.begin(actor, Verb::Resize, steps).await?;
    empty(StatusCode::ACCEPTED)
}

//! `/`, `/v3`, `/v3/extensions` and `/v3/resource_filters`: what there is to ask for.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode};
use kodiak_service::frame::BaseUrl;
use kodiak_service::version::Version;
use kodiak_service::{Error, Result, Routes};
use serde_json::{Value, json};

use super::call::{Call, VERSIONS};
use super::listing::{is_filter, split_operator};
use crate::Volumes;

const V3: Version = Version {
    id: "v3.0",
    status: "CURRENT",
    updated: "2023-08-31T00:00:00Z",
    path: "/v3/",
    media_type: Some("application/vnd.openstack.volume+json;version=3"),
};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .open(Method::GET, "/", versions)
        .open(Method::GET, "/v3", version)
        .get("/v3/extensions", "volume:list_extensions", extensions)
        .get("/v3/resource_filters", "volume:list_extensions", filters)
}

fn document(base: &BaseUrl) -> Value {
    let mut version = V3.document(&base.0);
    version["version"] = VERSIONS.most.to_string().into();
    version["min_version"] = VERSIONS.least.to_string().into();
    json!({ "versions": [version] })
}

async fn versions(base: BaseUrl) -> Response {
    (StatusCode::MULTIPLE_CHOICES, Json(document(&base))).into_response()
}

async fn version(base: BaseUrl) -> Response {
    Json(document(&base)).into_response()
}

/// What came to the API as extensions, before there were microversions.
const EXTENSIONS: [(&str, &str, &str); 33] = [
    ("AdminActions", "os-admin-actions", "Enable admin actions."),
    ("AvailabilityZones", "os-availability-zone", "Describe Availability Zones."),
    ("Backups", "backups", "Backups support."),
    ("Capabilities", "capabilities", "Capabilities support."),
    ("Cgsnapshots", "cgsnapshots", "Consistency group snapshots support."),
    ("Consistencygroups", "consistencygroups", "Consistency groups support."),
    ("CreateVolumeExtension", "os-image-create", "Create a volume from an image."),
    ("ExtendedServices", "os-extended-services", "Extended services support."),
    ("ExtendedSnapshotAttributes", "os-extended-snapshot-attributes", "Extended SnapshotAttributes support."),
    ("Hosts", "os-hosts", "Admin-only host administration."),
    ("QuotaClasses", "os-quota-class-sets", "Quota classes management support."),
    ("Quotas", "os-quota-sets", "Quota management support."),
    ("Qos_specs_manage", "qos-specs", "QoS specs support."),
    ("SchedulerHints", "OS-SCH-HNT", "Place a volume with or apart from other volumes."),
    ("Scheduler_stats", "scheduler-stats", "Scheduler stats support."),
    ("Services", "os-services", "Services support."),
    ("SnapshotActions", "os-snapshot-actions", "Enable snapshot manager actions."),
    ("SnapshotManage", "os-snapshot-manage", "Adopt an existing snapshot."),
    ("SnapshotUnmanage", "os-snapshot-unmanage", "Release a snapshot without deleting its data."),
    ("TypesExtraSpecs", "os-types-extra-specs", "Type extra specs support."),
    ("TypesManage", "os-types-manage", "Types manage support."),
    ("UsedLimits", "os-used-limits", "Provide data on limited resources that are being used."),
    ("VolumeActions", "os-volume-actions", "Enable volume actions."),
    ("VolumeEncryptionMetadata", "os-volume-encryption-metadata", "Show how a volume is encrypted."),
    ("VolumeHostAttribute", "os-vol-host-attr", "Expose host as an attribute of a volume."),
    ("VolumeImageMetadata", "os-vol-image-meta", "Show image metadata associated with the volume."),
    ("VolumeManage", "os-volume-manage", "Adopt an existing disk as a volume."),
    (
        "VolumeMigStatusAttribute",
        "os-vol-mig-status-attr",
        "Expose migration_status as an attribute of a volume.",
    ),
    (
        "VolumeTenantAttribute",
        "os-vol-tenant-attr",
        "Expose the internal project_id as an attribute of a volume.",
    ),
    ("VolumeTransfer", "os-volume-transfer", "Volume transfer management support."),
    ("VolumeTypeAccess", "os-volume-type-access", "Volume type access support."),
    ("VolumeTypeEncryption", "encryption", "Encryption support for volume types."),
    ("VolumeUnmanage", "os-volume-unmanage", "Release a volume without deleting its data."),
];

async fn extensions(call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let extensions = EXTENSIONS.map(|(name, alias, description)| {
        json!({
            "name": name, "alias": alias, "description": description, "links": [],
            "updated": "2016-05-17T00:00:00+00:00",
        })
    });
    Ok(Json(json!({ "extensions": extensions.as_slice() })))
}

/// By what everybody can filter lists, as Cinder's own configuration has it; with `~`, by a part too.
const FILTERS: [(&str, &[&str]); 9] = [
    (
        "volume",
        &[
            "name~",
            "status",
            "metadata",
            "bootable",
            "migration_status",
            "availability_zone",
            "group_id",
            "size",
            "created_at",
            "updated_at",
            "consumes_quota",
        ],
    ),
    ("backup", &["name~", "status", "volume_id"]),
    ("snapshot", &["name~", "status", "volume_id", "metadata", "availability_zone", "consumes_quota"]),
    ("group", &["name~"]),
    ("group_snapshot", &["name~", "status", "group_id"]),
    ("attachment", &["volume_id", "status", "instance_id", "attach_status"]),
    ("message", &["resource_uuid", "resource_type", "event_id", "request_id", "message_level"]),
    (POOL, &["name", "volume_type"]),
    ("volume_type", &["is_public", "extra_specs"]),
];
/// A list that only administrators see: they are told as well what it is not filtered by.
pub const POOL: &str = "pool";

/// Refuses filters that are not for everybody. Before 3.31 the list applies them, if it can.
pub fn check_filters(call: &Call, resource: &str) -> Result<()> {
    let is_checked = if resource == POOL { call.knows(28) } else { call.knows(31) && !call.is_admin() };
    if !is_checked {
        return Ok(());
    }
    let known = FILTERS.iter().find(|(name, _)| *name == resource).map_or(&[][..], |(_, filters)| *filters);
    let is_known = |name: &str| {
        let (base, operator) = split_operator(name);
        !is_filter(name)
            || known.iter().any(|filter| match filter.strip_suffix('~') {
                Some(filter) => filter == base && (operator.is_none() || call.knows(34)),
                None => *filter == name,
            })
    };
    match call.query.pairs().find(|(name, _)| !is_known(name)) {
        Some((name, _)) => Err(Error::invalid(format!("Invalid filters {name} are found in query options."))),
        None => Ok(()),
    }
}

async fn filters(call: Call) -> Result<Json<Value>> {
    call.since(33)?;
    call.permit()?;
    let wanted = call.query.get("resource");
    let shown = FILTERS.iter().filter(|(resource, _)| wanted.is_none_or(|wanted| wanted == *resource));
    let shown = shown.map(|(resource, filters)| json!({ "resource": resource, "filters": filters }));
    Ok(Json(json!({ "resource_filters": shown.collect::<Vec<_>>() })))
}

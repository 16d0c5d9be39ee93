//! Version discovery and the extension list.

use axum::extract::Path;
use axum::response::Response;
use http::Method;
use kodiak_service::frame::BaseUrl;
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;

use super::call::Call;
use super::versions::SERVED;
use super::view::{Link, wrap};
use crate::Compute;

/// The date that Nova gives for all of version 2.1.
const UPDATED: &str = "2013-07-23T11:33:21Z";
/// Microversions have replaced extensions, but Horizon and older tools still look for these.
const EXTENSIONS: [(&str, &str); 25] = [
    ("os-admin-actions", "AdminActions"),
    ("os-aggregates", "Aggregates"),
    ("os-availability-zone", "AvailabilityZone"),
    ("os-block-device-mapping-v2-boot", "BlockDeviceMappingV2Boot"),
    ("os-certificates", "Certificates"),
    ("os-config-drive", "ConfigDrive"),
    ("os-console-output", "ConsoleOutput"),
    ("os-consoles", "Consoles"),
    ("os-evacuate", "Evacuate"),
    ("os-flavor-access", "FlavorAccess"),
    ("os-flavor-extra-specs", "FlavorExtraSpecs"),
    ("os-hypervisors", "Hypervisors"),
    ("os-instance-actions", "InstanceActions"),
    ("os-keypairs", "Keypairs"),
    ("os-lock-server", "LockServer"),
    ("os-migrate-server", "MigrateServer"),
    ("os-migrations", "Migrations"),
    ("os-pause-server", "PauseServer"),
    ("os-quota-sets", "Quotas"),
    ("os-rescue", "Rescue"),
    ("os-server-groups", "ServerGroups"),
    ("os-services", "Services"),
    ("os-shelve", "Shelve"),
    ("os-simple-tenant-usage", "SimpleTenantUsage"),
    ("os-suspend-server", "SuspendServer"),
];

pub fn routes() -> Routes<Compute> {
    Routes::new()
        .open(Method::GET, "/", async |base: BaseUrl| {
            wrap("versions", [legacy_version(&base), version(&base)])
        })
        .open(Method::GET, "/v2", async |base: BaseUrl| wrap("version", legacy_version(&base)))
        .open(Method::GET, "/v2.1", async |base: BaseUrl| wrap("version", version(&base)))
        .get("/v2.1/extensions", "os_compute_api:extensions", list_extensions)
        .get("/v2.1/extensions/{alias}", "os_compute_api:extensions", show_extension)
}

#[derive(Serialize)]
struct VersionView {
    id: &'static str,
    status: &'static str,
    version: String,
    min_version: String,
    updated: &'static str,
    links: [Link; 1],
}

fn version(base: &BaseUrl) -> VersionView {
    VersionView {
        id: "v2.1",
        status: "CURRENT",
        version: SERVED.most.to_string(),
        min_version: SERVED.least.to_string(),
        updated: UPDATED,
        links: [Link { rel: "self", href: format!("{}/v2.1/", base.0) }],
    }
}

fn legacy_version(base: &BaseUrl) -> VersionView {
    let links = [Link { rel: "self", href: format!("{}/v2/", base.0) }];
    VersionView {
        id: "v2.0",
        status: "SUPPORTED",
        version: String::new(),
        min_version: String::new(),
        updated: UPDATED,
        links,
    }
}

#[derive(Serialize)]
struct ExtensionView {
    alias: &'static str,
    name: &'static str,
    description: &'static str,
    namespace: &'static str,
    updated: &'static str,
    links: [Link; 0],
}

fn extension((alias, name): (&'static str, &'static str)) -> ExtensionView {
    let namespace = "http://docs.openstack.org/compute/ext/fake_xml";
    ExtensionView { alias, name, description: "", namespace, updated: UPDATED, links: [] }
}

async fn list_extensions(call: Call) -> Result<Response> {
    call.permit()?;
    wrap("extensions", EXTENSIONS.map(extension))
}

async fn show_extension(call: Call, Path(alias): Path<String>) -> Result<Response> {
    call.permit()?;
    let found = EXTENSIONS.into_iter().find(|(known, _)| *known == alias);
    wrap("extension", extension(found.ok_or_else(|| Error::not_found("extension", alias))?))
}

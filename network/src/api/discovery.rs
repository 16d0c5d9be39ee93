//! Versions and extensions. Clients change their requests by the extension list, so it names only what works.

use axum::Json;
use axum::extract::{Path, State};
use http::Method;
use kodiak_service::call::Caller;
use kodiak_service::frame::BaseUrl;
use kodiak_service::{Result, Routes};
use serde::Serialize;
use serde_json::Value;

use super::crud::Link;
use super::in_memory::Collection;
use super::wrap;
use crate::model::{Feature, not_found};
use crate::{Networks, Settings};

/// Aliases and names.
const EXTENSIONS: &[(&str, &str)] = &[
    ("agent", "Agents"),
    ("allowed-address-pairs", "Allowed address pairs"),
    ("binding", "Port binding"),
    ("default-subnetpools", "Default subnet pools"),
    ("dns-domain-ports", "DNS domains of ports"),
    ("dns-integration", "DNS names"),
    ("empty-string-filtering", "Filtering by empty strings"),
    ("ext-gw-mode", "Configurable SNAT on router gateways"),
    ("external-net", "External networks"),
    ("extra_dhcp_opt", "Extra DHCP options"),
    ("extraroute", "Static routes"),
    ("extraroute-atomic", "Adding and removing static routes atomically"),
    ("filter-validation", "Filter validation"),
    ("fip-port-details", "Port details of floating IPs"),
    ("ip-substring-filtering", "Filtering ports by part of an IP address"),
    ("net-mtu", "Network MTU"),
    ("net-mtu-writable", "Writable network MTU"),
    ("pagination", "Pagination"),
    ("port-security", "Port security"),
    ("port-security-groups-filtering", "Filtering ports by security group"),
    ("project-id", "project_id attributes"),
    ("provider", "Provider networks"),
    ("quota-check-limit", "Checking new quota limits against usage"),
    ("quota_details", "Quota usage"),
    ("quotas", "Quotas"),
    ("rbac-policies", "Sharing a network with one project"),
    ("revision-if-match", "If-Match on revision numbers"),
    ("router", "Routers and floating IPs"),
    ("security-group", "Security groups"),
    ("service-type", "Service providers"),
    ("sort-key-validation", "Sort key validation"),
    ("sorting", "Sorting"),
    ("standard-attr-description", "Descriptions"),
    ("standard-attr-revisions", "Revision numbers"),
    ("standard-attr-tag", "Tags"),
    ("standard-attr-timestamp", "Timestamps"),
    ("subnet_allocation", "Subnet pools"),
    ("tag", "Tags on networks"),
];

/// The feature without which an extension is not listed.
fn needed_by(alias: &str) -> Option<Feature> {
    match alias {
        "allowed-address-pairs" | "port-security" | "port-security-groups-filtering" | "security-group" => {
            Some(Feature::SecurityGroups)
        }
        "ext-gw-mode" | "extraroute" | "extraroute-atomic" | "fip-port-details" | "router" => {
            Some(Feature::Routers)
        }
        "dns-domain-ports" | "dns-integration" => Some(Feature::Dns),
        "extra_dhcp_opt" => Some(Feature::DhcpOptions),
        _ => None,
    }
}

pub fn routes() -> Routes<Networks> {
    Routes::new()
        .open(Method::GET, "/", versions)
        .open(Method::GET, "/v2.0", resources)
        .get("/v2.0/extensions", "get_extension", extensions)
        .get("/v2.0/extensions/{alias}", "get_extension", extension)
        .get("/v2.0/service-providers", "get_service_provider", providers)
}

#[derive(Serialize)]
struct Version {
    id: &'static str,
    status: &'static str,
    links: [Link; 1],
}

async fn versions(BaseUrl(base): BaseUrl) -> Result<Json<Value>> {
    let links = [Link { rel: "self", href: format!("{base}/v2.0/") }];
    wrap("versions", [Version { id: "v2.0", status: "CURRENT", links }])
}

#[derive(Serialize)]
struct CoreResource {
    name: &'static str,
    collection: String,
    links: [Link; 1],
}

async fn resources(BaseUrl(base): BaseUrl) -> Result<Json<Value>> {
    let resource = |name| {
        let links = [Link { rel: "self", href: format!("{base}/v2.0/{name}s") }];
        CoreResource { name, collection: format!("{name}s"), links }
    };
    wrap("resources", ["network", "subnet", "subnetpool", "port"].map(resource))
}

#[derive(Serialize)]
struct Extension {
    alias: &'static str,
    name: &'static str,
    description: &'static str,
    updated: &'static str,
    links: [Link; 0],
}

fn all_extensions(settings: &Settings) -> impl Iterator<Item = Extension> {
    let updated = "2026-12-25T00:00:00Z";
    let works = move |alias| needed_by(alias).is_none_or(|feature| settings.supports(feature));
    EXTENSIONS.iter().filter(move |extension| works(extension.0)).map(move |&(alias, name)| Extension {
        alias,
        name,
        description: name,
        updated,
        links: [],
    })
}

async fn extensions(State(service): State<Networks>, caller: Caller) -> Result<Json<Value>> {
    caller.permit()?;
    Collection { plural: "extensions", key: "alias", attributes: &["name"] }
        .respond(&caller, all_extensions(&service.settings))
}

async fn extension(
    State(service): State<Networks>,
    caller: Caller,
    Path(alias): Path<String>,
) -> Result<Json<Value>> {
    caller.permit()?;
    let found = all_extensions(&service.settings).find(|extension| extension.alias == alias);
    wrap(
        "extension",
        found
            .ok_or_else(|| not_found("ExtensionNotFound", format!("Extension {alias} is not supported.")))?,
    )
}

#[derive(Serialize)]
struct Provider {
    service_type: &'static str,
    name: &'static str,
    default: bool,
}

async fn providers(State(service): State<Networks>, caller: Caller) -> Result<Json<Value>> {
    caller.permit()?;
    let router =
        Provider { service_type: "L3_ROUTER_NAT", name: service.settings.primary().name(), default: true };
    let providers =
        Collection { plural: "service_providers", key: "name", attributes: &["service_type", "default"] };
    providers.respond(&caller, service.settings.supports(Feature::Routers).then_some(router))
}

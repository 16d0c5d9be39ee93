//! `/flavors`, with their access lists and extra specs.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::call::of;
use kodiak_service::db::{Connection, Record, Stored};
use kodiak_service::fields::{Flag, Whole};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result, Routes};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::call::Call;
use super::fields::{Name, Reference, referenced};
use super::versions::{FLAVOR_DESCRIPTION, FLAVOR_EXTRA_SPECS, UNIFORM_RESPONSES};
use super::view::{Link, empty, wrap};
use crate::model::flavor::Flavor;
use crate::model::server::Server;
use crate::model::{FlavorId, Metadata};
use crate::store::flavors::{Search, Visibility};
use crate::{Compute, store};

const MAX_DESCRIPTION: usize = 65_535;
const MAX_EXTRA_SPECS: usize = 128;

pub fn routes() -> Routes<Compute> {
    const SPECS: &str = "/v2.1/flavors/{id}/os-extra_specs";
    const SPEC: &str = "/v2.1/flavors/{id}/os-extra_specs/{key}";
    const READ: &str = "os_compute_api:flavors";
    const MANAGE: &str = "os_compute_api:os-flavor-manage";
    Routes::new()
        .get("/v2.1/flavors", READ, async |State(compute), call| list(compute, call, false).await)
        .get("/v2.1/flavors/detail", READ, async |State(compute), call| list(compute, call, true).await)
        .post("/v2.1/flavors", MANAGE, create)
        .get("/v2.1/flavors/{id}", READ, show)
        .put("/v2.1/flavors/{id}", MANAGE, update)
        .delete("/v2.1/flavors/{id}", MANAGE, delete)
        .get("/v2.1/flavors/{id}/os-flavor-access", "os_compute_api:os-flavor-access", list_access)
        .post("/v2.1/flavors/{id}/action", "os_compute_api:os-flavor-access", change_access)
        .get(SPECS, READ, list_specs)
        .post(SPECS, MANAGE, add_specs)
        .get(SPEC, READ, show_spec)
        .put(SPEC, MANAGE, set_spec)
        .delete(SPEC, MANAGE, delete_spec)
}

view! {
    struct FlavorView<'a> {
        id: &'a FlavorId,
        name: &'a str,
        links: [Link; 2],
    } optional {
        description: &'a Option<String>,
        extra_specs: &'a Metadata,
        #[serde(flatten)]
        sizes: Sizes,
    }
}

#[derive(Serialize)]
struct Sizes {
    vcpus: i64,
    ram: i64,
    disk: i64,
    /// Empty text for 0 in old microversions.
    swap: Value,
    rxtx_factor: f64,
    #[serde(rename = "OS-FLV-EXT-DATA:ephemeral")]
    ephemeral: i64,
    #[serde(rename = "OS-FLV-DISABLED:disabled")]
    disabled: bool,
    #[serde(rename = "os-flavor-access:is_public")]
    is_public: bool,
}

fn view<'a>(call: &Call, flavor: &'a Flavor, detailed: bool) -> FlavorView<'a> {
    let sizes = Sizes {
        vcpus: flavor.vcpus,
        ram: flavor.memory_mib,
        disk: flavor.root_gib,
        swap: if flavor.swap_mib > 0 || call.has(UNIFORM_RESPONSES) {
            flavor.swap_mib.into()
        } else {
            "".into()
        },
        rxtx_factor: flavor.rxtx_factor.0,
        ephemeral: flavor.ephemeral_gib,
        disabled: false,
        is_public: flavor.is_public,
    };
    FlavorView {
        id: &flavor.id,
        name: &flavor.name,
        links: call.links("flavors", &flavor.id.replace(' ', "%20")),
        description: call.since(FLAVOR_DESCRIPTION, &flavor.description),
        extra_specs: call.since(FLAVOR_EXTRA_SPECS, &flavor.extra_specs.0).filter(|_| detailed),
        sizes: detailed.then_some(sizes),
    }
}

/// The flavor, unless it is private to other projects.
pub async fn visible(db: &mut Connection, call: &Call, id: &str) -> Result<Flavor> {
    let flavor = Flavor::get(db, id).await?;
    let project = call.project().unwrap_or_default();
    let flavor = flavor.filter(|flavor| flavor.is_available_to(project) || call.is_admin());
    flavor.ok_or_else(|| Error::not_found("flavor", id))
}

/// Like [`visible`], but also accepts the name of a [`Flavor::custom`].
pub async fn visible_or_custom(db: &mut Connection, call: &Call, id: &str) -> Result<Flavor> {
    let listed = found(visible(db, call, id).await)?;
    listed.or_else(|| Flavor::custom(id)).ok_or_else(|| Error::not_found("flavor", id))
}

/// Refuses a custom flavor that the policy forbids. Quotas bound its vCPUs, memory and volumes, but no quota covers a local disk.
pub async fn check_custom(db: &mut Connection, call: &Call, server: &Server, flavor: &Flavor) -> Result<()> {
    if Flavor::custom(&flavor.id).is_none() || found(visible(db, call, &flavor.id).await)?.is_some() {
        return Ok(());
    }
    let target = of(&server.project_id);
    if !call.context.passes("os_compute_api:servers:create:custom_flavor", &target) {
        return Err(Error::Refused(format!(
            "No flavor has {} vCPU, {} MiB of memory and {} GiB of disk, and the cloud's policy allows no other sizes. \
             Choose a flavor.",
            flavor.vcpus, flavor.memory_mib, flavor.root_gib
        )));
    }

    // Extra specs confine servers to aggregates and limit their I/O, and a custom flavor has none.
    if !call.is_admin() && !store::flavors::has_plain(db, &server.project_id).await? {
        return Err(Error::Refused(
            "The project has no flavor without extra specs, so it can use no other sizes. Choose a flavor."
                .into(),
        ));
    }

    let is_unbounded = call.context.passes("os_compute_api:servers:create:zero_disk_flavor", &target);
    if server.details.root.is_none() || is_unbounded {
        return Ok(());
    }
    let largest = store::flavors::largest_disk(db, &server.project_id).await?;
    if flavor.root_gib > largest {
        return Err(Error::Refused(format!(
            "A local root disk can have at most {largest} GiB, as in the largest flavor. For {} GiB, put the disk in \
             the object store.",
            flavor.root_gib
        )));
    }
    Ok(())
}

async fn find(compute: &Compute, call: &Call, id: &str) -> Result<Flavor> {
    call.permit()?;
    visible_or_custom(&mut *compute.db.read().await?, call, id).await
}

async fn change(
    compute: &Compute,
    call: &Call,
    id: &str,
    change: impl FnOnce(&mut Flavor) -> Result<()>,
) -> Result<Flavor> {
    call.permit()?;
    let mut db = compute.db.write().await?;
    let mut flavor = visible(&mut db, call, id).await?;
    change(&mut flavor)?;
    flavor.update(&mut db).await?;
    db.commit().await?;
    Ok(flavor)
}

async fn list(compute: Compute, call: Call, detailed: bool) -> Result<Response> {
    call.permit()?;
    let known = ["is_public", "limit", "marker", "minDisk", "minRam", "sort_dir", "sort_key"];
    call.check_query(UNIFORM_RESPONSES, &known)?;
    let wants_all = call.query.get("is_public").is_some_and(|text| text.eq_ignore_ascii_case("none"));
    let is_public = if wants_all { None } else { Some(call.flag("is_public")?.unwrap_or(true)) };
    let visibility = match is_public {
        None if call.is_admin() => Visibility::All,
        Some(false) if call.is_admin() => Visibility::Private,
        Some(false) => Visibility::SharedWith(call.project().unwrap_or_default()),
        _ => Visibility::AvailableTo(call.project().unwrap_or_default()),
    };
    let (min_memory_mib, min_root_gib) =
        (call.count("minRam")?.unwrap_or(0), call.count("minDisk")?.unwrap_or(0));
    let search = Search { visibility, min_memory_mib, min_root_gib };
    let mut db = compute.db.read().await?;
    if let Some(marker) = call.query.get("marker") {
        referenced(visible(&mut db, &call, marker).await)?;
    }
    let page = store::flavors::page(&mut db, search, &call.query).await?;
    let views: Vec<FlavorView<'_>> = page.items.iter().map(|flavor| view(&call, flavor, detailed)).collect();
    call.list("flavors", views, page.next)
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<FlavorId>) -> Result<Response> {
    wrap("flavor", view(&call, &find(&compute, &call, &id).await?, true))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wrapped<T> {
    flavor: T,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewFlavor {
    id: Option<Reference>,
    name: Name,
    description: Option<String>,
    vcpus: Whole,
    ram: Whole,
    disk: Whole,
    #[serde(rename = "OS-FLV-EXT-DATA:ephemeral")]
    ephemeral: Option<Whole>,
    swap: Option<Whole>,
    rxtx_factor: Option<Value>,
    #[serde(rename = "os-flavor-access:is_public")]
    is_public: Option<Flag>,
}

fn at_least(least: i64, name: &str, size: Option<Whole>) -> Result<i64> {
    let size = Some(size.map_or(least, |size| size.0)).filter(|size| *size >= least);
    size.ok_or_else(|| Error::invalid(format!("Invalid input for field '{name}': must be at least {least}.")))
}

fn description(text: Option<String>) -> Result<Option<String>> {
    match &text {
        Some(text) if text.len() > MAX_DESCRIPTION || text.contains('\0') => {
            Err(Error::invalid(format!("A description can have at most {MAX_DESCRIPTION} bytes of text.")))
        }
        _ => Ok(text),
    }
}

/// The characters of a flavor's id and of an extra spec's key.
fn is_plain(text: &str, symbols: &str) -> bool {
    (1..=255).contains(&text.len())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || symbols.contains(it))
}

impl NewFlavor {
    fn validate(self) -> Result<Flavor> {
        let id = self
            .id
            .map(|id| id.id())
            .filter(|id| !id.is_empty())
            .map_or_else(FlavorId::random, FlavorId::from);
        if !is_plain(&id, "-_. ") || id.trim() != &*id || &*id == "detail" {
            return Err(Error::invalid(format!(
                "'{id}' cannot be a flavor id. Use letters, digits, '-', '_' and '.'."
            )));
        }
        let factor =
            self.rxtx_factor.map_or(Some(1.0), |it| it.as_f64().or_else(|| it.as_str()?.parse().ok()));
        let factor = factor.filter(|factor| factor.is_normal() && *factor > 0.0);
        Ok(Flavor {
            id,
            name: self.name.0,
            description: description(self.description)?,
            vcpus: at_least(1, "vcpus", Some(self.vcpus))?,
            memory_mib: at_least(1, "ram", Some(self.ram))?,
            root_gib: at_least(0, "disk", Some(self.disk))?,
            ephemeral_gib: at_least(0, "OS-FLV-EXT-DATA:ephemeral", self.ephemeral)?,
            swap_mib: at_least(0, "swap", self.swap)?,
            rxtx_factor: Stored(
                factor.ok_or_else(|| Error::invalid("rxtx_factor must be a positive number."))?,
            ),
            is_public: self.is_public.is_none_or(|flag| flag.0),
            projects: Vec::new(),
            extra_specs: Stored::default(),
        })
    }
}

async fn create(
    State(compute): State<Compute>,
    call: Call,
    Body(body): Body<Wrapped<NewFlavor>>,
) -> Result<Response> {
    call.permit()?;
    call.accepts(FLAVOR_DESCRIPTION, "description", &body.flavor.description)?;
    let flavor = body.flavor.validate()?;
    let mut db = compute.db.write().await?;
    flavor.insert(&mut db).await.map_err(|error| match error {
        Error::Conflict(_) => Error::Conflict(format!(
            "A flavor with the name {} or the id {} already exists.",
            flavor.name, flavor.id
        )),
        error => error,
    })?;
    db.commit().await?;
    wrap("flavor", view(&call, &flavor, true))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FlavorChanges {
    #[serde(deserialize_with = "Option::deserialize")]
    description: Option<String>,
}

async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<FlavorId>,
    Body(body): Body<Wrapped<FlavorChanges>>,
) -> Result<Response> {
    call.route_since(FLAVOR_DESCRIPTION)?;
    let describe =
        |flavor: &mut Flavor| description(body.flavor.description).map(|text| flavor.description = text);
    wrap("flavor", view(&call, &change(&compute, &call, &id, describe).await?, true))
}

async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<FlavorId>) -> Result<Response> {
    call.permit()?;
    let mut db = compute.db.write().await?;
    visible(&mut db, &call, &id).await?;
    Flavor::delete(&mut db, &id).await?;
    db.commit().await?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Serialize)]
struct AccessView<'a> {
    flavor_id: &'a FlavorId,
    tenant_id: &'a str,
}

fn access(flavor: &Flavor) -> Result<Response> {
    let views = flavor.projects.iter().map(|tenant_id| AccessView { flavor_id: &flavor.id, tenant_id });
    wrap("flavor_access", views.collect::<Vec<_>>())
}

async fn list_access(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<FlavorId>,
) -> Result<Response> {
    let flavor = find(&compute, &call, &id).await?;
    if flavor.is_public {
        Err(Error::not_found("an access list for the public flavor", &*id))
    } else {
        access(&flavor)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
enum AccessChange {
    AddTenantAccess { tenant: Name },
    RemoveTenantAccess { tenant: Name },
}

async fn change_access(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<FlavorId>,
    Body(body): Body<AccessChange>,
) -> Result<Response> {
    let apply = |flavor: &mut Flavor| {
        match body {
            AccessChange::AddTenantAccess { .. } if flavor.is_public => {
                return Err(Error::Conflict(format!("Flavor {id} is public, so every project has access.")));
            }
            AccessChange::AddTenantAccess { tenant } if flavor.projects.contains(&tenant.0) => {
                return Err(Error::Conflict(format!(
                    "Project {} already has access to flavor {id}.",
                    tenant.0
                )));
            }
            AccessChange::AddTenantAccess { tenant } => flavor.projects.push(tenant.0),
            AccessChange::RemoveTenantAccess { tenant } => {
                let position = flavor.projects.iter().position(|project| *project == tenant.0);
                flavor
                    .projects
                    .remove(position.ok_or_else(|| Error::not_found("flavor access of project", tenant.0))?);
            }
        }
        Ok(())
    };
    access(&change(&compute, &call, &id, apply).await?)
}

type SentSpecs = std::collections::BTreeMap<String, Value>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewSpecs {
    extra_specs: SentSpecs,
}

async fn store_specs(compute: &Compute, call: &Call, id: &str, sent: SentSpecs) -> Result<Metadata> {
    let mut specs = Metadata::new();
    for (key, value) in sent {
        let text = value.as_str().map(ToOwned::to_owned).or_else(|| Some(value.as_number()?.to_string()));
        let text = text.filter(|text| text.chars().count() <= 255 && is_plain(&key, "-_:. "));
        let expected =
            "keys have letters, digits and \"-_:. \", and values are text of at most 255 characters";
        let text = text.ok_or_else(|| Error::invalid(format!("Invalid extra spec '{key}': {expected}.")))?;
        specs.insert(key, text);
    }
    let add = |flavor: &mut Flavor| {
        flavor.extra_specs.extend(specs.clone());
        match flavor.extra_specs.len() {
            0..=MAX_EXTRA_SPECS => Ok(()),
            _ => Err(Error::invalid(format!("A flavor can have at most {MAX_EXTRA_SPECS} extra specs."))),
        }
    };
    change(compute, call, id, add).await?;
    Ok(specs)
}

async fn list_specs(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<FlavorId>,
) -> Result<Response> {
    wrap("extra_specs", find(&compute, &call, &id).await?.extra_specs)
}

async fn add_specs(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<FlavorId>,
    Body(body): Body<NewSpecs>,
) -> Result<Response> {
    wrap("extra_specs", store_specs(&compute, &call, &id, body.extra_specs).await?)
}

#[derive(Deserialize)]
struct SpecPath {
    id: FlavorId,
    key: String,
}

async fn show_spec(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<SpecPath>,
) -> Result<Response> {
    let flavor = find(&compute, &call, &path.id).await?;
    wrap(
        &path.key,
        flavor.extra_specs.get(&path.key).ok_or_else(|| Error::not_found("extra spec", &path.key))?,
    )
}

async fn set_spec(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<SpecPath>,
    Body(body): Body<SentSpecs>,
) -> Result<Response> {
    if !body.keys().eq([&path.key]) {
        return Err(Error::invalid(format!("The body must have the key {} and no other.", path.key)));
    }
    Ok(Json(store_specs(&compute, &call, &path.id, body).await?).into_response())
}

async fn delete_spec(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<SpecPath>,
) -> Result<Response> {
    let missing = Error::not_found("extra spec", &path.key);
    change(&compute, &call, &path.id, |it| it.extra_specs.remove(&path.key).map(drop).ok_or(missing)).await?;
    empty(StatusCode::OK)
}

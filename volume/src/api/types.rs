//! `/v3/types`: what volumes can be like, and who may have such ones.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, execute, rows};
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result, Routes, values};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::Call;
use super::dictionary;
use super::discovery::check_filters;
use super::fields::{Flag, Text, action, arguments, text};
use super::filters::VOLUME_TYPES;
use super::listing::renamed;
use crate::Volumes;
use crate::manager::{VISIBLE, get};
use crate::model::{VolumeType, check_schedule, new_id};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/types", "volume_extension:type_get_all", list)
        .post("/v3/types", "volume_extension:type_create", create)
        .get("/v3/types/{id}", "volume_extension:type_get", show)
        .put("/v3/types/{id}", "volume_extension:type_update", update)
        .delete("/v3/types/{id}", "volume_extension:type_delete", delete)
        .post("/v3/types/{id}/action", "volume_extension:volume_type_access:addProjectAccess", act)
        .get(
            "/v3/types/{id}/os-volume-type-access",
            "volume_extension:volume_type_access:get_all_for_type",
            access,
        )
        .get("/v3/default-types", "volume_extension:default_get_all", defaults)
        .get("/v3/default-types/{project}", "volume_extension:default_get", default)
        .put("/v3/default-types/{project}", "volume_extension:default_set_or_update", set_default)
        .delete("/v3/default-types/{project}", "volume_extension:default_unset", unset_default)
}

/// Extra specs that everybody may see.
const VISIBLE_SPECS: [&str; 3] = ["RESKEY:availability_zones", "multiattach", "replication_enabled"];

fn may_see(call: &Call, spec: &str) -> bool {
    VISIBLE_SPECS.contains(&spec)
        || call.context.passes("volume_extension:types_extra_specs:read_sensitive", &Target::new())
}

/// Who may see all extra specs, and what a type has of those that the asker may see.
pub fn visible_specs(call: &Call, kind: &VolumeType) -> (bool, Attributes) {
    let admin = call.context.passes("volume_extension:types_extra_specs:read_sensitive", &Target::new());
    let visible = |name: &String| admin || VISIBLE_SPECS.contains(&name.as_str());
    (admin, kind.extra_specs.clone().into_iter().filter(|(name, _)| visible(name)).collect())
}

fn shown(call: &Call, kind: &VolumeType) -> Value {
    let (admin, specs) = visible_specs(call, kind);
    let mut shown = json!({
        "id": kind.id,
        "name": kind.name,
        "description": kind.description,
        "is_public": kind.is_public,
        "os-volume-type-access:is_public": kind.is_public,
        "extra_specs": specs,
    });
    if admin {
        shown["qos_specs_id"] = kind.qos_specs_id.clone().into();
    }
    shown
}

/// The filter `is_public`. `None` if it is absent or `is_public=None`, which asks for both kinds.
pub fn wants_public(call: &Call) -> Result<Option<bool>> {
    match call.query.one("is_public")? {
        Some(wanted) if wanted.eq_ignore_ascii_case("none") => Ok(None),
        _ => call.query.boolean("is_public"),
    }
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    if call.knows(52) {
        check_filters(&call, "volume_type")?;
    }
    let mut select = Select::<VolumeType>::new();
    // An administrator sees the private types of other projects only on request.
    if !call.is_admin() || call.query.get("is_public").is_none() {
        select = select.and(VISIBLE, values![call.project().unwrap_or_default()]);
    }
    if let Some(public) = wants_public(&call)? {
        select = select.equal("is_public", public);
    }
    for wanted in call.query.all("extra_specs") {
        // A filter on a hidden spec would reveal its value.
        if !dictionary::parse("extra_specs", wanted)?.keys().all(|name| may_see(&call, name)) {
            select = select.and("1 = 0", values![]);
        }
    }
    let page = call.page(&volumes, select, &VOLUME_TYPES).await?;
    Ok(Json(renamed(call.list("volume_types", &page, |kind| shown(&call, kind)), "volume_type")))
}

/// The type, if they may see it. `default` is that of their project.
pub async fn find(volumes: &Volumes, call: &Call, id: &str) -> Result<VolumeType> {
    call.permit()?;
    let mut db = volumes.db.read().await?;
    let project = call.project().unwrap_or_default();
    match id {
        "default" => volumes.default_type(&mut db, project).await,
        _ if call.is_admin() => get(&mut db, "volume type", id).await,
        _ => volumes.visible_type(&mut db, project, id).await,
    }
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let kind = find(&volumes, &call, &id).await?;
    Ok(Json(json!({ "volume_type": shown(&call, &kind) })))
}

#[derive(Deserialize)]
struct Create {
    volume_type: New,
}

#[derive(Deserialize)]
struct New {
    name: Text,
    description: Option<Text>,
    extra_specs: Option<Specs>,
    #[serde(rename = "os-volume-type-access:is_public")]
    is_public: Option<Flag>,
    /// The name that an update has for the same.
    #[serde(rename = "is_public")]
    is_public_as_in_update: Option<Flag>,
}

/// Extra specs: names of letters, digits and `-_.:`, and any text, which may be sent as null.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct Specs(Attributes);

impl Specs {
    /// As they are kept.
    pub fn checked(self) -> Result<Attributes> {
        for (name, value) in &self.0 {
            let right = |letter: char| letter.is_ascii_alphanumeric() || "-_.: ".contains(letter);
            let short = |text: &str| text.chars().count() <= 255;
            if name.is_empty() || !short(name) || !name.chars().all(right) {
                return Err(Error::invalid(format!(
                    "Key Names can only contain letters, digits and -_.: — {name:?}"
                )));
            }
            if !value.as_str().is_some_and(short) {
                return Err(Error::invalid(format!(
                    "Invalid input for field '{name}': the value is not a string or is too long."
                )));
            }
        }
        check_schedule(&self.0)?;
        Ok(self.0)
    }
}

async fn create(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Create { volume_type: new }): Body<Create>,
) -> Result<Json<Value>> {
    call.permit()?;
    let kind = VolumeType {
        id: new_id(),
        name: named(new.name)?,
        description: text(new.description),
        is_public: new.is_public.or(new.is_public_as_in_update).is_none_or(|flag| flag.0),
        extra_specs: new.extra_specs.map(Specs::checked).transpose()?.unwrap_or_default(),
        qos_specs_id: None,
        encryption: Attributes::new(),
        created_at: Timestamp::now(),
    };
    volumes.check_container_of_type(&kind.extra_specs)?;
    let mut db = volumes.db.write().await?;
    kind.insert(&mut db).await?;
    db.commit().await?;
    let mut shown = shown(&call, &kind);
    // A new one has none, and Cinder does not say so.
    shown.as_object_mut().map(|shown| shown.remove("qos_specs_id"));
    Ok(Json(json!({ "volume_type": shown })))
}

fn named(name: Text) -> Result<String> {
    if name.0.is_empty() { Err(Error::invalid("Volume type name can not be empty.")) } else { Ok(name.0) }
}

#[derive(Deserialize)]
struct Update {
    volume_type: Changes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    name: Option<Text>,
    description: Option<Text>,
    is_public: Option<Flag>,
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { volume_type: changes }): Body<Update>,
) -> Result<Json<Value>> {
    call.permit()?;
    if changes.name.is_none() && changes.description.is_none() && changes.is_public.is_none() {
        return Err(Error::invalid(
            "Specify volume type name, description, is_public or a combination thereof.",
        ));
    }
    let mut db = volumes.db.write().await?;
    let mut kind: VolumeType = get(&mut db, "volume type", &id).await?;
    if let Some(name) = changes.name {
        kind.name = named(name)?;
    }
    kind.description = changes.description.map(|it| it.0).or(kind.description);
    kind.is_public = changes.is_public.map_or(kind.is_public, |flag| flag.0);
    kind.update(&mut db).await?;
    db.commit().await?;
    let mut shown = shown(&call, &kind);
    for name in ["qos_specs_id", "os-volume-type-access:is_public"] {
        shown.as_object_mut().map(|shown| shown.remove(name));
    }
    Ok(Json(json!({ "volume_type": shown })))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    call.permit()?;
    volumes.delete_type(&id).await?;
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
struct Access {
    project: String,
}

/// Gives a type that is not public to a project, or takes it away from one.
async fn act(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(body): Body<Attributes>,
) -> Result<StatusCode> {
    call.permit()?;
    let (name, given) = action(body)?;
    let Access { project } = arguments(given)?;
    let mut db = volumes.db.write().await?;
    let kind: VolumeType = get(&mut db, "volume type", &id).await?;
    let sql = "DELETE FROM volume_type_access WHERE type_id = $1 AND project_id = $2";
    let had = execute(&mut db, sql, values![id, project]).await? > 0;
    match name.as_str() {
        "addProjectAccess" if kind.is_public => {
            return Err(Error::invalid("Type access modification is not applicable to public volume type."));
        }
        "addProjectAccess" if had => {
            return Err(Error::Conflict(format!(
                "Volume type access for {id} / {project} combination already exists."
            )));
        }
        "addProjectAccess" => {
            let sql = "INSERT INTO volume_type_access (type_id, project_id) VALUES ($1, $2)";
            execute(&mut db, sql, values![id, project]).await?;
        }
        "removeProjectAccess" if had => {}
        "removeProjectAccess" => return Err(Error::not_found("volume type access", project)),
        _ => return Err(Error::invalid(format!("There is no such action: {name}"))),
    }
    db.commit().await?;
    Ok(StatusCode::ACCEPTED)
}

async fn access(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    call.permit()?;
    let mut db = volumes.db.read().await?;
    let kind: VolumeType = get(&mut db, "volume type", &id).await?;
    if kind.is_public {
        return Err(Error::not_found("access list of the public volume type", id));
    }
    let sql = "SELECT project_id FROM volume_type_access WHERE type_id = $1 ORDER BY project_id";
    let mut access = Vec::new();
    for row in rows(&mut db, sql, values![id]).await? {
        access.push(json!({ "volume_type_id": id, "project_id": row.get::<String>("project_id")? }));
    }
    Ok(Json(json!({ "volume_type_access": access })))
}

async fn defaults(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.since(62)?;
    call.permit()?;
    let sql = "SELECT project_id, type_id FROM volume_default_types ORDER BY project_id";
    let mut defaults = Vec::new();
    for row in rows(&mut *volumes.db.read().await?, sql, values![]).await? {
        let (project, kind): (String, String) = (row.get("project_id")?, row.get("type_id")?);
        defaults.push(json!({ "project_id": project, "volume_type_id": kind }));
    }
    Ok(Json(json!({ "default_types": defaults })))
}

async fn default(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
) -> Result<Json<Value>> {
    call.since(62)?;
    call.permit()?;
    let sql = "SELECT type_id FROM volume_default_types WHERE project_id = $1";
    let found = rows(&mut *volumes.db.read().await?, sql, values![project]).await?;
    let row = found.first().ok_or_else(|| Error::not_found("default volume type of project", &project))?;
    let kind: String = row.get("type_id")?;
    Ok(Json(json!({ "default_type": { "project_id": project, "volume_type_id": kind } })))
}

#[derive(Deserialize)]
struct SetDefault {
    default_type: Default,
}

#[derive(Deserialize)]
struct Default {
    volume_type: String,
}

async fn set_default(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
    Body(SetDefault { default_type }): Body<SetDefault>,
) -> Result<Json<Value>> {
    call.since(62)?;
    call.permit()?;
    let mut db = volumes.db.write().await?;
    let kind = volumes.visible_type(&mut db, &project, &default_type.volume_type).await;
    let kind = kind.map_err(|error| Error::invalid(error.to_string()))?;
    execute(&mut db, "DELETE FROM volume_default_types WHERE project_id = $1", values![project]).await?;
    let sql = "INSERT INTO volume_default_types (project_id, type_id) VALUES ($1, $2)";
    execute(&mut db, sql, values![project, kind.id]).await?;
    db.commit().await?;
    Ok(Json(json!({ "default_type": { "project_id": project, "volume_type_id": kind.id } })))
}

async fn unset_default(
    State(volumes): State<Volumes>,
    Path(project): Path<String>,
    call: Call,
) -> Result<StatusCode> {
    call.since(62)?;
    call.permit()?;
    let mut db = volumes.db.write().await?;
    execute(&mut db, "DELETE FROM volume_default_types WHERE project_id = $1", values![project]).await?;
    db.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}

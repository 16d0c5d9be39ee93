//! Projects whose catalogs do not have all endpoints.

use kodiak_service::db::{AssertSqlSafe, Connection, Record, Select, execute, row};
use kodiak_service::page::Filter;
use kodiak_service::{Error, Result, values};

use super::resource::check_name;
use super::{Change, Identity, Resource};
use crate::model::{Endpoint, EndpointGroup, Project, StoredPolicy};
use crate::store::projects::GIVEN_ENDPOINTS;
use crate::tokens::Event;

impl Resource for StoredPolicy {
    const KIND: &'static str = "policy";
    const PLURAL: &'static str = "policies";
    const FILTERS: &'static [Filter] = &[Filter::text("type").column("kind")];

    async fn check(&mut self, _before: Option<&StoredPolicy>, _db: &mut Change) -> Result<()> {
        check_name("Policy type", &self.kind, 255)
    }
}

impl Resource for EndpointGroup {
    const KIND: &'static str = "endpoint_group";
    const PLURAL: &'static str = "endpoint_groups";
    const NULLS_CHANGE_NOTHING: bool = true;
    const FILTERS: &'static [Filter] = &[Filter::text("name")];

    fn path(&self) -> String {
        format!("OS-EP-FILTER/endpoint_groups/{}", self.id)
    }

    async fn check(&mut self, _before: Option<&EndpointGroup>, _db: &mut Change) -> Result<()> {
        check_name("Endpoint group", &self.name, 255)?;
        if self.service_id.is_none() && self.region_id.is_none() && self.interface.is_none() {
            return Err(Error::invalid("'filters' must contain service_id, region_id or interface."));
        }
        Ok(())
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then_some(Event::Everybody)
    }
}

/// What can be given to a project, by its id.
#[derive(Clone, Debug)]
pub enum Given {
    /// An endpoint.
    Endpoint(String),
    /// All endpoints of a group.
    Group(String),
}

impl Given {
    /// Table and column.
    fn place(&self) -> (&'static str, &'static str) {
        match self {
            Given::Endpoint(_) => ("project_endpoints", "endpoint_id"),
            Given::Group(_) => ("project_endpoint_groups", "endpoint_group_id"),
        }
    }

    fn id(&self) -> &str {
        match self {
            Given::Endpoint(id) | Given::Group(id) => id,
        }
    }

    fn not_given(&self, project: &str) -> Error {
        let kind = match self {
            Given::Endpoint(_) => "endpoint",
            Given::Group(_) => "endpoint group",
        };
        Error::not_found(kind, format!("{} in project {project}", self.id()))
    }
}

impl Identity {
    /// Whether a project was given something.
    pub async fn check_given(&self, project: &str, given: &Given) -> Result<()> {
        let (table, column) = given.place();
        let sql = format!("SELECT project_id FROM {table} WHERE project_id = $1 AND {column} = $2");
        let found =
            row(&mut *self.db.read().await?, AssertSqlSafe(sql), values![project, given.id()]).await?;
        found.map(drop).ok_or_else(|| given.not_given(project))
    }

    /// From now on the project sees it, and nothing that it was not given.
    pub async fn give(&self, project: &str, given: &Given) -> Result<()> {
        let mut db = self.change().await?;
        Project::get(&mut db, project).await?.ok_or_else(|| Error::not_found("project", project))?;
        match given {
            Given::Endpoint(id) => exists::<Endpoint>(&mut db, id).await?,
            Given::Group(id) => exists::<EndpointGroup>(&mut db, id).await?,
        }
        let (table, column) = given.place();
        let sql =
            format!("INSERT INTO {table} (project_id, {column}) VALUES ($1, $2) ON CONFLICT DO NOTHING");
        execute(&mut db, AssertSqlSafe(sql), values![project, given.id()]).await?;
        db.tell(Event::Everybody);
        db.commit().await
    }

    /// Takes it from the project. One that has nothing sees everything.
    pub async fn take_back(&self, project: &str, given: &Given) -> Result<()> {
        let mut db = self.change().await?;
        let (table, column) = given.place();
        let sql = format!("DELETE FROM {table} WHERE project_id = $1 AND {column} = $2");
        if execute(&mut db, AssertSqlSafe(sql), values![project, given.id()]).await? == 0 {
            return Err(given.not_given(project));
        }
        db.tell(Event::Everybody);
        db.commit().await
    }

    /// The endpoints that a project was given, by itself and by groups.
    pub async fn given_endpoints(&self, project: &str) -> Result<Vec<Endpoint>> {
        let select = Select::<Endpoint>::new().and(GIVEN_ENDPOINTS, values![project, project]);
        Ok(select.all(&mut *self.db.read().await?).await?)
    }
}

async fn exists<R: Resource>(db: &mut Connection, id: &str) -> Result<()> {
    R::get(db, id).await?.map(drop).ok_or_else(|| Error::not_found(R::KIND, id))
}

/// Whether there is a project that does not see everything.
pub async fn any_given(db: &mut Connection) -> Result<bool> {
    let sql = "SELECT project_id FROM project_endpoints
        UNION ALL SELECT project_id FROM project_endpoint_groups LIMIT 1";
    Ok(row(db, sql, values![]).await?.is_some())
}

//! Unified limits. The model is flat: a project's limit depends on no other project's.

use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::quota::unified;
use kodiak_service::{Error, Result, quota};

use super::resource::{check_name, insert};
use super::{Change, Identity, Resource};
use crate::model::{Domain, Endpoint, Limit, Project, Region, RegisteredLimit, Service};

/// Name and description of the model, for services that ask how limits work together.
pub const MODEL: (&str, &str) =
    ("flat", "Each project's limit is independent of the limits of its parent and child projects.");

/// What a limit is of: two for the same thing are compared by it.
type Resourced<'a> = (&'a str, Option<&'a str>, &'a str);

impl Resource for RegisteredLimit {
    const KIND: &'static str = "registered_limit";
    const PLURAL: &'static str = "registered_limits";
    const FILTERS: &'static [Filter] =
        &[Filter::text("service_id"), Filter::text("region_id"), Filter::text("resource_name")];

    async fn check(&mut self, before: Option<&RegisteredLimit>, db: &mut Change) -> Result<()> {
        check_amount("default_limit", self.default_limit)?;
        check_resource(db, self.of()).await?;
        check_enforceable(db, self.of(), None).await?;
        match before {
            Some(before) if before.of() != self.of() => before.check_unused(db).await,
            _ => Ok(()),
        }
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        self.check_unused(db).await
    }
}

impl RegisteredLimit {
    fn of(&self) -> Resourced<'_> {
        (&self.service_id, self.region_id.as_deref(), &self.resource_name)
    }

    async fn check_unused(&self, db: &mut Connection) -> Result<()> {
        match find::<Limit>(db, self.of()).await? {
            None => Ok(()),
            Some(_) => Err(Error::Refused(format!(
                "Unable to update or delete registered limit {} because there are project limits associated with it.",
                self.id
            ))),
        }
    }
}

impl Resource for Limit {
    const KIND: &'static str = "limit";
    const PLURAL: &'static str = "limits";
    const FILTERS: &'static [Filter] = &[
        Filter::text("service_id"),
        Filter::text("region_id"),
        Filter::text("resource_name"),
        Filter::text("project_id"),
        Filter::text("domain_id"),
    ];

    fn target(&self) -> Target {
        let project = self.project_id.iter().map(|id| ("target.limit.project_id", id.clone()));
        project.chain(self.domain_id.iter().map(|id| ("target.limit.domain_id", id.clone()))).collect()
    }

    async fn check(&mut self, before: Option<&Limit>, db: &mut Change) -> Result<()> {
        check_amount("resource_limit", self.resource_limit)?;
        if let Some(before) = before {
            let same = self.of() == before.of()
                && (&self.project_id, &self.domain_id) == (&before.project_id, &before.domain_id);
            if !same {
                let refused = "Only a limit's resource_limit and description can be changed.";
                return Err(Error::invalid(refused));
            }
            check_enforceable(db, self.of(), self.domain_id.as_deref()).await?;
            return self.tell_service(db, Some(self.resource_limit)).await;
        }
        let exists = match (&self.project_id, &self.domain_id) {
            (Some(id), None) => Project::get(db, id).await?.is_some_and(|project| !project.is_domain),
            (None, Some(id)) => Domain::get(db, id).await?.is_some(),
            _ => return Err(Error::invalid("A limit requires exactly one of project_id and domain_id.")),
        };
        if !exists {
            return Err(Error::invalid("Could not find the project or domain of the limit."));
        }
        check_resource(db, self.of()).await?;
        check_enforceable(db, self.of(), self.domain_id.as_deref()).await?;
        match find::<RegisteredLimit>(db, self.of()).await? {
            Some(_) => self.tell_service(db, Some(self.resource_limit)).await,
            None => {
                Err(Error::invalid("Unable to create a limit that has no corresponding registered limit."))
            }
        }
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        self.tell_service(db, None).await
    }
}

impl Limit {
    /// Makes it the project's quota in the service that counts.
    async fn tell_service(&self, db: &mut Connection, limit: Option<i64>) -> Result<()> {
        let Some(project) = &self.project_id else { return Ok(()) };
        let Some(service) = Service::get(db, &self.service_id).await? else { return Ok(()) };
        if !unified::is_local(db, self.region_id.as_deref()).await? {
            return Ok(());
        }
        quota::set_for(db, &service.kind, (project, &self.resource_name), limit).await
    }

    fn of(&self) -> Resourced<'_> {
        (&self.service_id, self.region_id.as_deref(), &self.resource_name)
    }
}

fn check_amount(field: &str, amount: i64) -> Result<()> {
    if (-1..=i64::from(i32::MAX)).contains(&amount) {
        return Ok(());
    }
    Err(Error::invalid(format!("Invalid input for field '{field}': must be between -1 and {}.", i32::MAX)))
}

async fn check_resource(db: &mut Connection, (service, region, resource): Resourced<'_>) -> Result<()> {
    check_name("Resource", resource, 255)?;
    if Service::get(db, service).await?.is_none() {
        return Err(Error::invalid(format!("Could not find service: {service}.")));
    }
    match region {
        Some(region) if Region::get(db, region).await?.is_none() => {
            Err(Error::invalid(format!("Could not find region: {region}.")))
        }
        _ => Ok(()),
    }
}

/// Refuses a limit that would have no effect on a service of this cloud. Other services read their limits themselves.
async fn check_enforceable(db: &mut Connection, of: Resourced<'_>, domain: Option<&str>) -> Result<()> {
    let (service, region, resource) = of;
    let Some(Service { kind, .. }) = Service::get(db, service).await? else { return Ok(()) };
    if !unified::is_enforced(db, &kind).await? {
        return Ok(());
    }
    if let Some(region) = region
        && !unified::is_local(db, Some(region)).await?
    {
        let endpoints = Select::<Endpoint>::new().equal("service_id", service).equal("region_id", region);
        return match endpoints.first(db).await? {
            Some(_) => Ok(()),
            None => Err(Error::invalid(format!(
                "Invalid region_id '{region}': the {kind} service has no endpoint there. Use {} or no region.",
                unified::REGION
            ))),
        };
    }
    if let Some(domain) = domain {
        return Err(Error::invalid(format!(
            "Invalid domain_id '{domain}': the {kind} service does not enforce limits of domains. Set a limit for each project."
        )));
    }
    unified::check_resource(db, &kind, resource).await
}

async fn find<R: Record>(db: &mut Connection, of: Resourced<'_>) -> Result<Option<R>> {
    let (service, region, resource) = of;
    let select = Select::<R>::new().equal("service_id", service).equal("resource_name", resource);
    let select = match region {
        Some(region) => select.equal("region_id", region),
        None => select.and("region_id IS NULL", Vec::new()),
    };
    Ok(select.first(db).await?)
}

impl Identity {
    /// Stores all of them, or none.
    pub async fn create_all<R: Resource>(&self, records: Vec<R>) -> Result<Vec<R>> {
        let mut db = self.change().await?;
        let mut created = Vec::with_capacity(records.len());
        for record in records {
            created.push(insert(record, &mut db).await?);
        }
        db.commit().await?;
        Ok(created)
    }
}

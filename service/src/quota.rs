//! Quotas: how much of something a project may have.
//!
//! Nothing is reserved, so nothing can leak: [`Quotas::check`] counts the rows themselves, in the transaction that adds one,
//! and no other writer runs beside it.
//!
//! The first of these that exists is the limit: the project's [`unified`] limit, the project's quota, the registered
//! limit, the default quota, and [`Resource::limit`].

pub mod unified;

use std::borrow::Cow;
use std::collections::BTreeMap;

use http::StatusCode;

use crate::db::{AssertSqlSafe, Connection, Write, execute, row, rows};
use crate::error::{Error, Result};
use crate::values;

/// A limit that is none.
pub const UNLIMITED: i64 = -1;

/// Something that is counted.
#[derive(Clone, Copy, Debug)]
pub struct Resource {
    /// Its name, as `instances`.
    pub name: &'static str,
    /// The limit of projects for which nobody has set another.
    pub limit: i64,
    /// A query for how much of it the project `$1` has, in the column `used`.
    pub used: &'static str,
}

/// What a service counts, and how it refuses.
#[derive(Clone, Copy, Debug)]
pub struct Quotas {
    /// The service.
    pub service: &'static str,
    /// Its resources.
    pub resources: &'static [Resource],
    /// Those that have limits for each kind of thing too.
    pub kinds: Option<Kinds>,
    /// [`nova`], [`cinder`] or [`neutron`].
    pub refusal: fn(&[Excess]) -> Error,
}

/// Kinds of things, of which each has limits of its own, as `volumes_KIND`.
#[derive(Clone, Copy, Debug)]
pub struct Kinds {
    /// A query for their names, in the column `name`.
    pub names: &'static str,
    /// What is limited. The queries take the kind's name as `$2`.
    pub resources: &'static [Resource],
}

/// A resource, or what there is of it of one kind.
struct Counted {
    name: Cow<'static, str>,
    resource: &'static Resource,
    kind: Option<String>,
}

impl Counted {
    fn of(resource: &'static Resource) -> Counted {
        Counted { name: resource.name.into(), resource, kind: None }
    }

    fn of_kind(resource: &'static Resource, kind: &str) -> Counted {
        Counted { name: format!("{}_{kind}", resource.name).into(), resource, kind: Some(kind.to_owned()) }
    }

    async fn used(&self, db: &mut Connection, project: &str) -> Result<i64> {
        let sql = AssertSqlSafe(self.resource.used);
        let row = match &self.kind {
            None => row(db, sql, values![project]).await?,
            Some(kind) => row(db, sql, values![project, kind]).await?,
        };
        Ok(row.map_or(Ok(0), |row| row.get("used"))?)
    }
}

/// A project's part of a resource.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Usage {
    /// The resource.
    pub name: Cow<'static, str>,
    /// How much the project may have; [`UNLIMITED`].
    pub limit: i64,
    /// How much it has.
    pub used: i64,
}

/// What was asked for and is too much.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Excess {
    /// What there is already.
    pub usage: Usage,
    /// How much more was asked for.
    pub asked: i64,
}

impl Quotas {
    /// Refuses what would be too much, before it is made in the same transaction.
    pub async fn check(&self, db: &mut Write, project: &str, asked: &[(&str, i64)]) -> Result<()> {
        let counted = |(name, asked): &(&str, i64)| Ok((Counted::of(self.resource(name)?), *asked));
        self.refuse_excess(db, project, asked.iter().map(counted).collect::<Result<_>>()?).await
    }

    /// The same by the limits of one kind, where it has some.
    pub async fn check_kind(
        &self,
        db: &mut Write,
        project: &str,
        kind: &str,
        asked: &[(&str, i64)],
    ) -> Result<()> {
        let resources = self.kinds.map_or(&[][..], |kinds| kinds.resources);
        let counted = |(name, asked): &(&str, i64)| {
            let resource = resources.iter().find(|resource| resource.name == *name)?;
            Some((Counted::of_kind(resource, kind), *asked))
        };
        self.refuse_excess(db, project, asked.iter().filter_map(counted).collect()).await
    }

    async fn refuse_excess(&self, db: &mut Write, project: &str, asked: Vec<(Counted, i64)>) -> Result<()> {
        let limits = self.limits(db, project).await?;
        let mut excess = Vec::new();
        for (counted, asked) in asked {
            let limit = limits.of(&counted);
            // Making smaller is always allowed.
            if limit == UNLIMITED || asked <= 0 {
                continue;
            }
            let used = counted.used(db, project).await?;
            if used.saturating_add(asked) > limit {
                excess.push(Excess { usage: Usage { name: counted.name, limit, used }, asked });
            }
        }
        if excess.is_empty() { Ok(()) } else { Err((self.refusal)(&excess)) }
    }

    /// All resources of a project.
    pub async fn usage(&self, db: &mut Connection, project: &str) -> Result<Vec<Usage>> {
        let limits = self.limits(db, project).await?;
        let mut usages = Vec::new();
        for counted in self.counted(db).await? {
            let limit = limits.of(&counted);
            let used = counted.used(db, project).await?;
            usages.push(Usage { name: counted.name, limit, used });
        }
        Ok(usages)
    }

    /// As [`Quotas::usage`], but only the resources that have a limit. The others are not counted.
    pub async fn limited_usage(&self, db: &mut Connection, project: &str) -> Result<Vec<Usage>> {
        let limits = self.limits(db, project).await?;
        let mut usages = Vec::new();
        for counted in self.counted(db).await? {
            let limit = limits.of(&counted);
            if limit != UNLIMITED {
                let used = counted.used(db, project).await?;
                usages.push(Usage { name: counted.name, limit, used });
            }
        }
        Ok(usages)
    }

    async fn counted(&self, db: &mut Connection) -> Result<Vec<Counted>> {
        let mut all: Vec<Counted> = self.resources.iter().map(Counted::of).collect();
        if let Some(kinds) = self.kinds {
            for row in rows(db, kinds.names, values![]).await? {
                let kind: String = row.get("name")?;
                all.extend(kinds.resources.iter().map(|resource| Counted::of_kind(resource, &kind)));
            }
        }
        Ok(all)
    }

    /// Sets the limit of a project, or of all without their own if that is empty. Nothing as limit: the default again.
    /// It may be less than there is already; then nothing more is made.
    pub async fn set(&self, db: &mut Write, project: &str, name: &str, limit: Option<i64>) -> Result<()> {
        if !self.counted(db).await?.iter().any(|counted| counted.name == name) {
            return Err(no_quota(name));
        }
        if limit.is_some_and(|limit| limit < UNLIMITED) {
            return Err(Error::invalid(format!("The quota for {name} must be -1 (unlimited) or greater.")));
        }
        set(db, self.service, (project, name), limit).await
    }

    /// [`Quotas::set`] for a client's request. Refuses a value that a unified limit would override.
    pub async fn update(&self, db: &mut Write, project: &str, name: &str, limit: i64) -> Result<()> {
        let limits = self.limits(db, project).await?;
        match limits.unified(name, project.is_empty()) {
            // Forms and Terraform send back the values that they have read.
            Some(unified) if unified.amount == limit => Ok(()),
            Some(unified) => Err(unified.overrides()),
            None => self.set(db, project, name, Some(limit)).await,
        }
    }

    /// Gives a project the defaults again.
    pub async fn forget(&self, db: &mut Write, project: &str) -> Result<()> {
        let sql = "DELETE FROM quotas WHERE service = $1 AND project_id = $2";
        execute(db, sql, values![self.service, project]).await?;
        Ok(())
    }

    fn resource(&self, name: &str) -> Result<&'static Resource> {
        let found = self.resources.iter().find(|resource| resource.name == name);
        found.ok_or_else(|| no_quota(name))
    }

    async fn limits(&self, db: &mut Connection, project: &str) -> Result<Limits> {
        let sql = "SELECT project_id, resource, hard_limit FROM quotas WHERE service = $1 AND project_id IN ($2, '')";
        let unified = unified::load(db, self.service, project).await?;
        let mut limits = Limits { unified, own: BTreeMap::new(), defaults: BTreeMap::new() };
        for row in rows(db, sql, values![self.service, project]).await? {
            let owner: String = row.get("project_id")?;
            let set = if owner.is_empty() { &mut limits.defaults } else { &mut limits.own };
            set.insert(row.get("resource")?, row.get("hard_limit")?);
        }
        Ok(limits)
    }
}

/// Everything that sets a limit for one project in one service.
struct Limits {
    unified: Vec<unified::Limit>,
    /// The project's quotas.
    own: BTreeMap<String, i64>,
    /// The default quotas that an operator has set.
    defaults: BTreeMap<String, i64>,
}

impl Limits {
    fn unified(&self, name: &str, is_default: bool) -> Option<&unified::Limit> {
        self.unified.iter().find(|limit| limit.quota == name && limit.is_default == is_default)
    }

    /// The limit that is enforced.
    fn of(&self, counted: &Counted) -> i64 {
        let name = &*counted.name;
        let unified = |is_default| self.unified(name, is_default).map(|limit| limit.amount);
        unified(false)
            .or_else(|| self.own.get(name).copied())
            .or_else(|| unified(true))
            .or_else(|| self.defaults.get(name).copied())
            .unwrap_or(counted.resource.limit)
    }
}

/// Replaces a project's quota with its unified limit, for the service of this type in the catalog. Nodes of older
/// versions read only this copy.
pub async fn set_for(db: &mut Connection, kind: &str, of: (&str, &str), limit: Option<i64>) -> Result<()> {
    let (project, resource) = of;
    set(db, unified::service_of(kind), (project, unified::quota_name(kind, resource)), limit).await
}

async fn set(
    db: &mut Connection,
    service: &str,
    (project, resource): (&str, &str),
    limit: Option<i64>,
) -> Result<()> {
    let sql = "DELETE FROM quotas WHERE service = $1 AND project_id = $2 AND resource = $3";
    execute(db, sql, values![service, project, resource]).await?;
    if let Some(limit) = limit {
        let sql = "INSERT INTO quotas (service, project_id, resource, hard_limit) VALUES ($1, $2, $3, $4)";
        execute(db, sql, values![service, project, resource, limit]).await?;
    }
    Ok(())
}

fn no_quota(name: &str) -> Error {
    Error::invalid(format!("Unknown quota resource: {name}."))
}

/// As Nova refuses.
pub fn nova(excess: &[Excess]) -> Error {
    let list = |part: fn(&Excess) -> String| excess.iter().map(part).collect::<Vec<_>>().join(", ");
    let names = list(|excess| excess.usage.name.to_string());
    let asked = list(|excess| excess.asked.to_string());
    let used = list(|excess| excess.usage.used.to_string());
    let limits = list(|excess| excess.usage.limit.to_string());
    let message =
        format!("Quota exceeded for {names}: Requested {asked}, but already used {used} of {limits} {names}");
    Error::OverQuota { status: StatusCode::FORBIDDEN, message }
}

/// As Cinder refuses.
pub fn cinder(excess: &[Excess]) -> Error {
    let message = match excess.first() {
        Some(Excess { usage: Usage { name, limit, used }, asked }) if name.starts_with("gigabytes") => {
            format!(
                "VolumeSizeExceedsAvailableQuota: Requested volume or snapshot exceeds allowed {name} quota. \
             Requested {asked}G, quota is {limit}G and {used}G has been consumed."
            )
        }
        Some(Excess { usage: Usage { name, limit, .. }, .. }) => format!(
            "VolumeLimitExceeded: Maximum number of volumes allowed ({limit}) exceeded for quota '{name}'."
        ),
        None => "Quota exceeded.".into(),
    };
    Error::OverQuota { status: StatusCode::PAYLOAD_TOO_LARGE, message }
}

/// As Neutron refuses.
pub fn neutron(excess: &[Excess]) -> Error {
    let names: Vec<String> = excess.iter().map(|excess| format!("'{}'", excess.usage.name)).collect();
    let message = format!("Quota exceeded for resources: [{}].", names.join(", "));
    Error::OverQuota { status: StatusCode::CONFLICT, message }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::testing::on_each_database;

    const PORTS: Quotas = Quotas {
        service: "test",
        resources: &[Resource {
            name: "port",
            limit: 5,
            used: "SELECT COUNT(*) AS used FROM ports WHERE project_id = $1",
        }],
        kinds: None,
        refusal: neutron,
    };

    #[tokio::test]
    async fn as_many_as_allowed_are_made_however_many_ask_at_once() {
        on_each_database(async |database| {
            let mut db = database.write().await.unwrap();
            execute(&mut db, "CREATE TABLE ports (project_id TEXT)", values![]).await.unwrap();
            db.commit().await.unwrap();
            let make = || {
                database.group((), |(), db| {
                    Box::pin(async move {
                        PORTS.check(db, "a", &[("port", 1)]).await?;
                        execute(db, "INSERT INTO ports (project_id) VALUES ('a')", values![]).await?;
                        Ok(())
                    })
                })
            };
            let made = join_all((0..20).map(|_| make())).await;
            assert_eq!(made.iter().filter(|made| made.is_ok()).count(), 5);
            let error = made.into_iter().find_map(Result::err).unwrap();
            assert_eq!(error.status(), StatusCode::CONFLICT);
            assert_eq!(error.to_string(), "Quota exceeded for resources: ['port'].");
            let mut db = database.write().await.unwrap();
            PORTS.set(&mut db, "", "port", Some(6)).await.unwrap();
            assert!(PORTS.check(&mut db, "a", &[("port", 1)]).await.is_ok());
            PORTS.set(&mut db, "a", "port", Some(0)).await.unwrap();
            let usage = PORTS.usage(&mut db, "a").await.unwrap();
            assert_eq!(usage, [Usage { name: "port".into(), limit: 0, used: 5 }]);
            assert!(PORTS.check(&mut db, "a", &[("port", 1)]).await.is_err());
            PORTS.set(&mut db, "a", "port", Some(UNLIMITED)).await.unwrap();
            assert!(PORTS.check(&mut db, "a", &[("port", 100)]).await.is_ok());
        })
        .await;
    }

    #[test]
    fn each_service_refuses_as_its_original() {
        let excess = |name: &'static str, limit, used, asked| Excess {
            usage: Usage { name: name.into(), limit, used },
            asked,
        };
        let error = nova(&[excess("instances", 10, 10, 1), excess("cores", 20, 19, 2)]);
        let message = "Quota exceeded for instances, cores: Requested 1, 2, but already used 10, 19 of 10, 20 \
                       instances, cores";
        assert_eq!((error.status().as_u16(), error.to_string().as_str()), (403, message));
        let error = cinder(&[excess("volumes", 10, 10, 1)]);
        assert_eq!(error.status().as_u16(), 413);
        assert!(error.to_string().contains("(10) exceeded for quota 'volumes'"));
    }
}

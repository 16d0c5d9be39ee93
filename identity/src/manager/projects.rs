//! Domains and projects.

use std::collections::BTreeSet;

use kodiak_service::body::Attributes;
use kodiak_service::db::{self, Record, Select, execute};
use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result, values};
use serde_json::{Value, json};

use super::resource::{check_name, check_options, insert, update};
use super::{Change, Identity, Resource};
use crate::model::{DEFAULT_DOMAIN, Domain, Project};
use crate::store::access;
use crate::store::projects::{ABOVE, BELOW};
use crate::tokens::Event;

/// Projects above each other, the domain included, as Keystone's default.
const MAX_DEPTH: usize = 5;
const MAX_TAGS: usize = 80;
const LONGEST_TAG: usize = 255;

impl Resource for Domain {
    const KIND: &'static str = "domain";
    const PLURAL: &'static str = "domains";
    const FILTERS: &'static [Filter] = &[Filter::text("name"), Filter::flag("enabled"), Filter::text("id")];

    fn target(&self) -> Target {
        vec![("target.domain.id", self.id.clone())]
    }

    async fn check(&mut self, _before: Option<&Domain>, _db: &mut Change) -> Result<()> {
        check_name("Domain", &self.name, 64)?;
        check_options(&self.options, &["immutable"])
    }

    /// Everything in it goes too.
    async fn clear(&self, db: &mut Change) -> Result<()> {
        clear_domain(&self.id, self.enabled, db).await
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then_some(Event::Everybody)
    }
}

async fn clear_domain(id: &str, enabled: bool, db: &mut Change) -> Result<()> {
    if enabled {
        return Err(Error::Refused(
            "Cannot delete a domain that is enabled, please disable it first.".into(),
        ));
    }
    if id == DEFAULT_DOMAIN {
        return Err(Error::Refused("Cannot delete the default domain.".into()));
    }
    for statement in [
        "DELETE FROM assignments WHERE place IN (SELECT id FROM projects WHERE domain_id = $1 OR id = $1)",
        "DELETE FROM assignments WHERE actor IN
            (SELECT id FROM users WHERE domain_id = $1 UNION SELECT id FROM groups WHERE domain_id = $1)",
        "DELETE FROM users WHERE domain_id = $1",
        "DELETE FROM groups WHERE domain_id = $1",
        "DELETE FROM roles WHERE domain_id = $1",
        "DELETE FROM projects WHERE domain_id = $1",
    ] {
        execute(db, statement, values![id]).await?;
    }
    Ok(())
}

impl Resource for Project {
    const KIND: &'static str = "project";
    const PLURAL: &'static str = "projects";
    const FILTERS: &'static [Filter] = &[
        Filter::text("name"),
        Filter::text("domain_id"),
        Filter::text("parent_id"),
        Filter::flag("enabled"),
        Filter::flag("is_domain"),
    ];

    fn target(&self) -> Target {
        // Who may make projects in a domain may not make domains.
        let domain = self.domain_id.as_ref().filter(|_| !self.is_domain).unwrap_or(&self.id).clone();
        let is_domain = if self.is_domain { "True" } else { "False" };
        vec![
            ("target.project.id", self.id.clone()),
            ("target.project.domain_id", domain),
            ("target.project.is_domain", is_domain.to_owned()),
        ]
    }

    fn fresh(domain: &str) -> Value {
        json!({ "domain_id": domain })
    }

    async fn check(&mut self, before: Option<&Project>, db: &mut Change) -> Result<()> {
        check_name("Project", &self.name, 64)?;
        check_options(&self.options, &["immutable"])?;
        check_tags(&self.tags)?;
        match before {
            Some(before) => self.check_place(before)?,
            None => self.find_place(db).await?,
        }
        match before {
            Some(before) if before.enabled == self.enabled => Ok(()),
            _ => self.check_enabled(db).await,
        }
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        if self.is_domain {
            return clear_domain(&self.id, self.enabled, db).await;
        }
        if Select::<Project>::new().equal("parent_id", &self.id).first(db).await?.is_some() {
            return Err(Error::Refused(format!(
                "Cannot delete the project {} since it is not a leaf in the hierarchy.",
                self.id
            )));
        }
        access::forget(db, &self.id).await
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then_some(Event::Everybody)
    }
}

impl Project {
    fn check_place(&self, before: &Project) -> Result<()> {
        let same = [
            ("domain_id", self.domain_id == before.domain_id),
            ("parent_id", self.parent_id == before.parent_id),
            ("is_domain", self.is_domain == before.is_domain),
        ];
        match same.iter().find(|(_, same)| !same) {
            Some((name, _)) => Err(Error::Refused(format!("Update of `{name}` is not allowed."))),
            None => Ok(()),
        }
    }

    /// Nothing below a project that is disabled is enabled. Domains are looked at whenever one of their projects is used.
    async fn check_enabled(&self, db: &mut Change) -> Result<()> {
        if self.is_domain {
            return Ok(());
        }
        let select = Select::<Project>::new().equal("is_domain", false).equal("enabled", !self.enabled);
        let select = match (self.enabled, &self.parent_id) {
            // From the parent on: a new one is not stored yet.
            (true, Some(parent)) => select.and(&format!("id = ? OR {ABOVE}"), values![parent, parent]),
            _ => select.and(BELOW, values![self.id]),
        };
        match select.first(db).await? {
            None => Ok(()),
            Some(other) if self.enabled => Err(Error::Refused(format!(
                "Cannot enable project {} since it has a disabled parent: {}.",
                self.id, other.id
            ))),
            Some(other) => Err(Error::Refused(format!(
                "Cannot disable project {} since its subtree contains an enabled project: {}.",
                self.id, other.id
            ))),
        }
    }

    /// A new project hangs from its parent, in whose domain it is, or from its domain.
    async fn find_place(&mut self, db: &mut Change) -> Result<()> {
        if self.is_domain {
            if self.parent_id.is_some() {
                return Err(Error::invalid("A project acting as a domain cannot have a parent."));
            }
            self.domain_id = None;
            return Ok(());
        }
        let parent = self.parent_id.clone().or(self.domain_id.clone()).unwrap_or(DEFAULT_DOMAIN.into());
        let mut above = Some(parent.clone());
        let mut depth = 0;
        while let Some(id) = above {
            let project = Project::get(db, &id).await?;
            let kind = if self.parent_id.is_some() { "project" } else { "domain" };
            let project = project.ok_or_else(|| Error::not_found(kind, &id))?;
            depth += 1;
            if depth > MAX_DEPTH {
                return Err(Error::Refused(format!("Max hierarchy depth reached for {id} branch.")));
            }
            if project.is_domain && self.domain_id.as_ref().is_some_and(|domain| *domain != project.id) {
                return Err(Error::invalid("A project must be in the same domain as its parent."));
            }
            if project.is_domain {
                self.domain_id = Some(project.id);
            }
            above = project.parent_id;
        }
        self.parent_id = Some(parent);
        Ok(())
    }
}

fn check_tags(tags: &[String]) -> Result<()> {
    let is_wrong =
        |tag: &String| tag.is_empty() || tag.contains(['/', ',']) || tag.chars().count() > LONGEST_TAG;
    let different: BTreeSet<&String> = tags.iter().collect();
    if tags.len() > MAX_TAGS || different.len() < tags.len() || tags.iter().any(is_wrong) {
        return Err(Error::invalid(format!(
            "A project can have at most {MAX_TAGS} tags. Each must be unique, \
             have 1 to {LONGEST_TAG} characters and contain no slash or comma."
        )));
    }
    Ok(())
}

impl Identity {
    /// Stores a new domain, whose ID the client may have chosen.
    pub(crate) async fn create_domain(&self, domain: Domain) -> Result<Domain> {
        let mut db = self.change().await?;
        // Assignments and revocations identify these records by ID alone.
        let sql = "SELECT id FROM projects WHERE id = $1
            UNION ALL SELECT id FROM users WHERE id = $1 UNION ALL SELECT id FROM groups WHERE id = $1";
        if db::row(&mut db, sql, values![domain.id]).await?.is_some() {
            return Err(Error::Conflict(format!(
                "The ID {} is already in use. Choose another explicit_domain_id.",
                domain.id
            )));
        }
        let domain = insert(domain, &mut db).await?;
        db.commit().await?;
        Ok(domain)
    }

    /// Changes the tags of a project; what they are now.
    pub async fn retag(
        &self,
        id: &str,
        change: impl FnOnce(&mut Vec<String>) -> Result<()> + Send,
    ) -> Result<Vec<String>> {
        let mut db = self.change().await?;
        let project = Project::get(&mut db, id).await?;
        let mut tags = project.ok_or_else(|| Error::not_found(Project::KIND, id))?.tags;
        change(&mut tags)?;
        let given = Attributes::from_iter([("tags".to_owned(), json!(tags))]);
        let project: Project = update(id, given, &mut db).await?;
        db.commit().await?;
        Ok(project.tags)
    }

    /// All that are selected.
    pub async fn all<R: Resource>(&self, select: Select<R>) -> Result<Vec<R>> {
        Ok(select.all(&mut *self.db.read().await?).await?)
    }

    /// All projects that a condition holds for.
    pub async fn projects(&self, condition: &str, values: Vec<db::Value>) -> Result<Vec<Project>> {
        Ok(Select::<Project>::new().and(condition, values).all(&mut *self.db.read().await?).await?)
    }
}

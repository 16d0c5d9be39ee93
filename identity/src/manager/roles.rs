//! Roles.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result};

use super::resource::{check_name, check_options};
use super::users::check_domain;
use super::{Change, Identity, Resource};
use crate::model::Role;
use crate::store::access;
use crate::tokens::Event;

impl Resource for Role {
    const KIND: &'static str = "role";
    const PLURAL: &'static str = "roles";
    const FILTERS: &'static [Filter] = &[Filter::text("name"), Filter::text("domain_id")];

    fn target(&self) -> Target {
        let domain = self.domain_id.clone().unwrap_or_else(|| "None".to_owned());
        vec![
            ("target.role.id", self.id.clone()),
            ("target.role.name", self.name.clone()),
            ("target.role.domain_id", domain),
        ]
    }

    async fn check(&mut self, before: Option<&Role>, db: &mut Change) -> Result<()> {
        check_name("Role", &self.name, 255)?;
        check_options(&self.options, &["immutable"])?;
        match (&self.domain_id, before) {
            (domain, Some(before)) if *domain != before.domain_id => {
                Err(Error::invalid("Cannot change Domain ID"))
            }
            (Some(domain), None) => check_domain(domain, None, db).await,
            _ => Ok(()),
        }
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then_some(Event::Everybody)
    }
}

/// Whoever has a role that implies it administrates the cloud: nobody shall give that away unawares.
const NEVER_IMPLIED: &str = "admin";

impl Identity {
    /// Whoever has one role has the other one too.
    pub async fn imply(&self, prior: &Role, implied: &Role) -> Result<()> {
        if implied.name == NEVER_IMPLIED || (implied.domain_id.is_some() && prior.domain_id.is_none()) {
            return Err(Error::Refused(format!("{} cannot be an implied role.", implied.id)));
        }
        let mut db = self.change().await?;
        if !access::imply(&mut db, &prior.id, &implied.id).await? {
            return Err(Error::Conflict(format!("Role {} already implies role {}.", prior.id, implied.id)));
        }
        db.tell(Event::Everybody);
        db.commit().await
    }

    /// Ends that.
    pub async fn imply_no_longer(&self, prior: &str, implied: &str) -> Result<()> {
        let mut db = self.change().await?;
        if !access::imply_no_longer(&mut db, prior, implied).await? {
            return Err(not_implied(prior, implied));
        }
        db.tell(Event::Everybody);
        db.commit().await
    }

    /// Whether a role implies another one by itself.
    pub async fn check_implied(&self, prior: &str, implied: &str) -> Result<()> {
        let implications = self.implications().await?;
        let found = implications.get(prior).is_some_and(|roles| roles.contains(implied));
        if found { Ok(()) } else { Err(not_implied(prior, implied)) }
    }

    /// Which roles each role implies by itself.
    pub async fn implications(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        access::implications(&mut *self.db.read().await?).await
    }
}

fn not_implied(prior: &str, implied: &str) -> Error {
    Error::not_found("implied role", format!("{prior} does not imply {implied}"))
}

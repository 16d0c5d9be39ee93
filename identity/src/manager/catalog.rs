//! The catalog, and what it is made of.

use std::net::SocketAddr;
use std::sync::Arc;

use kodiak_service::context::{Asker, Scope};
use kodiak_service::db::{Record, Select};
use kodiak_service::page::Filter;
use kodiak_service::{Error, Result};
use serde::Serialize;
use serde_json::{Value, json};

use super::endpoint_filters::any_given;
use super::resource::{check_name, insert};
use super::{Change, Identity, Resource};
use crate::CatalogEntry;
use crate::model::{Endpoint, Region, Service, new_id};
use crate::tokens::Event;

/// What an endpoint's address may be made of.
const PLACEHOLDERS: [&str; 5] = ["project_id", "tenant_id", "user_id", "domain_id", "host"];

impl Resource for Region {
    const KIND: &'static str = "region";
    const PLURAL: &'static str = "regions";
    const FILTERS: &'static [Filter] = &[Filter::text("parent_region_id")];

    /// People give regions ids that they can read.
    fn fresh(_domain: &str) -> Value {
        json!({ "id": new_id() })
    }

    async fn check(&mut self, _before: Option<&Region>, db: &mut Change) -> Result<()> {
        check_name("Region", &self.id, 255)?;
        let mut above = self.parent_region_id.clone();
        while let Some(id) = above {
            if id == self.id {
                return Err(Error::Refused(format!("Region {id} cannot be its own ancestor.")));
            }
            let parent = Region::get(db, &id).await?;
            above = parent.ok_or_else(|| Error::not_found("region", id))?.parent_region_id;
        }
        Ok(())
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        let endpoint = Select::<Endpoint>::new().equal("region_id", &self.id).first(db).await?;
        let part = Select::<Region>::new().equal("parent_region_id", &self.id).first(db).await?;
        if endpoint.is_some() || part.is_some() {
            return Err(Error::Refused(format!(
                "Unable to delete region {} because it has associated endpoints or child regions.",
                self.id
            )));
        }
        Ok(())
    }
}

impl Resource for Service {
    const KIND: &'static str = "service";
    const PLURAL: &'static str = "services";
    const FILTERS: &'static [Filter] = &[Filter::text("type").column("kind"), Filter::text("name")];

    async fn check(&mut self, _before: Option<&Service>, _db: &mut Change) -> Result<()> {
        check_name("Service type", &self.kind, 255)
    }

    fn touches(&self, _new: bool) -> Option<Event> {
        Some(Event::Everybody)
    }
}

impl Resource for Endpoint {
    const KIND: &'static str = "endpoint";
    const PLURAL: &'static str = "endpoints";
    const FILTERS: &'static [Filter] =
        &[Filter::text("service_id"), Filter::text("region_id"), Filter::text("interface")];

    /// Version 2 called it `region`, and clients still look there.
    fn shown(&self) -> serde_json::Result<Value> {
        let mut shown = serde_json::to_value(self)?;
        shown["region"] = json!(self.region_id);
        Ok(shown)
    }

    async fn check(&mut self, before: Option<&Endpoint>, db: &mut Change) -> Result<()> {
        let is_changed = self.region_id.is_some() && before.is_none_or(|old| old.region_id != self.region_id);
        match self.extra.remove("region") {
            Some(Value::String(region)) if !is_changed => self.region_id = Some(region),
            None | Some(Value::String(_)) => {}
            Some(_) => return Err(Error::invalid("Invalid input for field 'region': must be a string.")),
        }
        if !["public", "internal", "admin"].contains(&self.interface.as_str()) {
            return Err(Error::invalid(
                "Invalid input for field 'interface': must be public, internal or admin.",
            ));
        }
        if addressed(&self.url, |name| PLACEHOLDERS.contains(&name).then_some("")).is_none() {
            return Err(Error::invalid(format!(
                "Invalid input for field 'url': NAME in $(NAME)s must be one of {PLACEHOLDERS:?}."
            )));
        }
        if Service::get(db, &self.service_id).await?.is_none() {
            return Err(Error::invalid(format!("Could not find service: {}.", self.service_id)));
        }
        // Who names a region for the first time makes it.
        if let Some(id) = self.region_id.clone()
            && Region::get(db, &id).await?.is_none()
        {
            insert(Region { id, ..Default::default() }, db).await?;
        }
        Ok(())
    }

    fn touches(&self, _new: bool) -> Option<Event> {
        Some(Event::Everybody)
    }
}

/// A service as a token's catalog shows it.
#[derive(Clone, Debug, Serialize)]
pub struct CatalogService {
    id: String,
    #[serde(rename = "type")]
    kind: String,
    name: String,
    endpoints: Vec<CatalogEndpoint>,
}

#[derive(Clone, Debug, Serialize)]
struct CatalogEndpoint {
    id: String,
    interface: String,
    region: Option<String>,
    region_id: Option<String>,
    url: String,
}

/// The catalog as it was when there were so many events.
pub struct Cached {
    epoch: u64,
    services: Vec<CatalogService>,
    /// Whether some projects do not see all of it.
    is_filtered: bool,
}

impl Identity {
    /// The catalog as somebody sees it who came to a host. An endpoint whose address names a project is only there for who acts
    /// on one. `$(host)s` is of clouds in which each machine serves everything: clients stay at the one that they chose.
    pub async fn catalog(&self, asker: &Asker, host: &str) -> Result<Vec<CatalogService>> {
        let cached = self.cached_catalog().await?;
        let value = |name: &str| match (name, &asker.scope) {
            ("host", _) => Some(host),
            ("user_id", _) => Some(asker.user.id.as_str()),
            ("project_id" | "tenant_id", Scope::Project { project, .. }) => Some(project.id.as_str()),
            ("domain_id", Scope::Domain(domain)) => Some(domain.id.as_str()),
            _ => None,
        };
        let given: Vec<String> = match &asker.scope {
            Scope::Project { project, .. } if cached.is_filtered => {
                self.given_endpoints(&project.id).await?.into_iter().map(|endpoint| endpoint.id).collect()
            }
            _ => Vec::new(),
        };
        let mut services = cached.services.clone();
        let is_admin_project = matches!(asker.scope, Scope::Project { is_admin_project: true, .. });
        if let Some(account) = self.settings.admin_account.as_ref().filter(|_| is_admin_project) {
            for endpoint in services.iter_mut().flat_map(|service| &mut service.endpoints) {
                endpoint.url = endpoint.url.replace("/AUTH_$(project_id)s", &format!("/AUTH_{account}"));
            }
        }
        for service in &mut services {
            service.endpoints.retain_mut(|endpoint| match addressed(&endpoint.url, value) {
                _ if !given.is_empty() && !given.contains(&endpoint.id) => false,
                Some(url) => {
                    endpoint.url = url;
                    true
                }
                None => false,
            });
        }
        Ok(services)
    }

    /// Makes this instance report these URLs in place of stored ones that have `$(host)s` or a loopback address, whose
    /// scheme and port may be another instance's. Call it once, before serving.
    pub fn prefer_endpoints(&self, region: &str, entries: Vec<CatalogEntry>) {
        self.prefer_endpoints_always_for(region, entries, &[]);
    }

    /// Like [`Identity::prefer_endpoints`], but the entries of these service types replace any stored URL.
    pub fn prefer_endpoints_always_for(
        &self,
        region: &str,
        entries: Vec<CatalogEntry>,
        kinds: &'static [&str],
    ) {
        self.preferred.get_or_init(|| (region.to_owned(), entries, kinds));
        self.catalog.store(None);
    }

    async fn cached_catalog(&self) -> Result<Arc<Cached>> {
        let epoch = self.events.epoch("").0;
        if let Some(cached) = self.catalog.load_full().filter(|cached| cached.epoch == epoch) {
            return Ok(cached);
        }
        let mut db = self.db.read().await?;
        let services = Select::<Service>::new().equal("enabled", true).all(&mut db).await?;
        let endpoints = Select::<Endpoint>::new().equal("enabled", true).all(&mut db).await?;
        let mut shown: Vec<CatalogService> = services
            .into_iter()
            .map(|service| CatalogService {
                id: service.id,
                kind: service.kind,
                name: service.name.unwrap_or_default(),
                endpoints: Vec::new(),
            })
            .collect();
        for endpoint in endpoints {
            let Some(service) = shown.iter_mut().find(|service| service.id == endpoint.service_id) else {
                continue;
            };
            let preferred =
                self.preferred.get().filter(|(region, ..)| endpoint.region_id.as_ref() == Some(region));
            let preferred = preferred
                .filter(|(.., always)| {
                    always.contains(&service.kind.as_str()) || is_node_relative(&endpoint.url)
                })
                .and_then(|(_, entries, _)| entries.iter().find(|entry| entry.kind == service.kind));
            service.endpoints.push(CatalogEndpoint {
                id: endpoint.id,
                interface: endpoint.interface,
                region: endpoint.region_id.clone(),
                region_id: endpoint.region_id,
                url: preferred.map_or(endpoint.url, |entry| entry.url.clone()),
            });
        }
        let is_filtered = any_given(&mut db).await?;
        let cached = Arc::new(Cached { epoch, services: shown, is_filtered });
        self.catalog.store(Some(cached.clone()));
        Ok(cached)
    }
}

/// Whether the URL means a different server for each node that reports it.
fn is_node_relative(url: &str) -> bool {
    let authority = url.split('/').nth(2).unwrap_or_default();
    authority.starts_with("$(host)s")
        || authority.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Puts values in the places of `$(name)s` and `%(name)s`; none if there is no value for one of them.
fn addressed<'a>(url: &str, value: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
    let mut address = String::with_capacity(url.len() + 32);
    let mut rest = url;
    while let Some(at) = rest.find("$(").or_else(|| rest.find("%(")) {
        let (before, after) = rest.split_at(at);
        let (name, after) = after[2..].split_once(")s")?;
        address.push_str(before);
        address.push_str(value(name)?);
        rest = after;
    }
    address.push_str(rest);
    Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_a_value_for_each_name() {
        let value = |name: &str| (name == "project_id").then_some("p");
        assert_eq!(addressed("http://h/v1/AUTH_$(project_id)s", value).unwrap(), "http://h/v1/AUTH_p");
        assert_eq!(addressed("http://h/%(project_id)s/x", value).unwrap(), "http://h/p/x");
        assert_eq!(addressed("http://h/$(user_id)s", value), None);
        assert_eq!(addressed("http://h/$(project_id", value), None);
    }
}

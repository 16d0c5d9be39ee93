//! Validation and changes. Every function runs inside one write transaction, so a failed request leaves nothing behind.

mod addresses;
mod defaults;
mod floating_ips;
pub mod input;
mod lan;
mod lan_conflicts;
pub mod lan_network;
pub mod leases;
mod networks;
mod ports;
mod rbac;
pub mod routers;
pub mod security_groups;
mod segments;
mod subnet_pools;
mod subnets;
pub mod support;
pub mod unsupported;

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::body::{Attributes, overlay};
use kodiak_service::call::{Caller, of};
use kodiak_service::context::Scope;
use kodiak_service::db::{Connection, Write};
use kodiak_service::{Context, Error, Result};
use serde::de::DeserializeOwned;

pub use defaults::bootstrap;
pub use lan::{TAG as LAN_TAG, is_lan, set_lan};

use crate::Settings;
use crate::model::{Feature, Meta};
use crate::store::{self, Persistent, QUOTAS};

/// The user on whose behalf a change is made.
#[derive(Clone)]
pub struct Actor {
    /// Absent when the service itself acts.
    context: Option<Context>,
    /// Absent for an administrator.
    project: Option<String>,
    /// They decide what the drivers let any user do.
    pub settings: Arc<Settings>,
}

impl Actor {
    fn service(settings: &Arc<Settings>) -> Actor {
        Actor { context: None, project: None, settings: settings.clone() }
    }

    pub fn of(caller: &Caller, settings: &Arc<Settings>) -> Result<Actor> {
        let project = Actor::scope_of(caller)?.map(str::to_owned);
        Ok(Actor { context: Some(caller.context.clone()), project, settings: settings.clone() })
    }

    /// Fails for a token that neither has a project nor administers the cloud.
    pub fn scope_of(caller: &Caller) -> Result<Option<&str>> {
        match caller.project() {
            _ if caller.is_admin() => Ok(None),
            Ok(project) => Ok(Some(project)),
            Err(_) => Err(Error::Refused("This request requires a project-scoped token.".into())),
        }
    }

    /// The project that limits what the actor sees.
    pub fn scope(&self) -> Option<&str> {
        self.project.as_deref()
    }

    /// Whether the actor's token is for this project.
    fn acts_in(&self, id: &str) -> bool {
        let scope = self.context.as_ref().map(|context| &context.asker().scope);
        matches!(scope, Some(Scope::Project { project, .. }) if project.id == id)
    }

    pub fn may(&self, rule: &str, project: &str) -> bool {
        self.context.as_ref().is_none_or(|context| context.passes(rule, &of(project)))
    }

    /// Checks an attribute's rule if the request sets that attribute.
    fn require_if(&self, is_set: bool, rule: &str, project: &str) -> Result<()> {
        if is_set && !self.may(rule, project) { Err(Error::Forbidden(rule.into())) } else { Ok(()) }
    }

    pub async fn find<R: Persistent>(&self, db: &mut Connection, id: &str) -> Result<R> {
        store::find(db, self.scope(), id).await
    }
}

/// The life cycle of a resource. The request types leave out the attributes of [`Meta`].
#[async_trait]
pub trait Managed: Persistent {
    type Create: DeserializeOwned + Clone + Send + Sync + 'static;
    type Update: DeserializeOwned + Send;
    const HAS_NAME: bool = true;
    /// The feature without which no such resource can be created.
    const NEEDS: Option<Feature> = None;
    /// The attribute that an update without any attributes sets to `null`.
    const CLEARED_BY_EMPTY_UPDATE: Option<&'static str> = None;

    /// Validates and stores a new resource.
    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: Self::Create) -> Result<Self>;

    /// Applies the request to `self`, whose [`Meta`] is already updated. The caller stores it.
    async fn change(
        &mut self,
        db: &mut Write,
        actor: &Actor,
        before: &Self,
        request: Self::Update,
    ) -> Result<()>;

    /// Refuses a deletion that the policy rule allows but this actor may not make.
    fn check_delete(&self, _actor: &Actor) -> Result<()> {
        Ok(())
    }

    /// Refuses the deletion, or removes what depends on the resource. The caller deletes it.
    async fn release(&self, db: &mut Write) -> Result<()>;
}

/// Parses a request. Unlike in other services, `null` is a value here.
pub fn parse<T: DeserializeOwned>(attributes: Attributes) -> Result<T> {
    overlay(attributes.into(), Attributes::new())
}

/// Stores a new resource if its project's quota allows it.
async fn admit<R: Persistent>(db: &mut Write, resource: R) -> Result<R> {
    if !resource.project().is_empty() {
        QUOTAS.check(db, resource.project(), &[(R::NAMES.singular, 1)]).await?;
    }
    store::insert(db, &resource).await?;
    Ok(resource)
}

pub async fn delete<R: Managed>(db: &mut Write, resource: &R) -> Result<()> {
    resource.release(db).await?;
    store::remove(db, resource).await
}

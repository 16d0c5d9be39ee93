//! Responds with 404 on every route of a resource that the caller cannot see.
//!
//! A route's policy rule and its body are checked before its handler looks the resource up. This layer replaces
//! those refusals, so a successful request costs nothing extra.

use axum::RequestExt;
use axum::extract::{RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode, Uri};
use kodiak_service::Result;
use kodiak_service::context::{Gate, Scope};
use kodiak_service::policy::Target;

use crate::Networks;
use crate::model::{
    FloatingIp, Network, Port, RbacPolicy, Router, SecurityGroup, SecurityRule, Subnet, SubnetPool,
};
use crate::store::{self, Persistent};

/// The state of [`hide_unseen`].
#[derive(Clone)]
pub struct Unseen {
    pub service: Networks,
    pub gate: Gate,
}

struct Lookup {
    unseen: Unseen,
    id: String,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
}

/// The middleware.
pub async fn hide_unseen(State(unseen): State<Unseen>, mut request: Request, next: Next) -> Response {
    let parameters = request.extract_parts::<RawPathParams>().await.ok();
    let id =
        parameters.and_then(|all| all.iter().find(|(name, _)| *name == "id").map(|(_, id)| id.to_owned()));
    let Some(id) = id else { return next.run(request).await };
    let (method, uri, headers) = (request.method().clone(), request.uri().clone(), request.headers().clone());
    let response = next.run(request).await;
    if ![StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN].contains(&response.status()) {
        return response;
    }
    match (Lookup { unseen, id, method, uri, headers }).run().await {
        Err(error) if error.status() == StatusCode::NOT_FOUND => error.into_response(),
        // This includes a caller without the permission to read at all, who gets 403 for every id.
        _ => response,
    }
}

impl Lookup {
    async fn run(&self) -> Result<()> {
        match self.uri.path().split('/').nth(2).unwrap_or_default() {
            "networks" => self.find::<Network>("get_network").await,
            "subnets" => self.find::<Subnet>("get_subnet").await,
            "subnetpools" => self.find::<SubnetPool>("get_subnetpool").await,
            "ports" => self.find::<Port>("get_port").await,
            "routers" => self.find::<Router>("get_router").await,
            "floatingips" => self.find::<FloatingIp>("get_floatingip").await,
            "security-groups" => self.find::<SecurityGroup>("get_security_group").await,
            "security-group-rules" => self.find::<SecurityRule>("get_security_group_rule").await,
            "rbac-policies" => self.find::<RbacPolicy>("get_rbac_policy").await,
            _ => Ok(()),
        }
    }

    async fn find<R: Persistent>(&self, rule: &'static str) -> Result<()> {
        let Unseen { service, gate } = &self.unseen;
        let context = gate.admit(rule, (&self.method, self.uri.path()), &self.headers).await?;
        let project = match &context.asker().scope {
            _ if context.passes("cloud_admin", &Target::new()) => None,
            Scope::Project { project, .. } => Some(project.id.as_str()),
            _ => return Ok(()),
        };
        store::find::<R>(&mut *service.db.read().await?, project, &self.id).await.map(drop)
    }
}

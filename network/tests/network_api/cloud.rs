//! A network service in this process.

use std::sync::Arc;

use axum::body::Body;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use kodiak_host::Host;
use kodiak_network::{Dependencies, Networks, Settings};
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Named, Owned, Scope, Token, Verifier};
use kodiak_service::db::Database;
use kodiak_service::queue::{Queue, QueueSettings};
use kodiak_service::testing::{on_each_database, somebody};
use kodiak_service::{Error, Result};
use serde_json::{Value, json};
use tower::ServiceExt;

pub const ADMIN: &str = "admin,member,reader@admin";
pub const ALICE: &str = "member,reader@alice";
pub const BOB: &str = "member,reader@bob";
pub const READER: &str = "reader@alice";
/// Compute, acting for Alice.
pub const COMPUTE: &str = "member,reader,service@alice";

/// A token is `ROLES@PROJECT`.
struct Trusting;

#[async_trait::async_trait]
impl Verifier for Trusting {
    async fn verify(&self, token: &str) -> Result<Token> {
        let (roles, project) = token.split_once('@').ok_or(Error::Unauthenticated)?;
        let owned = Owned { id: project.into(), ..Owned::default() };
        let scope = match project {
            "domain" => Scope::Domain(Named::default()),
            _ => Scope::Project { project: owned, is_admin_project: project == "admin" },
        };
        let mut asker = somebody("", scope);
        asker.roles = roles.split(',').map(|role| Named { id: role.into(), name: role.into() }).collect();
        let now = Timestamp::now();
        Ok(Token {
            asker: Arc::new(asker),
            methods: vec![],
            issued_at: now,
            expires_at: now,
            audit_ids: vec![],
        })
    }

    async fn access_key(&self, _: &str) -> Result<AccessKey> {
        Err(Error::Unauthenticated)
    }
}

pub struct Cloud {
    pub service: Networks,
    pub db: Database,
    pub host: Host,
    pub folder: tempfile::TempDir,
    router: axum::Router,
}

#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub body: Value,
}

impl Response {
    /// Asserts the status and `NeutronError.type`, written as `409 PortInUse`.
    #[track_caller]
    pub fn fails(&self, expected: &str) {
        let name = self.body["NeutronError"]["type"].as_str().unwrap_or_default();
        assert!(
            format!("{} {name}", self.status.as_u16()).starts_with(expected),
            "expected {expected}: {self:?}"
        );
    }

    /// The content of a successful response, without its wrapper.
    #[track_caller]
    pub fn ok(self) -> Value {
        assert!(self.status.is_success(), "{self:?}");
        match self.body.as_object().filter(|body| body.len() == 1) {
            Some(body) => body.values().next().unwrap().clone(),
            None => self.body,
        }
    }
}

pub fn id(resource: &Value) -> &str {
    resource["id"].as_str().unwrap()
}

pub fn address(port: &Value) -> &str {
    port["fixed_ips"][0]["ip_address"].as_str().unwrap()
}

/// The key around a resource of a collection.
pub fn singular(collection: &str) -> String {
    collection.replace("policies", "policy").trim_end_matches('s').replace('-', "_")
}

fn wrapped(path: &str, attributes: Value) -> Value {
    let collection = path.split('/').next().unwrap();
    json!({ singular(collection): attributes })
}

impl Cloud {
    pub async fn new(db: Database, settings: Settings) -> Cloud {
        Cloud::with(db, settings, |_| {}).await
    }

    /// The host gets the back end of the primary driver, and then `adjust` changes its settings.
    pub async fn with(
        db: Database,
        settings: Settings,
        adjust: impl FnOnce(&mut kodiak_host::Settings),
    ) -> Cloud {
        Cloud::open(db, settings, adjust).await.unwrap()
    }

    pub async fn open(
        db: Database,
        settings: Settings,
        adjust: impl FnOnce(&mut kodiak_host::Settings),
    ) -> Result<Cloud> {
        let folder = tempfile::tempdir().unwrap();
        let backend = serde_json::from_value(json!(settings.primary())).unwrap_or_default();
        let mut own = kodiak_host::Settings {
            folder: folder.path().join("host"),
            uplink: false,
            backend,
            ..Default::default()
        };
        adjust(&mut own);
        let host = Host::new(own);
        let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
        let given = Dependencies { db: db.clone(), queue, host: host.clone() };
        let service = kodiak_network::open(settings, given).await?;
        service.bootstrap("admin").await?;
        Ok(Cloud { router: service.router(Arc::new(Trusting)).unwrap(), service, db, host, folder })
    }

    pub async fn send(&self, request: http::request::Builder, body: &Value) -> Response {
        let response =
            self.router.clone().oneshot(request.body(Body::from(body.to_string())).unwrap()).await.unwrap();
        let status = response.status();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        Response { status, body: serde_json::from_slice(&bytes).unwrap_or_default() }
    }

    pub async fn call(&self, token: &str, method: &str, path: &str, body: Value) -> Response {
        self.send(request(token, method, path), &body).await
    }

    pub async fn get(&self, token: &str, path: &str) -> Response {
        self.call(token, "GET", path, Value::Null).await
    }

    pub async fn list(&self, token: &str, path: &str) -> Vec<Value> {
        serde_json::from_value(self.get(token, path).await.ok()).unwrap()
    }

    pub async fn post(&self, token: &str, path: &str, attributes: Value) -> Response {
        self.call(token, "POST", path, wrapped(path, attributes)).await
    }

    pub async fn put(&self, token: &str, path: &str, resource: &Value, attributes: Value) -> Response {
        self.call(token, "PUT", &format!("{path}/{}", id(resource)), wrapped(path, attributes)).await
    }

    pub async fn delete(&self, token: &str, path: &str, resource: &Value) -> Response {
        self.call(token, "DELETE", &format!("{path}/{}", id(resource)), Value::Null).await
    }

    /// `action` is `add` or `remove`.
    pub async fn interface(&self, token: &str, action: &str, router: &Value, body: Value) -> Response {
        self.call(token, "PUT", &format!("routers/{}/{action}_router_interface", id(router)), body).await
    }

    pub async fn public(&self) -> Value {
        self.list(ADMIN, "networks?name=public").await.remove(0)
    }

    /// A network with one subnet, behind a router with a gateway.
    pub async fn tenant(&self, token: &str, cidr: &str) -> Tenant {
        let network = self.post(token, "networks", json!({})).await.ok();
        let subnet =
            self.post(token, "subnets", json!({"network_id": id(&network), "cidr": cidr})).await.ok();
        let gateway = json!({"external_gateway_info": {"network_id": id(&self.public().await)}});
        let router = self.post(token, "routers", gateway).await.ok();
        self.interface(token, "add", &router, json!({"subnet_id": id(&subnet)})).await.ok();
        Tenant { network, subnet, router }
    }

    pub async fn port(&self, token: &str, network: &Value, mut attributes: Value) -> Response {
        attributes["network_id"] = id(network).into();
        self.post(token, "ports", attributes).await
    }

    /// Every resource, for comparing before and after.
    pub async fn everything(&self) -> Vec<Vec<Value>> {
        let mut all = Vec::new();
        for path in
            ["networks", "subnets", "subnetpools", "ports", "routers", "floatingips", "security-groups"]
        {
            all.push(self.list(ADMIN, path).await);
        }
        all
    }
}

pub struct Tenant {
    pub network: Value,
    pub subnet: Value,
    pub router: Value,
}

pub fn request(token: &str, method: &str, path: &str) -> http::request::Builder {
    Request::builder().method(method).uri(format!("/v2.0/{path}")).header("x-auth-token", token)
}

/// A `[network]` section.
pub fn settings(section: Value) -> Settings {
    serde_json::from_value(section).unwrap()
}

pub async fn on_each_cloud(test: impl AsyncFn(&Cloud)) {
    on_each_database(async |db| test(&Cloud::new(db, Settings::default()).await).await).await;
}

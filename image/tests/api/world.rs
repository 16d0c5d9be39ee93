//! An image service in this process, and those who ask it.

use std::sync::Arc;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::BodyExt;
use kodiak_image::{Dependencies, Images, Regions, Settings};
use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Asker, Named, Owned, Scope, Token, Verifier};
use kodiak_service::db::Database;
use kodiak_service::elsewhere::StoreSettings;
use kodiak_service::queue::{Queue, QueueSettings};
use kodiak_service::testing::{MemoryObjects, on_each_database};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tower::ServiceExt;

/// Administrates the cloud, in a project of its own.
pub const ADMIN: &str = "admin:cloud";
/// Of the project `a`.
pub const ANN: &str = "member:a";
/// Of the project `b`.
pub const BOB: &str = "member:b";
/// Looks at the project `a`.
pub const EVE: &str = "reader:a";
/// Another service of the cloud.
pub const SERVICE: &str = "service:services";

/// A token is `ROLE:PROJECT` or `ROLE:@DOMAIN`.
pub struct Believing;

#[async_trait]
impl Verifier for Believing {
    async fn verify(&self, token: &str) -> Result<Token> {
        let (role, project) = token.split_once(':').ok_or(Error::Unauthenticated)?;
        let implied: &[&str] = match role {
            "admin" => &["admin", "member", "reader"],
            "member" => &["member", "reader"],
            "reader" => &["reader"],
            "service" => &["service"],
            "stranger" => &[],
            _ => return Err(Error::Unauthenticated),
        };
        let named = |name: &str| Named { id: name.into(), name: name.into() };
        let owned = |name: &str| Owned { id: name.into(), name: name.into(), domain: named("default") };
        let asker = Asker {
            user: owned(token),
            scope: match project.strip_prefix('@') {
                Some(domain) => Scope::Domain(named(domain)),
                None => Scope::Project { project: owned(project), is_admin_project: project == "cloud" },
            },
            roles: implied.iter().map(|role| named(role)).collect(),
            password_expires_at: None,
            delegation: None,
        };
        let (issued_at, expires_at) = (Timestamp::now(), Timestamp::now());
        Ok(Token { asker: Arc::new(asker), methods: vec![], issued_at, expires_at, audit_ids: vec![] })
    }

    async fn access_key(&self, _: &str) -> Result<AccessKey> {
        Err(Error::Unauthenticated)
    }
}

/// The service and what it works with.
pub struct World {
    pub images: Images,
    pub objects: Arc<MemoryObjects>,
    pub chunks: Chunks,
    router: Router,
    /// What is in the store `nas`.
    pub nas: tempfile::TempDir,
    _running: (watch::Sender<bool>, JoinSet<()>),
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub bytes: Vec<u8>,
    /// Null if it is no JSON.
    pub body: Value,
}

impl World {
    pub async fn new(db: Database, settings: Settings) -> World {
        // Nobody is there.
        World::of_cloud(db, settings, "http://127.0.0.1:1/v3").await
    }

    /// One that finds other regions by a Keystone.
    pub async fn of_cloud(db: Database, settings: Settings, keystone: &str) -> World {
        let objects = Arc::new(MemoryObjects::default());
        let folder = tempfile::tempdir().unwrap();
        let stores = [("nas".into(), StoreSettings::Folder { path: folder.path().into() })].into();
        let small = ChunkSettings { size: 64 << 10, free_after: 0, stores, ..Default::default() };
        let chunks = Chunks::open(small, db.clone(), objects.clone()).await.unwrap();
        let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
        let (vault, regions) = (Vault::new(&[7; 32]), Regions::new(keystone, None).unwrap());
        let dependencies = Dependencies { db, queue, chunks: chunks.clone(), vault, regions };
        let images = kodiak_image::open(settings, dependencies).await.unwrap();
        let router = images.router(Arc::new(Believing)).unwrap();
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(images.clone().background(stopped));
        World { images, objects, chunks, router, nas: folder, _running: (stop, tasks) }
    }

    pub async fn ask_with(
        &self,
        (method, path): (Method, &str),
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Answer {
        let mut request = Request::builder().method(method).uri(path).header("host", "cloud:9292");
        for (name, value) in headers.iter().filter(|(_, value)| !value.is_empty()) {
            request = request.header(*name, *value);
        }
        let response = self.router.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap();
        let (status, headers) = (response.status(), response.headers().clone());
        let bytes = response.into_body().collect().await.unwrap().to_bytes().to_vec();
        let body = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        Answer { status, headers, bytes, body }
    }

    pub async fn ask(&self, who: &str, method: Method, path: &str, body: Value) -> Answer {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.ask_with((method, path), &[("x-auth-token", who)], body).await
    }

    pub async fn get(&self, who: &str, path: &str) -> Answer {
        self.ask(who, Method::GET, path, Value::Null).await
    }

    /// Makes an image; its id.
    pub async fn make(&self, who: &str, attributes: Value) -> String {
        let mut given = json!({ "disk_format": "raw", "container_format": "bare" });
        given.as_object_mut().unwrap().extend(attributes.as_object().unwrap().clone());
        let made = self.ask(who, Method::POST, "/v2/images", given).await;
        assert_eq!(made.status, StatusCode::CREATED, "{:?}", made.body);
        made.body["id"].as_str().unwrap().to_owned()
    }

    /// Sends bytes to `file` or `stage`.
    pub async fn send(&self, who: &str, id: &str, place: &str, bytes: Vec<u8>) -> Answer {
        let path = format!("/v2/images/{id}/{place}");
        let headers = [("x-auth-token", who), ("content-type", "application/octet-stream")];
        self.ask_with((Method::PUT, &path), &headers, bytes).await
    }

    pub async fn patch(&self, who: &str, id: &str, changes: Value) -> Answer {
        let kind = "application/openstack-images-v2.1-json-patch";
        let path = format!("/v2/images/{id}");
        let headers = [("x-auth-token", who), ("content-type", kind)];
        self.ask_with((Method::PATCH, &path), &headers, changes.to_string()).await
    }

    pub async fn status(&self, id: &str) -> String {
        self.get(ADMIN, &format!("/v2/images/{id}")).await.body["status"]
            .as_str()
            .unwrap_or("none")
            .to_owned()
    }
}

/// Runs a test on a new service over each database.
pub async fn on_each_world(test: impl AsyncFn(World)) {
    on_each_database(async |db| test(World::new(db, Settings::default()).await).await).await;
}

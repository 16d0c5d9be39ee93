//! A volume service in this process, and somebody who asks it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use futures_util::FutureExt;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::BodyExt;
use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Asker, Named, Owned, Scope, Token, Verifier};
use kodiak_service::db::Database;
use kodiak_service::elsewhere::StoreSettings;
use kodiak_service::log::Log;
use kodiak_service::queue::{Queue, QueueSettings};
use kodiak_service::testing::{MemoryObjects, on_each_database, until};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use kodiak_volume::{BackendSettings, Dependencies, Glance, Settings, Volumes};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tower::ServiceExt;

/// The cloud's administrator, and two projects.
pub const ADMIN: &str = "admin@aaaa";
pub const SYSTEM_ADMIN: &str = "admin@system";
pub const ALICE: &str = "member@a11ce";
pub const BOB: &str = "member@b0b";
/// The compute service acting for Alice.
pub const COMPUTE: &str = "service@a11ce";
pub const READER: &str = "reader@a11ce";
/// A reader of the domain that all projects are in.
pub const DOMAIN_READER: &str = "reader@domain";

/// A token is a role and a project.
struct Believing;

#[async_trait::async_trait]
impl Verifier for Believing {
    async fn verify(&self, token: &str) -> Result<Token> {
        let (role, project) = token.split_once('@').ok_or(Error::Unauthenticated)?;
        let roles: &[&str] = match role {
            "admin" => &["admin", "member", "reader"],
            "member" => &["member", "reader"],
            "service" => &["member", "reader", "service"],
            _ => &["reader"],
        };
        let named = |name: &str| Named { id: name.into(), name: name.into() };
        let owned = |name: &str| Owned { id: name.into(), name: name.into(), domain: named("default") };
        let asker = Asker {
            user: owned(role),
            scope: match token {
                SYSTEM_ADMIN => Scope::System,
                DOMAIN_READER => Scope::Domain(named("default")),
                _ => Scope::Project { project: owned(project), is_admin_project: token == ADMIN },
            },
            roles: roles.iter().map(|role| named(role)).collect(),
            password_expires_at: None,
            delegation: None,
        };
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

/// A service with one back end, whose tasks are done.
pub struct Cloud {
    pub router: Router,
    pub volumes: Volumes,
    pub folder: Arc<tempfile::TempDir>,
    /// Of projects.
    pub containers: Arc<MemoryObjects>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Value,
}

impl Cloud {
    pub async fn new(db: Database) -> Cloud {
        Cloud::over(db, Arc::new(tempfile::tempdir().unwrap()), None).await
    }

    /// Over the disks that another one had.
    pub async fn over(db: Database, folder: Arc<tempfile::TempDir>, images: Option<Glance>) -> Cloud {
        let file = BackendSettings::File { folder: folder.path().join("disks") };
        Cloud::with(db, (folder, Arc::default()), images, [("file".into(), file)].into()).await
    }

    /// With these back ends.
    pub async fn with(
        db: Database,
        (folder, objects): (Arc<tempfile::TempDir>, Arc<MemoryObjects>),
        images: Option<Glance>,
        backends: BTreeMap<String, BackendSettings>,
    ) -> Cloud {
        let settings = Settings { exports: folder.path().join("nbd"), backends, ..Settings::default() };
        Cloud::as_set(settings, db, (folder, objects), images).await
    }

    /// As a configuration says.
    pub async fn as_set(
        settings: Settings,
        db: Database,
        (folder, objects): (Arc<tempfile::TempDir>, Arc<MemoryObjects>),
        images: Option<Glance>,
    ) -> Cloud {
        let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
        let elsewhere = folder.path().join("elsewhere");
        std::fs::create_dir_all(&elsewhere).unwrap();
        let stores = [("offsite".into(), StoreSettings::Folder { path: elsewhere })].into();
        let kept = ChunkSettings { stores, ..ChunkSettings::default() };
        let chunks = Chunks::open(kept, db.clone(), objects).await.unwrap();
        let (vault, log, containers) =
            (Some(Vault::new(&[7; 32])), Log::default(), Arc::<MemoryObjects>::default());
        let own = (queue.clone(), containers.clone());
        let given = Dependencies { db, queue: own.0, chunks, containers: own.1, images, vault, log };
        let volumes: Volumes = kodiak_volume::open(settings, given).await.unwrap();
        let router = volumes.router(Arc::new(Believing)).unwrap();
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(queue.background(stopped.clone()));
        tasks.spawn(volumes.clone().background(stopped));
        Cloud { router, volumes, folder, containers, stop, tasks }
    }

    /// Ends as a process that is told to.
    pub async fn end(self) {
        self.stop.send_replace(true);
        self.tasks.join_all().await;
    }

    /// Asks in the newest version, or in the one that the path begins with: `3.5 /v3/volumes`.
    pub async fn ask(&self, method: Method, path: &str, token: &str, body: Value) -> Answer {
        let (version, path) = path.split_once(' ').unwrap_or(("latest", path));
        let request = Request::builder().method(method).uri(path).header("host", "cloud");
        let request = request.header("openstack-api-version", format!("volume {version}"));
        let request = if token.is_empty() { request } else { request.header("x-auth-token", token) };
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        let response = self.router.clone().oneshot(request.body(body).unwrap()).await.unwrap();
        let (status, headers) = (response.status(), response.headers().clone());
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let body = if bytes.is_empty() { Value::Null } else { serde_json::from_slice(&bytes).unwrap() };
        Answer { status, headers, body }
    }

    pub async fn get(&self, path: &str, token: &str) -> Answer {
        self.ask(Method::GET, path, token, Value::Null).await
    }

    pub async fn post(&self, path: &str, token: &str, body: Value) -> Answer {
        self.ask(Method::POST, path, token, body).await
    }

    /// An action on a volume; the status.
    pub async fn act(&self, volume: &str, token: &str, action: Value) -> u16 {
        let answer = self.post(&format!("/v3/volumes/{volume}/action"), token, action).await;
        answer.status.as_u16()
    }

    /// Where a volume's bytes are.
    pub fn file(&self, volume: &str) -> PathBuf {
        self.folder.path().join("disks").join(format!("volume-{volume}.raw"))
    }

    /// Has a volume begin with a text.
    pub fn write(&self, volume: &str, text: &str) {
        let file = File::options().write(true).open(self.file(volume)).unwrap();
        file.write_all_at(format!("{text}\0").as_bytes(), 0).unwrap();
    }

    /// The text that a volume begins with.
    pub fn text(&self, volume: &str) -> String {
        let mut bytes = [0; 16];
        File::open(self.file(volume)).unwrap().read_exact_at(&mut bytes, 0).unwrap();
        String::from_utf8(bytes.into_iter().take_while(|byte| *byte != 0).collect()).unwrap()
    }

    /// Makes a thing, and waits until it is ready: its id.
    pub async fn make(&self, token: &str, plural: &str, attributes: Value) -> String {
        let kind = plural.trim_end_matches('s');
        let made = self.post(&format!("/v3/{plural}"), token, json!({ kind: attributes })).await;
        assert!(made.status.is_success(), "{:?}", made.body);
        let id = made.body[kind]["id"].as_str().unwrap().to_owned();
        self.wait(token, &format!("{plural}/{id}"), "available").await;
        id
    }

    pub async fn volume(&self, token: &str) -> String {
        self.make(token, "volumes", json!({ "size": 1 })).await
    }

    /// Waits until a thing is doing something, or `gone`.
    #[track_caller]
    pub fn wait(&self, token: &str, path: &str, status: &str) -> impl Future<Output = ()> {
        let kind = path.split('/').next().unwrap().trim_end_matches('s');
        let is = move |answer: &Answer| {
            answer.body[kind]["status"] == status
                || (status == "gone" && answer.status == StatusCode::NOT_FOUND)
        };
        until(async move || self.get(&format!("/v3/{path}"), token).await, is).map(drop)
    }
}

/// Runs a test on a new cloud over each database.
pub async fn on_each_cloud(test: impl AsyncFn(&Cloud)) {
    on_each_database(async |db| {
        let cloud = Cloud::new(db).await;
        test(&cloud).await;
        cloud.end().await;
    })
    .await;
}

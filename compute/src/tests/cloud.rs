//! Four services in one process, and a client for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use axum::Router;
use http::Method;
use kodiak_auth::Secret;
use kodiak_host::Host;
use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Asker, Named, Owned, Scope, Token, Verifier};
use kodiak_service::db::{Database, DatabaseSettings, new_uuid};
use kodiak_service::peer::Peer;
use kodiak_service::queue::{Queue, QueueSettings};
use kodiak_service::serve::{self, ServerSettings};
use kodiak_service::testing::{MemoryObjects, on_each_database, until};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::hosts::Fleet;
use crate::model::server::Server;
use crate::{Compute, Dependencies, Driver, ImageManifests, Node, Settings, store};

/// A token is a role, which is also the user, and a project.
pub const ADMIN: &str = "admin@ad";
pub const ALICE: &str = "member@a11ce";
pub const READER: &str = "reader@a11ce";
pub const BOB: &str = "member@b0b";
/// An administrator of the domain that every project is in.
pub const OF_DOMAIN: &str = "admin@domain";
const SERVICE: &str = "service@system";

pub const PUBLIC_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB test";

struct RoleAndProject;

#[async_trait]
impl Verifier for RoleAndProject {
    async fn verify(&self, token: &str) -> Result<Token> {
        let (role, project) = token.split_once('@').ok_or(Error::Unauthenticated)?;
        let roles = ["service", "admin", "member", "reader"].into_iter().skip_while(|known| *known != role);
        let named = |name: &str| Named { id: name.into(), name: name.into() };
        let owned = |name: &str| Owned { id: name.into(), name: name.into(), domain: named("default") };
        let scope = match token {
            SERVICE => Scope::System,
            OF_DOMAIN => Scope::Domain(named("default")),
            _ => Scope::Project { project: owned(project), is_admin_project: token == ADMIN },
        };
        let (user, roles) = (owned(&format!("{role}-{project}")), roles.map(named).collect());
        let asker = Arc::new(Asker { user, scope, roles, password_expires_at: None, delegation: None });
        let now = Timestamp::now();
        Ok(Token { asker, methods: Vec::new(), issued_at: now, expires_at: now, audit_ids: Vec::new() })
    }

    async fn access_key(&self, _: &str) -> Result<AccessKey> {
        Err(Error::Unauthenticated)
    }
}

struct Manifests(kodiak_image::Images);

#[async_trait]
impl ImageManifests for Manifests {
    async fn manifest(&self, image: &str) -> Result<Option<String>> {
        self.0.manifest(image).await
    }
}

pub struct Cloud {
    pub compute: Compute,
    pub stopped: watch::Receiver<bool>,
    /// Alice's.
    pub image: String,
    /// Alice's.
    pub network: String,
    pub fleet: Fleet,
    /// By the first segment of the service's paths.
    urls: BTreeMap<&'static str, String>,
    http: reqwest::Client,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
    _folder: tempfile::TempDir,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub body: Value,
}

impl Reply {
    /// The body of a success.
    #[track_caller]
    pub fn ok(self) -> Value {
        assert!(self.status < 300, "{self:?}");
        self.body
    }

    /// Asserts a 400 whose message has this text.
    #[track_caller]
    pub fn refused(&self, expected: &str) {
        let message = self.body["badRequest"]["message"].as_str().unwrap_or_default();
        assert!(self.status == 400 && message.contains(expected), "{expected}: {self:?}");
    }

    /// The id of what was created.
    #[track_caller]
    pub fn id(self) -> String {
        let body = self.ok();
        let wrapped = body.as_object().unwrap().values().find_map(|member| member["id"].as_str());
        body["id"].as_str().or(wrapped).unwrap().into()
    }
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

impl Cloud {
    /// A cloud whose compute roles do not run yet.
    pub async fn without_workers(db: Database, mut settings: Settings) -> Cloud {
        let (folder, (stop, stopped), mut tasks) =
            (tempfile::tempdir().unwrap(), watch::channel(false), JoinSet::new());
        let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
        let chunks = Chunks::open(ChunkSettings::default(), db.clone(), Arc::<MemoryObjects>::default())
            .await
            .unwrap();
        let host =
            Host::new(kodiak_host::Settings { folder: folder.path().join("host"), ..Default::default() });
        let (mut urls, vault) = (BTreeMap::new(), || Vault::new(&[7; 32]));
        let mut serve = async |prefix, router: Result<Router>| {
            let ((listener, url), router, stop) = (listen().await, router.unwrap(), stopped.clone());
            tasks.spawn(async move { serve::run(listener, router, &ServerSettings::default(), stop).await });
            urls.insert(prefix, url.clone());
            url
        };
        let peer = |kind, url: &str| Peer::at(kind, url, Secret::new(SERVICE)).unwrap();
        let users = || Arc::new(RoleAndProject);

        let regions = kodiak_image::Regions::new("http://127.0.0.1:1/v3", None).unwrap();
        let given = kodiak_image::Dependencies {
            db: db.clone(),
            queue: queue.clone(),
            chunks: chunks.clone(),
            vault: vault(),
            regions,
        };
        let images = kodiak_image::open(kodiak_image::Settings::default(), given).await.unwrap();
        let image_url = serve("v2", images.router(users())).await;
        let volumes = open_volumes(&db, (&queue, &chunks), folder.path(), &image_url).await;
        let volume_url = serve("v3", volumes.router(users())).await;
        let given = kodiak_network::Dependencies { db: db.clone(), queue: queue.clone(), host: host.clone() };
        let networks = kodiak_network::open(kodiak_network::Settings::default(), given).await.unwrap();
        let network_url = serve("v2.0", networks.router(users())).await;

        let (console, console_url) = listen().await;
        (settings.hypervisor.driver, settings.hypervisor.folder) =
            (Driver::Test, folder.path().join("servers"));
        let dependencies = move |node: &str| Dependencies {
            db: db.clone(),
            queue: queue.clone(),
            chunks: chunks.clone(),
            vault: vault(),
            host: host.clone(),
            image: peer("image", &image_url),
            volume: Some(peer("volume", &volume_url)),
            network: Some(peer("network", &network_url)),
            manifests: Some(Arc::new(Manifests(images.clone()))),
            console_url: console_url.clone(),
            node: Node { name: node.into(), is_member: true },
            network_feed: None,
        };
        let compute = crate::open(settings, dependencies("n1")).await.unwrap();
        serve("v2.1", compute.router(users())).await;
        tasks.spawn(compute.clone().serve_console(console, stopped.clone()));
        tasks.spawn(compute.queue.clone().background(stopped.clone()));
        tasks.spawn(volumes.background(stopped.clone()));
        tasks.spawn(networks.background(stopped.clone()));

        let (http, image, network) =
            (kodiak_service::client::client(None).unwrap(), String::new(), String::new());
        let fleet = Fleet::new(folder.path(), Box::new(dependencies));
        let mut cloud =
            Cloud { compute, stopped, image, network, fleet, urls, http, stop, tasks, _folder: folder };
        cloud.open_gateway().await;
        (cloud.image, cloud.network) = (cloud.new_image(json!({})).await, cloud.main_network().await);
        cloud
    }

    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    pub async fn end(self) {
        self.fleet.end().await;
        self.stop.send_replace(true);
        drop(self.http);
        self.tasks.join_all().await;
    }

    /// `request` is `METHOD PATH [MICROVERSION [IDEMPOTENCY-KEY]]`.
    pub async fn send(&self, token: &str, request: &str, body: Value) -> Reply {
        let words: Vec<&str> = request.split(' ').collect();
        let prefix = words[1][1..].split_once('/').map_or("v2.1", |(prefix, _)| prefix);
        let url = &self.urls[prefix];
        let version = format!("compute {}, volume 3.71", words.get(2).unwrap_or(&"latest"));
        let request = self.http.request(words[0].parse().unwrap(), format!("{url}{}", words[1]));
        let request = request.header("x-auth-token", token).header("openstack-api-version", version);
        let request =
            words.get(3).into_iter().fold(request, |request, key| request.header("idempotency-key", *key));
        let request = if body.is_null() { request } else { request.json(&body) };
        let response = request.send().await.unwrap();
        Reply { status: response.status().as_u16(), body: response.json().await.unwrap_or_default() }
    }

    pub async fn get(&self, token: &str, path: &str) -> Reply {
        self.send(token, &format!("GET {path}"), Value::Null).await
    }

    /// A response of the compute service, with its keys in their order.
    pub async fn text(&self, token: &str, path: &str) -> String {
        let request = self.http.get(format!("{}{path}", self.urls["v2.1"])).header("x-auth-token", token);
        request.send().await.unwrap().text().await.unwrap()
    }

    pub async fn post(&self, token: &str, path: &str, body: Value) -> Reply {
        self.send(token, &format!("POST {path}"), body).await
    }

    pub async fn delete(&self, token: &str, path: &str) -> Reply {
        self.send(token, &format!("DELETE {path}"), Value::Null).await
    }

    /// An image of Alice's, with these attributes beside the usual ones.
    pub async fn new_image(&self, attributes: Value) -> String {
        self.image_of(ALICE, attributes).await
    }

    /// Its data is the id of the token's project, repeated.
    pub async fn image_of(&self, token: &str, attributes: Value) -> String {
        self.upload_image(token, attributes, token.rsplit('@').next().unwrap().repeat(1024).into()).await
    }

    /// It has only a volume descriptor, which declares 17 blocks of 2,048 bytes.
    pub async fn new_iso_image(&self) -> String {
        let mut data = vec![0; 17 * 2048];
        let descriptor = &mut data[16 * 2048..];
        descriptor[..7].copy_from_slice(b"\x01CD001\x01");
        descriptor[80] = 17;
        descriptor[128..130].copy_from_slice(&2048u16.to_le_bytes());
        self.upload_image(ALICE, json!({ "disk_format": "iso" }), data).await
    }

    async fn upload_image(&self, token: &str, attributes: Value, data: Vec<u8>) -> String {
        let usual = json!({ "name": "disk", "disk_format": "raw", "container_format": "bare" });
        let id = self.post(token, "/v2/images", merged(usual, attributes)).await.id();
        let upload = self.http.request(Method::PUT, format!("{}/v2/images/{id}/file", self.urls["v2"]));
        let upload = upload.header("x-auth-token", token).header("content-type", "application/octet-stream");
        upload.body(data).send().await.unwrap().error_for_status().unwrap();
        id
    }

    pub async fn new_network(&self, token: &str, cidr: &str) -> String {
        self.network_with(token, json!({ "cidr": cidr })).await
    }

    /// Ports get random addresses from the pool, so a test that names an address takes one below it.
    async fn main_network(&self) -> String {
        let pool = json!({ "start": "10.1.0.100", "end": "10.1.0.254" });
        self.network_with(ALICE, json!({ "cidr": "10.1.0.0/24", "allocation_pools": [pool] })).await
    }

    async fn network_with(&self, token: &str, subnet: Value) -> String {
        let id = self.post(token, "/v2.0/networks", json!({ "network": { "name": "net" } })).await.id();
        let subnet = merged(json!({ "network_id": id, "ip_version": 4 }), subnet);
        self.post(token, "/v2.0/subnets", json!({ "subnet": subnet })).await.ok();
        id
    }

    pub async fn new_port(&self) -> String {
        self.post(ALICE, "/v2.0/ports", json!({ "port": { "network_id": self.network } })).await.id()
    }

    pub async fn new_volume(&self) -> String {
        self.available("volume", json!({ "size": 1 })).await
    }

    /// Creates a volume, snapshot or backup of Alice's, and waits until it is available.
    pub async fn available(&self, kind: &str, fields: Value) -> String {
        let id = self.post(ALICE, &format!("/v3/{kind}s"), json!({ kind: fields })).await.id();
        self.await_available(kind, &id).await;
        id
    }

    pub async fn await_available(&self, kind: &str, id: &str) {
        let path = format!("/v3/{kind}s/{id}");
        until(async || self.get(ALICE, &path).await.ok(), |body| body[kind]["status"] == "available").await;
    }

    /// Removes Alice's limits on servers, volumes, snapshots and backups.
    pub async fn lift_quotas(&self) {
        let servers = json!({ "quota_set": { "instances": -1, "cores": -1, "ram": -1 } });
        self.send(ADMIN, "PUT /v2.1/os-quota-sets/a11ce", servers).await.ok();
        let volumes = json!({ "quota_set": { "volumes": -1, "snapshots": -1, "backups": -1 } });
        self.send(ADMIN, "PUT /v3/os-quota-sets/a11ce", volumes).await.ok();
    }

    /// A flavor of the size of `m1.tiny`, with these fields instead of the usual ones. Returns its id.
    pub async fn new_flavor(&self, fields: Value, extra_specs: Value) -> String {
        let usual = json!({ "name": new_uuid(), "vcpus": 1, "ram": 512, "disk": 1 });
        let id = self.post(ADMIN, "/v2.1/flavors", json!({ "flavor": merged(usual, fields) })).await.id();
        let specs = json!({ "extra_specs": extra_specs });
        self.post(ADMIN, &format!("/v2.1/flavors/{id}/os-extra_specs"), specs).await.ok();
        id
    }

    /// The body that creates a server without NICs, with these fields instead of the usual ones.
    pub fn order(&self, fields: Value) -> Value {
        let usual = json!({ "name": "web", "flavorRef": "1", "imageRef": self.image, "networks": "none" });
        json!({ "server": merged(usual, fields) })
    }

    /// An active server of Alice's.
    pub async fn boot(&self, fields: Value) -> String {
        let id = self.post(ALICE, "/v2.1/servers", self.order(fields)).await.id();
        let server = self.settled(&id).await;
        assert_eq!(server.status.word(), "ACTIVE", "{:?}", server.details.fault);
        id
    }

    /// The server's row, once it has no pending action.
    pub async fn settled(&self, id: &str) -> Server {
        let db = async || self.compute.db.read().await.unwrap();
        until(async || store::actions::pending(&mut *db().await, &id.into()).await.unwrap(), Vec::is_empty)
            .await;
        store::get(&mut *db().await, "server", id).await.unwrap()
    }

    /// Takes an action as Alice, and returns the server when it has ended.
    pub async fn act(&self, id: &str, action: Value) -> Server {
        self.post(ALICE, &format!("/v2.1/servers/{id}/action"), action).await.ok();
        self.settled(id).await
    }

    /// Alice's view of a server.
    pub async fn show(&self, id: &str) -> Value {
        self.get(ALICE, &format!("/v2.1/servers/{id}")).await.ok()["server"].take()
    }

    /// The members of a collection that `token` sees.
    pub async fn list(&self, token: &str, path: &str) -> Vec<Value> {
        let body = self.get(token, path).await.ok();
        let lists = body.as_object().unwrap().iter().filter(|(name, _)| !name.ends_with("links"));
        lists.filter_map(|(_, list)| list.as_array()).flatten().cloned().collect()
    }
}

async fn open_volumes(
    db: &Database,
    (queue, chunks): (&Queue, &Chunks),
    folder: &std::path::Path,
    images: &str,
) -> kodiak_volume::Volumes {
    let backends = [("store".into(), kodiak_volume::BackendSettings::Object { capacity: 1000 })].into();
    let settings = kodiak_volume::Settings { exports: folder.join("nbd"), backends, ..Default::default() };
    let given = kodiak_volume::Dependencies {
        db: db.clone(),
        queue: queue.clone(),
        chunks: chunks.clone(),
        containers: Arc::<MemoryObjects>::default(),
        images: Some(kodiak_volume::Glance::new(images, Secret::new(SERVICE)).unwrap()),
        vault: None,
        log: kodiak_service::log::Log::default(),
    };
    kodiak_volume::open(settings, given).await.unwrap()
}

pub fn merged(mut base: Value, fields: Value) -> Value {
    base.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    base
}

pub async fn run_on(db: Database, settings: Settings, test: impl AsyncFn(&Cloud)) {
    let mut cloud = Cloud::without_workers(db, settings).await;
    cloud.spawn(cloud.compute.clone().background(cloud.stopped.clone()));
    test(&cloud).await;
    cloud.end().await;
}

/// Runs a test on a new cloud over each kind of database.
pub async fn on_each_cloud(test: impl AsyncFn(&Cloud)) {
    on_each_database(async |db| run_on(db, Settings::default(), &test).await).await;
}

/// A database in a folder that is removed with the first value.
pub async fn sqlite() -> (tempfile::TempDir, Database) {
    let folder = tempfile::tempdir().unwrap();
    let settings = DatabaseSettings { file: folder.path().join("test.db"), ..Default::default() };
    (folder, Database::open(&settings).await.unwrap())
}

/// Runs a test whose subject is not SQL.
pub async fn on_cloud(test: impl AsyncFn(&Cloud)) {
    let (_folder, db) = sqlite().await;
    run_on(db, Settings::default(), test).await;
}

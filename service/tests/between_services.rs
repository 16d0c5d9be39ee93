//! What services need to work beside each other: calls between them, and write locks of their own.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use http::{Method, StatusCode};
use kodiak_auth::Secret;
use kodiak_service::call::Caller;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Gate, Named, Scope, Token, Verifier};
use kodiak_service::db::Database;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::keystone::{Keystone, KeystoneSettings};
use kodiak_service::peer::{Peer, found, segment};
use kodiak_service::policy::Policy;
use kodiak_service::testing::{on_each_kind, somebody};
use kodiak_service::{Error, Result, Routes, error, request, serve};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// A token is a list of roles in the system.
struct Roles;

#[async_trait]
impl Verifier for Roles {
    async fn verify(&self, token: &str) -> Result<Token> {
        let mut asker = somebody("", Scope::System);
        asker.roles = token.split('+').map(|role| Named { id: role.into(), name: role.into() }).collect();
        let now = Timestamp::now();
        let valid = Token {
            asker: Arc::new(asker),
            methods: vec![],
            issued_at: now,
            expires_at: now,
            audit_ids: vec![],
        };
        if token == "expired" { Err(Error::Unauthenticated) } else { Ok(valid) }
    }

    async fn access_key(&self, _: &str) -> Result<AccessKey> {
        Err(Error::Unauthenticated)
    }
}

async fn start(router: Router) -> std::io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(async move {
        let (_running, stop) = watch::channel(false);
        serve::run(listener, router, &serve::ServerSettings::default(), stop).await;
    });
    Ok(url)
}

/// A service that says who called it.
async fn service() -> Result<String, Box<dyn std::error::Error>> {
    let describe = async |caller: Caller| {
        let (project, request) = (caller.project().ok(), &caller.request);
        Json(
            json!({ "project": project, "user": caller.user(), "admin": caller.is_admin(), "request": request }),
        )
    };
    let routes = Routes::new().get("/v2/caller", "anyone", describe);
    let routes = routes.get("/v2/busy", "anyone", async || Error::Conflict("It is busy.".into()));
    let policy = Policy::new("anyone = \"@\"\ncloud_admin = \"role:admin\"", &Default::default())?;
    let gate = Gate { service: "image", verifier: Arc::new(Roles), policy: Arc::new(policy) };
    let time_limit = std::time::Duration::from_secs(60);
    let frame = Frame { api: "test", errors: error::neutron, public_url: None, body_limit: 1024, time_limit };
    Ok(start(framed(routes.into_router((), gate), frame)).await?)
}

#[tokio::test]
async fn only_a_service_acts_on_behalf_of_a_project_and_it_gives_up_administration() {
    let url = service().await.unwrap();
    let ask = async |token: &str| {
        let peer = Peer::at("image", &url, Secret::new(token)).unwrap();
        peer.request(Method::GET, "/v2/caller").on_behalf_of("p", "alice").receive::<Value>().await
    };
    let id = "req-00000000-0000-4000-8000-000000000001";
    let caller = request::on_behalf(Some(id.into()), ask("admin+service")).await.unwrap();
    assert_eq!(caller, json!({ "project": "p", "user": "alice", "admin": false, "request": id }));
    for token in ["admin", "service", "member"] {
        assert!(matches!(ask(token).await, Err(Error::Refused(_))), "{token}");
    }
}

#[tokio::test]
async fn a_refusal_keeps_its_meaning_and_an_id_stays_in_its_segment() {
    let peer = Peer::at("image", &service().await.unwrap(), Secret::new("admin")).unwrap();
    let busy = peer.request(Method::GET, "/v2/busy").send().await;
    assert!(matches!(busy, Err(Error::Conflict(message)) if message == "It is busy."));
    for id in ["../caller", "..", "", "?x"] {
        let path = format!("/v2/caller/{}", segment(id));
        assert_eq!(found(peer.request(Method::GET, path).send().await).unwrap(), None, "{id}");
    }
    let expired = peer.request(Method::GET, "/v2/caller").as_user("expired").send().await;
    assert!(matches!(expired, Err(Error::Unauthenticated)));
}

#[tokio::test]
async fn a_peer_is_found_in_the_catalog_and_the_service_token_is_renewed() {
    let (endpoint, logins) =
        (format!("{}/v2/a11ce", service().await.unwrap()), Arc::new(AtomicUsize::new(0)));
    let catalog = json!({ "catalog": [{ "type": "image", "endpoints": [{ "interface": "public", "url": endpoint }] }] });
    let log_in = async move || {
        let token = if logins.fetch_add(1, Ordering::Relaxed) == 0 { "expired" } else { "admin" };
        (StatusCode::CREATED, [("x-subject-token", token)]).into_response()
    };
    let keystone = Router::new().route("/v3/auth/tokens", post(log_in));
    let url = start(keystone.route("/v3/auth/catalog", get(async move || Json(catalog)))).await.unwrap();
    let (url, user, password) = (format!("{url}/v3"), "compute".into(), Secret::new("password"));
    let settings = KeystoneSettings { url, ca_file: None, user, password, project: None, remember: 10 };
    let keystone = Arc::new(Keystone::new(settings).unwrap());
    let caller: Value = Peer::in_catalog("image", keystone.clone())
        .request(Method::GET, "/v2/caller")
        .receive()
        .await
        .unwrap();
    assert_eq!(caller["admin"], true);
    let missing = Peer::in_catalog("network", keystone).request(Method::GET, "/v2.0").send().await;
    assert!(matches!(missing, Err(Error::Unavailable(message)) if message.contains("no network endpoint")));
}

#[tokio::test]
async fn on_postgresql_a_service_with_its_own_lock_waits_only_for_its_own_writers() {
    on_each_kind(async |settings| {
        if settings.url.is_none() {
            return;
        }
        let (one, other) =
            (Database::open(&settings).await.unwrap(), Database::open(&settings).await.unwrap());
        let (compute, compute_elsewhere) = (one.with_own_lock("compute"), other.with_own_lock("compute"));
        let held = (one.write().await.unwrap(), compute.write().await.unwrap());
        drop(one.with_own_lock("network").write().await.unwrap());
        let waiting = tokio::spawn(async move { compute_elsewhere.write().await.map(drop) });
        let waiters = async || {
            let sql = "SELECT COUNT(*) AS waiters FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
            let row = kodiak_service::db::row(&mut one.read().await.unwrap(), sql, Vec::new()).await;
            row.unwrap().unwrap().get::<i64>("waiters").unwrap()
        };
        kodiak_service::testing::until(waiters, |waiters| *waiters == 1).await;
        drop(held);
        waiting.await.unwrap().unwrap();
    })
    .await;
}

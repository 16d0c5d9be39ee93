//! Overload as the clients of S3 and Swift see it. A jump of the paused clock stands in for a busy CPU.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http::request::Builder;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, Secret, TokenLife};
use kodiak_storage_api::fair::cpu::Scheduler;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::{MAX_WAIT, unidentified};
use crate::http::{Front, RequestBody, RequestContext};
use crate::s3::S3Front;
use crate::store::fixture::Fixture;
use crate::swift::SwiftFront;

const FLOOD: usize = 1000;

#[derive(Clone, Copy)]
enum Api {
    S3,
    Swift,
}

struct Outcome {
    /// How many requests the server began before this one.
    position: usize,
    response: Response<String>,
}

struct Server {
    s3: Arc<S3Front>,
    swift: Arc<SwiftFront>,
    scheduler: Scheduler,
    begun: AtomicUsize,
}

impl Server {
    async fn new() -> Arc<Server> {
        let owners = ["heavy", "quiet"].map(|account| FixedUser {
            account: account.into(),
            name: "owner".into(),
            key: Secret::new("secret"),
            access_key: None,
            admin: true,
            reseller_admin: false,
        });
        let life = TokenLife(Duration::from_secs(3600));
        let users = Arc::new(FixedUsers::new(&owners, life, &ClusterSecret::new([1; 32])));
        let store = Fixture::with(|_| ()).await.store;
        Arc::new(Server {
            s3: S3Front::new(store.clone(), users.clone(), Default::default()),
            swift: SwiftFront::new(store, users, Default::default()),
            scheduler: Scheduler::new(|| true),
            begun: AtomicUsize::new(0),
        })
    }

    async fn send(&self, api: Api, request: Request<()>) -> Response<String> {
        let front: &dyn Front = match api {
            Api::S3 => &*self.s3,
            Api::Swift => &*self.swift,
        };
        let context = RequestContext { id: "id".into(), peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 1)) };
        let (head, body) = front.handle(request.map(|()| RequestBody::full("")), context).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Response::from_parts(head, String::from_utf8_lossy(&body).into_owned())
    }

    /// Creates a bucket in the account, and returns a request that lists it.
    async fn listing(&self, api: Api, account: &str) -> Request<()> {
        let login = Request::get("/auth/v1.0").header("x-auth-user", format!("{account}:owner"));
        let login = self.send(Api::Swift, build(login.header("x-auth-key", "secret"))).await;
        let token = login.headers()["x-auth-token"].to_str().unwrap();

        let path = format!("/v1/AUTH_{account}/{account}");
        assert_served(&self.send(Api::Swift, build(Request::put(&path).header("x-auth-token", token))).await);
        build(match api {
            Api::S3 => Request::get(format!("/{account}")).header("authorization", format!("Bearer {token}")),
            Api::Swift => Request::get(path).header("x-auth-token", token),
        })
    }

    /// Opens a connection that sends the request now, and once more on the signal.
    async fn connect(self: &Arc<Self>, api: Api, request: Request<()>, signal: &watch::Sender<()>) -> Client {
        let server = self.clone();
        let mut signal = signal.subscribe();
        let (respond, first_response) = oneshot::channel();
        let task = tokio::spawn(async move {
            let connection = pin!(async {
                let first = request.clone();
                respond.send(server.send(api, first).await).unwrap();
                signal.changed().await.unwrap();
                let position = server.begun.fetch_add(1, Ordering::Relaxed);
                Outcome { position, response: server.send(api, request).await }
            });
            server.scheduler.run(unidentified(Ipv4Addr::LOCALHOST.into()), connection).await
        });
        assert_served(&first_response.await.unwrap());
        Client { task }
    }
}

struct Client {
    task: JoinHandle<Outcome>,
}

fn build(request: Builder) -> Request<()> {
    request.header("host", "localhost").header("content-length", "0").body(()).unwrap()
}

#[track_caller]
fn assert_served(response: &Response<String>) {
    assert!(response.status().is_success(), "{response:?}");
}

async fn only_the_heavy_caller_is_refused(api: Api, refusal: &str) {
    let server = Server::new().await;
    let heavy = server.listing(api, "heavy").await;
    let start_flood = watch::Sender::new(());
    let mut flood = Vec::new();
    for _ in 0..FLOOD {
        flood.push(server.connect(api, heavy.clone(), &start_flood).await);
    }
    let start_others = watch::Sender::new(());
    let quiet = server.connect(api, server.listing(api, "quiet").await, &start_others).await;
    let probe = server.connect(Api::Swift, build(Request::get("/healthcheck")), &start_others).await;

    let start = Instant::now();
    start_flood.send(()).unwrap();
    tokio::time::advance(2 * MAX_WAIT).await;
    start_others.send(()).unwrap();

    for client in [quiet, probe] {
        let Outcome { position, response } = client.task.await.unwrap();
        assert_served(&response);
        assert!(position < FLOOD / 2, "waited for {position} requests");
    }
    let mut refused = 0;
    for client in flood {
        let response = client.task.await.unwrap().response;
        if !response.status().is_success() {
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert!(response.body().contains(refusal), "{response:?}");
            refused += 1;
        }
    }
    assert!(refused > FLOOD / 2, "{refused}");
    assert!(crate::overload::last_refusal() >= Some(start));
}

#[tokio::test(start_paused = true)]
async fn s3_tells_only_the_heavy_caller_to_slow_down() {
    only_the_heavy_caller_is_refused(Api::S3, "<Code>SlowDown</Code>").await;
}

#[tokio::test(start_paused = true)]
async fn swift_tells_only_the_heavy_caller_to_slow_down() {
    only_the_heavy_caller_is_refused(Api::Swift, "reduce your request rate").await;
}

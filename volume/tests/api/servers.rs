//! Attachments that the compute service creates.

use std::sync::Arc;

use axum::body::Body;
use axum::{Json, Router, routing};
use http::{HeaderMap, Method, Request};
use http_body_util::BodyExt;
use kodiak_auth::Secret;
use kodiak_service::peer::Peer;
use kodiak_service::testing::{on_each_database, skip_without_qemu};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tower::ServiceExt;

use crate::cloud::{ADMIN, ALICE, COMPUTE, Cloud, on_each_cloud};
use crate::images::{Images, RAW, glance};

fn request(volume: &str) -> Value {
    json!({ "attachment": { "volume_uuid": volume, "instance_uuid": "server", "connector": { "host": "h" } } })
}

/// Connects a volume as the compute service does. Returns the attachment's path.
async fn connect(cloud: &Cloud, volume: &str) -> String {
    let created = cloud.post("/v3/attachments", COMPUTE, request(volume)).await;
    format!("/v3/attachments/{}", created.body["attachment"]["id"].as_str().unwrap())
}

async fn complete(cloud: &Cloud, path: &str, token: &str) -> u16 {
    cloud.post(&format!("{path}/action"), token, json!({ "os-complete": null })).await.status.as_u16()
}

/// Starts a compute service that passes on the events that it receives.
async fn receive_events(cloud: &Cloud) -> mpsc::UnboundedReceiver<(HeaderMap, Value)> {
    let (sender, received) = mpsc::unbounded_channel();
    let record =
        async move |headers: HeaderMap, Json(body): Json<Value>| sender.send((headers, body)).unwrap();
    let router = Router::new().route("/v2.1/os-server-external-events", routing::post(record));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (running, stopped) = tokio::sync::watch::channel(false);
    tokio::spawn(async move {
        kodiak_service::serve::run(listener, router, &Default::default(), stopped).await;
        drop(running);
    });
    cloud.volumes.send_events_to(Peer::at("compute", &url, Secret::new("t")).unwrap());
    received
}

/// Sends Alice's request with a service token, as OpenStack Nova does. Returns the status.
async fn as_nova(cloud: &Cloud, service_token: &str, (method, path): (Method, &str), body: Value) -> u16 {
    let request = Request::builder().method(method).uri(path).header("host", "cloud");
    let request = request.header("x-auth-token", ALICE).header("x-service-token", service_token);
    let request = request.header("openstack-api-version", "volume 3.68").body(Body::from(body.to_string()));
    cloud.router.clone().oneshot(request.unwrap()).await.unwrap().status().as_u16()
}

async fn assert_protected(cloud: &Cloud, volume: &str, path: &str) {
    let id = path.rsplit('/').next().unwrap();
    let connector = json!({ "connector": { "host": "other" } });
    for token in [ALICE, ADMIN] {
        let refused = cloud.ask(Method::DELETE, path, token, Value::Null).await;
        assert_eq!(refused.status, 409);
        assert!(refused.body.to_string().contains("openstack server remove volume"), "{refused:?}");
        assert_eq!(cloud.ask(Method::PUT, path, token, json!({ "attachment": connector })).await.status, 409);
        assert_eq!(complete(cloud, path, token).await, 409);
        assert_eq!(cloud.post("/v3/attachments", token, request(volume)).await.status, 400);
    }
    for action in [
        json!({ "os-detach": {} }),
        json!({ "os-detach": { "attachment_id": id } }),
        json!({ "os-force_detach": {} }),
        json!({ "os-begin_detaching": {} }),
        json!({ "os-terminate_connection": connector }),
        json!({ "os-force_delete": {} }),
    ] {
        assert_eq!(cloud.act(volume, ADMIN, action.clone()).await, 409, "{action}");
    }
    let forced =
        cloud.ask(Method::DELETE, &format!("/v3/volumes/{volume}?force=true"), ADMIN, Value::Null).await;
    assert_eq!(forced.status, 409);
}

#[tokio::test]
async fn only_compute_ends_its_attachments() {
    if skip_without_qemu() {
        return;
    }
    on_each_cloud(async |cloud| {
        let volume = cloud.volume(ALICE).await;
        let path = connect(cloud, &volume).await;
        assert_protected(cloud, &volume, &path).await;
        assert_eq!(complete(cloud, &path, COMPUTE).await, 204);
        assert_protected(cloud, &volume, &path).await;
        assert_eq!(cloud.ask(Method::DELETE, &path, COMPUTE, Value::Null).await.status, 200);
        cloud.wait(ALICE, &format!("volumes/{volume}"), "available").await;
    })
    .await;
}

#[tokio::test]
async fn an_operator_frees_the_volume_of_a_lost_server() {
    if skip_without_qemu() {
        return;
    }
    on_each_cloud(async |cloud| {
        let volume = cloud.volume(ALICE).await;
        let (path, own) = (connect(cloud, &volume).await, format!("/v3/volumes/{volume}"));
        assert_eq!(
            cloud.act(&volume, ADMIN, json!({ "os-reset_status": { "status": "available" } })).await,
            202
        );
        assert_eq!(cloud.ask(Method::DELETE, &own, ALICE, Value::Null).await.status, 409);
        let reset = json!({ "os-reset_status": { "status": "available", "attach_status": "detached" } });
        assert_eq!(cloud.act(&volume, ALICE, reset.clone()).await, 403);
        assert_eq!(cloud.act(&volume, ADMIN, reset).await, 202);
        assert_eq!(cloud.get(&path, ALICE).await.status, 404);
        let attached = json!({ "os-reset_status": { "attach_status": "attached" } });
        assert_eq!(cloud.act(&volume, ADMIN, attached).await, 400);
        assert_eq!(cloud.ask(Method::DELETE, &own, ALICE, Value::Null).await.status, 202);
    })
    .await;
}

#[tokio::test]
async fn a_repeated_request_creates_one_attachment() {
    if skip_without_qemu() {
        return;
    }
    on_each_cloud(async |cloud| {
        let volume = cloud.volume(ALICE).await;
        let send = async || {
            let post =
                Request::post("/v3/attachments").header("host", "cloud").header("x-auth-token", COMPUTE);
            let post = post.header("openstack-api-version", "volume 3.54").header("idempotency-key", "k");
            let post = post.body(Body::from(request(&volume).to_string())).unwrap();
            let body = cloud.router.clone().oneshot(post).await.unwrap().into_body();
            serde_json::from_slice::<Value>(&body.collect().await.unwrap().to_bytes()).unwrap()
        };
        let first = send().await;
        assert_eq!(first["attachment"]["connection_info"]["driver_volume_type"], "nbd");
        assert_eq!(send().await, first);
        assert_eq!(
            cloud.get("/v3/attachments", ALICE).await.body["attachments"].as_array().unwrap().len(),
            1
        );
    })
    .await;
}

#[tokio::test]
async fn compute_is_told_when_an_attached_volume_is_extended() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let cloud = Cloud::new(db).await;
        let mut received = receive_events(&cloud).await;
        let volume = cloud.volume(ALICE).await;
        assert_eq!(complete(&cloud, &connect(&cloud, &volume).await, COMPUTE).await, 204);
        assert_eq!(cloud.act(&volume, ALICE, json!({ "os-extend": { "new_size": 2 } })).await, 202);
        let next = tokio::time::timeout(std::time::Duration::from_secs(60), received.recv());
        let (headers, body) = next.await.unwrap().unwrap();
        assert_eq!(headers["openstack-api-version"], "compute 2.51");
        assert_eq!(
            body,
            json!({ "events": [{ "name": "volume-extended", "server_uuid": "server", "tag": volume }] })
        );
        assert_eq!(cloud.get(&format!("/v3/volumes/{volume}"), ALICE).await.body["volume"]["size"], 2);
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn nova_rebuilds_a_server_with_its_service_token() {
    on_each_database(async |db| {
        let images = Images::default();
        images.lock().insert(RAW.into(), ("raw".into(), "plain".into()));
        let cloud = Cloud::over(db, Arc::new(tempfile::tempdir().unwrap()), Some(glance(images).await)).await;
        let mut received = receive_events(&cloud).await;
        let (volume, nova) = (cloud.volume(ALICE).await, "service@5e41ce");
        let reserve = json!({ "attachment": { "volume_uuid": volume, "instance_uuid": "server" } });
        assert_eq!(as_nova(&cloud, nova, (Method::POST, "/v3/attachments"), reserve).await, 200);

        let reimage = json!({ "os-reimage": { "image_id": RAW, "reimage_reserved": true } });
        let action = format!("/v3/volumes/{volume}/action");
        assert_eq!(as_nova(&cloud, nova, (Method::POST, &action), reimage).await, 202);
        let next = tokio::time::timeout(std::time::Duration::from_secs(60), received.recv());
        let (headers, body) = next.await.unwrap().unwrap();
        assert_eq!(headers["openstack-api-version"], "compute 2.93");
        let event = json!({ "name": "volume-reimaged", "server_uuid": "server", "tag": volume, "status": "completed" });
        assert_eq!(body, json!({ "events": [event] }));
        assert_eq!(cloud.text(&volume), "plain");

        let listed = cloud.get("/v3/attachments", ALICE).await.body;
        let path = format!("/v3/attachments/{}", listed["attachments"][0]["id"].as_str().unwrap());
        assert_eq!(cloud.ask(Method::DELETE, &path, ALICE, Value::Null).await.status, 409);
        for (service_token, status) in [("invalid", 401), (ALICE, 409), (ADMIN, 409), (nova, 200)] {
            let deleted = as_nova(&cloud, service_token, (Method::DELETE, &path), Value::Null).await;
            assert_eq!(deleted, status, "{service_token}");
        }
        cloud.end().await;
    })
    .await;
}

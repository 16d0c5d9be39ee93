//! Volumes of images and images of volumes, with a Glance that is only as much of one as this takes.

use std::collections::HashMap;
use std::fs;
use std::process::Command;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::StreamExt;
use http::{HeaderMap, StatusCode};
use kodiak_auth::Secret;
use kodiak_service::db::rows;
use kodiak_service::serve::{self, ServerSettings};
use kodiak_service::testing::{MemoryObjects, on_each_database, skip_without_qemu};
use kodiak_volume::{BackendSettings, Glance};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::cloud::{ALICE, Cloud};

const OWN: &str = "own";
/// An image whose bytes are a disk's.
pub const RAW: &str = "00000000-0000-4000-8000-000000000001";
const QCOW2: &str = "00000000-0000-4000-8000-000000000002";
const BACKED: &str = "00000000-0000-4000-8000-000000000003";
const MADE: &str = "00000000-0000-4000-8000-000000000004";
const VMDK: &str = "00000000-0000-4000-8000-000000000005";
const NAMES: &str = "00000000-0000-4000-8000-000000000006";
/// … and one that Nova made of a server: its bytes are the id of the snapshot that is meant.
pub const SERVER: &str = "00000000-0000-4000-8000-000000000007";

/// Images by their ids, with their formats.
pub type Images = Arc<Mutex<HashMap<String, (String, Bytes)>>>;

async fn show(State(images): State<Images>, Path(id): Path<String>) -> Result<Json<Value>, StatusCode> {
    let images = images.lock();
    let (format, bytes) = images.get(&id).ok_or(StatusCode::NOT_FOUND)?;
    let mut shown = json!({
        "id": id, "name": "n", "status": if bytes.is_empty() { "queued" } else { "active" }, "size": bytes.len(),
        "disk_format": format, "container_format": "bare", "min_disk": 0, "min_ram": 0, "os_distro": "d", "owner": "o",
    });
    if id == SERVER {
        let disk = json!({ "boot_index": 0, "source_type": "snapshot", "snapshot_id": str::from_utf8(bytes).unwrap() });
        shown["block_device_mapping"] = json!([disk]).to_string().into();
    }
    Ok(Json(shown))
}

async fn create(
    State(images): State<Images>,
    headers: HeaderMap,
    Json(new): Json<Value>,
) -> (StatusCode, Json<Value>) {
    assert!(headers["x-auth-token"] != OWN && new["name"] == "picture");
    images.lock().insert(MADE.into(), (new["disk_format"].as_str().unwrap().into(), Bytes::new()));
    (StatusCode::CREATED, Json(json!({ "id": MADE })))
}

async fn read(State(images): State<Images>, Path(id): Path<String>, headers: HeaderMap) -> Bytes {
    assert_eq!(headers["x-auth-token"], OWN);
    images.lock()[&id].1.clone()
}

/// Keeps all of an image, but of one that is a disk's bytes only the first ones.
async fn write(State(images): State<Images>, Path(id): Path<String>, body: Body) -> StatusCode {
    let format = images.lock()[&id].0.clone();
    let (mut pieces, mut length, mut kept) = (body.into_data_stream(), 0, Vec::new());
    while let Some(piece) = pieces.next().await {
        let piece = piece.unwrap();
        length += piece.len();
        if kept.is_empty() || format != "raw" {
            kept.extend(piece);
        }
    }
    assert!(length == 1 << 30 || format != "raw");
    images.lock().insert(id, (format, kept.into()));
    StatusCode::NO_CONTENT
}

/// An image service with these.
pub async fn glance(images: Images) -> Glance {
    let router = Router::new()
        .route("/v2/images", post(create).get(async || Json(json!({ "images": [] }))))
        .route("/v2/images/{id}", get(show))
        .route("/v2/images/{id}/file", get(read).put(write))
        .with_state(images);
    serve_glance(router).await
}

/// Serves these routes as the image service until the test ends.
pub async fn serve_glance(router: Router) -> Glance {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (running, stop) = watch::channel(false);
    tokio::spawn(async move {
        serve::run(listener, router, &ServerSettings::default(), stop).await;
        drop(running);
    });
    Glance::new(&url, Secret::new(OWN)).unwrap()
}

/// Images that QEMU makes of a disk that begins with this text, each with its format: qcow2, one more that names that disk, and
/// the same as VMDK.
fn packed(text: &str) -> [(&'static str, Bytes); 4] {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("raw"), [text.as_bytes(), &[0; 1 << 20]].concat()).unwrap();
    let qemu = |arguments: &[&str]| {
        assert!(Command::new("qemu-img").args(arguments).output().unwrap().status.success())
    };
    let (whole, flat) = ("subformat=streamOptimized", "subformat=monolithicFlat");
    qemu(&["convert", "-f", "raw", "-O", "qcow2", &path("raw"), &path("whole")]);
    qemu(&["create", "-f", "qcow2", "-F", "raw", "-b", &path("raw"), &path("backed")]);
    qemu(&["convert", "-f", "raw", "-O", "vmdk", "-o", whole, &path("raw"), &path("vmdk")]);
    qemu(&["convert", "-f", "raw", "-O", "vmdk", "-o", flat, &path("raw"), &path("names")]);
    [("qcow2", "whole"), ("qcow2", "backed"), ("vmdk", "vmdk"), ("vmdk", "names")]
        .map(|(format, name)| (format, fs::read(path(name)).unwrap().into()))
}

#[tokio::test]
async fn an_image_becomes_a_volume_and_a_volume_an_image() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let images = Images::default();
        images.lock().insert(RAW.into(), ("raw".into(), Bytes::from("plain")));
        for (id, (format, bytes)) in [QCOW2, BACKED, VMDK, NAMES].into_iter().zip(packed("packed")) {
            images.lock().insert(id.into(), (format.into(), bytes));
        }
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let cloud = Cloud::over(db, folder.clone(), Some(glance(images.clone()).await)).await;
        let mut volumes = Vec::new();
        for (image, text) in [(RAW, "plain"), (QCOW2, "packed"), (VMDK, "packed")] {
            let volume = cloud.make(ALICE, "volumes", json!({ "size": 1, "imageRef": image })).await;
            assert_eq!(cloud.text(&volume), text);
            assert_eq!(fs::metadata(cloud.file(&volume)).unwrap().len(), 1 << 30);
            let shown = cloud.get(&format!("/v3/volumes/{volume}"), ALICE).await.body["volume"].clone();
            let about = &shown["volume_image_metadata"];
            assert_eq!((&shown["bootable"], &about["image_id"]), (&json!("true"), &json!(image)));
            assert_eq!((&about["os_distro"], &about["owner"]), (&json!("d"), &Value::Null));
            volumes.push(volume);
        }
        // Those that name other files are refused, and leave nothing.
        for image in [BACKED, NAMES] {
            let new = json!({ "volume": { "size": 1, "imageRef": image } });
            let refused = cloud.post("/v3/volumes", ALICE, new).await.body["volume"]["id"].clone();
            cloud.wait(ALICE, &format!("volumes/{}", refused.as_str().unwrap()), "error").await;
        }
        assert_eq!(fs::read_dir(folder.path().join("disks")).unwrap().count(), 3);
        assert_eq!(fs::read_dir(folder.path().join("nbd")).unwrap().count(), 0);
        let unknown = json!({ "volume": { "size": 1, "imageRef": MADE } });
        assert_eq!(cloud.post("/v3/volumes", ALICE, unknown).await.status.as_u16(), 400);
        let upload = json!({ "os-volume_upload_image": { "image_name": "picture", "disk_format": "raw" } });
        let path = format!("/v3/volumes/{}/action", volumes[0]);
        let uploading = cloud.post(&path, ALICE, upload).await;
        assert_eq!(uploading.body["os-volume_upload_image"]["image_id"], MADE, "{uploading:?}");
        cloud.wait(ALICE, &format!("volumes/{}", volumes[0]), "available").await;
        assert!(images.lock()[MADE].1.starts_with(b"plain"));
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn an_image_of_a_volume_has_the_format_that_was_asked_for() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let images = Images::default();
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let cloud = Cloud::over(db, folder.clone(), Some(glance(images.clone()).await)).await;
        let id = cloud.volume(ALICE).await;
        cloud.write(&id, "packed");
        for format in ["qcow2", "vmdk", "vdi", "vhd", "vhdx"] {
            let upload = json!({ "image_name": "picture", "disk_format": format });
            let path = format!("/v3/volumes/{id}/action");
            let made = cloud.post(&path, ALICE, json!({ "os-volume_upload_image": upload })).await;
            assert_eq!(made.body["os-volume_upload_image"]["disk_format"], format, "{made:?}");
            cloud.wait(ALICE, &format!("volumes/{id}"), "available").await;
            // Not larger than the volume that it was made of, and what that holds.
            let again = cloud.make(ALICE, "volumes", json!({ "size": 1, "imageRef": MADE })).await;
            assert_eq!(cloud.text(&again), "packed", "{format}");
            images.lock().clear();
        }
        assert_eq!(fs::read_dir(folder.path().join("nbd")).unwrap().count(), 0);
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_volume_gets_the_bytes_of_an_image_anew() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let images = Images::default();
        images.lock().insert(RAW.into(), ("raw".into(), Bytes::from("plain")));
        let (format, bytes) = packed("packed")[0].clone();
        images.lock().insert(QCOW2.into(), (format.into(), bytes));
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let cloud = Cloud::over(db, folder, Some(glance(images).await)).await;
        let id = cloud.volume(ALICE).await;
        cloud.write(&id, "what it had, which is longer");
        let reimage = async |image: &str, reserved: bool| {
            let action = json!({ "os-reimage": { "image_id": image, "reimage_reserved": reserved } });
            cloud.act(&id, ALICE, action).await
        };
        assert_eq!(reimage(MADE, false).await, 400, "there is no such image");
        assert_eq!(reimage(QCOW2, false).await, 202);
        cloud.wait(ALICE, &format!("volumes/{id}"), "available").await;
        assert_eq!(cloud.text(&id), "packed");
        let shown = cloud.get(&format!("/v3/volumes/{id}"), ALICE).await.body["volume"].clone();
        assert_eq!(shown["volume_image_metadata"]["image_id"], QCOW2);

        // As Nova does when it builds a server anew: the volume is kept for that meanwhile.
        let keep = json!({ "attachment": { "volume_uuid": id } });
        assert_eq!(cloud.post("/v3/attachments", ALICE, keep).await.status, 200);
        assert_eq!(reimage(RAW, false).await, 400);
        assert_eq!(reimage(RAW, true).await, 202);
        cloud.wait(ALICE, &format!("volumes/{id}"), "reserved").await;
        assert_eq!(cloud.text(&id), "plain");
        cloud.end().await;
    })
    .await;
}

/// A tenant can attach its volume during a conversion, so what other projects get must never pass through that disk.
#[tokio::test]
async fn a_shared_image_is_converted_once_and_on_no_volume() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let (images, objects, [(format, bytes), ..]) =
            (Images::default(), Arc::<MemoryObjects>::default(), packed("packed"));
        objects.allow_journals();
        images.lock().insert(QCOW2.into(), (format.into(), bytes));
        let (mut glance, disks) = (glance(images.clone()).await, Arc::<Mutex<Vec<String>>>::default());
        let shared = (db.clone(), disks.clone());
        // The last lookup comes between the conversion and the sharing.
        glance.find_manifests_with(move |_| {
            let (db, disks) = shared.clone();
            Box::pin(async move {
                let found =
                    rows(&mut *db.read().await?, "SELECT disk FROM volume_objects", Vec::new()).await?;
                *disks.lock() = found.iter().map(|row| row.get("disk").unwrap()).collect();
                Ok(Some("image".into()))
            })
        });
        let backends = [("store".into(), BackendSettings::Object { capacity: 100 })].into();
        let cloud =
            Cloud::with(db, (Arc::new(tempfile::tempdir().unwrap()), objects), Some(glance), backends).await;
        let volume = cloud.make(ALICE, "volumes", json!({ "size": 1, "imageRef": QCOW2 })).await;
        assert!(matches!(&disks.lock()[..], [only] if !only.contains(&volume)));
        images.lock().insert(QCOW2.into(), (format.into(), "cannot be converted".into()));
        cloud.make(crate::cloud::BOB, "volumes", json!({ "size": 1, "imageRef": QCOW2 })).await;
        assert!(matches!(&disks.lock()[..], [only] if only.contains(&volume)));
        cloud.end().await;
    })
    .await;
}

//! Uploads to the image service under fault injection.

use axum::extract::State;
use axum::routing::{get, put};
use axum::{Json, Router};
use bytes::Bytes;
use http::StatusCode;
use kodiak_auth::Secret;
use kodiak_service::serve::{self, ServerSettings};
use parking_lot::Mutex;
use serde_json::Value;

use super::*;

#[derive(Clone, PartialEq, Debug, Default)]
struct StoredImage {
    protected: bool,
    /// The first four bytes, once it is active.
    magic: Option<Bytes>,
}

type Slot = Arc<Mutex<Option<StoredImage>>>;

async fn show(State(slot): State<Slot>) -> Result<Json<Value>, StatusCode> {
    let image = slot.lock().clone().ok_or(StatusCode::NOT_FOUND)?;
    let status = if image.magic.is_some() { "active" } else { "queued" };
    Ok(Json(json!({ "id": "i", "status": status, "size": 4, "min_disk": 0, "min_ram": 0 })))
}

async fn write(State(slot): State<Slot>, data: Bytes) -> StatusCode {
    match &mut *slot.lock() {
        None => StatusCode::NOT_FOUND,
        Some(image) if image.magic.is_some() => StatusCode::CONFLICT,
        Some(image) => {
            image.magic = Some(data.slice(..4));
            StatusCode::NO_CONTENT
        }
    }
}

async fn patch(State(slot): State<Slot>, body: Bytes) -> StatusCode {
    let changes: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(changes, json!([{ "op": "replace", "path": "/protected", "value": false }]));
    slot.lock().iter_mut().for_each(|image| image.protected = false);
    StatusCode::OK
}

async fn delete(State(slot): State<Slot>) -> StatusCode {
    let mut slot = slot.lock();
    match slot.take_if(|image| !image.protected) {
        Some(_) => StatusCode::NO_CONTENT,
        None if slot.is_some() => StatusCode::FORBIDDEN,
        None => StatusCode::NOT_FOUND,
    }
}

/// Serves a router on loopback until the test ends, and returns its URL.
pub(super) async fn serve(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (running, stop) = watch::channel(false);
    tokio::spawn(async move {
        serve::run(listener, router, &ServerSettings::default(), stop).await;
        drop(running);
    });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_leaves_a_complete_image_or_none_even_if_it_is_protected() {
    if skip_without_qemu() {
        return;
    }
    on_each_database(async |db| {
        let (scene, slot) = (Scene::new(db).await, Slot::default());
        let router = Router::new()
            .route("/v2/images/i", get(show).patch(patch).delete(delete))
            .route("/v2/images/i/file", put(write));
        let url = serve(router.with_state(slot.clone())).await;
        let images = Arc::new(Glance::new(&url, Secret::new("own")).unwrap());
        let begin = async || {
            let backend = scene.begin((VolumeStatus::Uploading, SnapshotStatus::Available)).await;
            *slot.lock() = Some(StoredImage { protected: true, magic: None });
            let task = UploadImage {
                volume: "v".into(),
                image: "i".into(),
                size: 1,
                encrypted: false,
                format: Some("qcow2".into()),
                used: true,
                request: "r".into(),
            };
            (Backend { images: Some(images.clone()), ..backend }, task)
        };
        let look = async |_: &Backend| {
            let (rows, image) = (scene.rows().await, slot.lock().clone());
            assert_eq!(rows[0], "volume v in-use 1");
            assert_eq!(scene.disks(), ["snapshot-s snapshot 0", "volume-v volume 0"]);
            assert!(image.as_ref().is_none_or(|image| image.magic.is_some()), "an empty image is left");
            (rows, image)
        };
        torment::<UploadImage, _>(&scene.db, begin, look).await;
        let expected = StoredImage { protected: true, magic: Some(Bytes::from_static(b"QFI\xfb")) };
        assert_eq!(*slot.lock(), Some(expected));
    })
    .await;
}

//! Kill tests for each path through an import.

use std::path::Path;
use std::sync::Arc;

use axum::routing::get;
use axum::{Json, Router};
use kodiak_service::chunks::{ChunkSettings, Chunks};
use kodiak_service::context::Scope;
use kodiak_service::db::{Database, Select};
use kodiak_service::elsewhere::StoreSettings;
use kodiak_service::queue::{Queue, QueueSettings};
use kodiak_service::serve;
use kodiak_service::testing::{MemoryObjects, on_each_database, somebody, torment};
use kodiak_service::vault::Vault;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::*;
use crate::drivers::regions::Regions;
use crate::manager::Dependencies;
use crate::settings::{ImportSettings, Settings};

const NAS: &str = "nas";
const REMOTE: &str = "5b9f3a8e-6f0c-4d6e-8a53-0f6f2f3a9d11";
const QCOW2: &[u8] = include_bytes!("../../../../fuzz/seeds/qcow2/deflate");

async fn service(db: &Database, nas: &Path, site: &str) -> Images {
    let stores = [(NAS.into(), StoreSettings::Folder { path: nas.into() })].into();
    let settings = ChunkSettings { free_after: 0, stores, ..Default::default() };
    let objects = Arc::new(MemoryObjects::default());
    let chunks = Chunks::open(settings, db.clone(), objects).await.unwrap();
    let queue = Queue::open(QueueSettings::default(), db.clone()).await.unwrap();
    let import = ImportSettings { private_addresses: true, ports: vec![], convert_to_raw: true };
    let (vault, regions) = (Vault::new(&[7; 32]), Regions::new(&format!("{site}/v3"), None).unwrap());
    let dependencies = Dependencies { db: db.clone(), queue, chunks, vault, regions };
    Images::open(Settings { import, ..Default::default() }, dependencies).await.unwrap()
}

/// A qcow2 image in the state that `import` starts from, and its task.
async fn prepare(images: &Images, import: &Import) {
    let mut image = Image { id: import.image.clone(), ..Image::new(None, Timestamp::now()) };
    (image.disk_format, image.container_format) = (Some("qcow2".into()), Some("bare".into()));
    let asked = Asked { user: "u".into(), project: None, request: String::new(), body: Map::new() };
    let mut db = images.db.write().await.unwrap();
    store::insert(&mut db, &image).await.unwrap();
    import.task(&asked).insert(&mut db).await.unwrap();
    db.commit().await.unwrap();
    if matches!(import.method, Method::Direct | Method::Copy) {
        let begun = images.begin(&image.id, (Status::Saving, STORE), (0, 0)).await.unwrap();
        images.upload((begun, None), stream::iter([Ok(QCOW2.into())])).await.unwrap();
    }
    let mut db = images.db.write().await.unwrap();
    let image = Image { status: import.status(), ..load(&mut db, &image.id).await.unwrap() };
    store::update(&mut db, &image).await.unwrap();
    db.commit().await.unwrap();
}

/// Frees unreferenced chunks. Returns the bytes left in each store.
async fn stored(images: &Images) -> [u64; 2] {
    images.chunks.sweep(Timestamp::now().after(Duration::from_secs(7200))).await.unwrap();
    [images.stored(STORE).await.unwrap(), images.stored(NAS).await.unwrap()]
}

/// Describes the image, its task and the stores. Then deletes the image, which must empty the stores.
async fn end(images: &Images) -> Value {
    let left = stored(images).await;
    let mut db = images.db.write().await.unwrap();
    let image = Select::<Image>::new().first(&mut db).await.unwrap();
    let task = Select::<Task>::new().first(&mut db).await.unwrap().unwrap();
    Task::delete(&mut db, &task.id).await.unwrap();
    db.commit().await.unwrap();
    if let Some(image) = &image {
        images.delete(&image.id).await.unwrap();
    }
    assert_eq!(stored(images).await, [0, 0]);
    let image = image.map(|it| json!([it.status, it.disk_format, it.size, it.virtual_size, it.stores()]));
    json!({ "image": image, "task": task.status, "stored": left })
}

/// A web server at `site` that is also the catalog and the image service of another region.
fn remote(site: &str) -> Router {
    let endpoint = json!({ "region": "RegionTwo", "interface": "public", "url": site });
    let catalog = Json(json!({ "catalog": [{ "type": "image", "endpoints": [endpoint] }] }));
    let image = Json(json!({ "status": "active", "disk_format": "qcow2", "container_format": "bare" }));
    Router::new()
        .route("/v3/auth/catalog", get(async move || catalog))
        .route("/v2/images/{image}", get(async move || image))
        .route("/v2/images/{image}/file", get(async || QCOW2))
}

/// `import` receives the service and the URL of a qcow2 file.
async fn kill(import: impl Fn(&Images, String) -> Import) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let site = format!("http://{}", listener.local_addr().unwrap());
    let (router, (_stop, stopped)) = (remote(&site), watch::channel(false));
    tokio::spawn(async move { serve::run(listener, router, &Default::default(), stopped).await });
    on_each_database(async |db| {
        let nas = tempfile::tempdir().unwrap();
        let images = service(&db, nas.path(), &site).await;
        let begin = async || {
            let import = import(&images, format!("{site}/v2/images/{REMOTE}/file"));
            prepare(&images, &import).await;
            (images.clone(), import)
        };
        torment(&db, begin, end).await;
    })
    .await;
}

fn to_nas(method: Method) -> Import {
    Import::new("image", method, Stores { names: vec![NAS.into()], lenient: false })
}

#[tokio::test]
async fn an_import_is_done_or_undone_whatever_dies() {
    kill(|_, url| Import::new("image", Method::Web(url), Stores::default())).await;
}

#[tokio::test]
async fn a_task_leaves_an_active_image_or_none_whatever_dies() {
    kill(|_, url| Import { is_new: true, ..Import::new("image", Method::Web(url), Stores::default()) }).await;
}

#[tokio::test]
async fn staged_data_is_converted_and_moved_or_dropped_whatever_dies() {
    kill(|_, _| to_nas(Method::Direct)).await;
}

#[tokio::test]
async fn an_image_gains_a_copy_or_stays_as_it_was_whatever_dies() {
    kill(|_, _| to_nas(Method::Copy)).await;
}

#[tokio::test]
async fn an_import_from_another_region_is_done_or_undone_whatever_dies() {
    kill(|images, _| {
        let remote = Remote { region: "RegionTwo".into(), interface: "public".into(), image: REMOTE.into() };
        let method = images.from_region("image", remote, (&somebody("member", Scope::System), "token"));
        Import::new("image", method.unwrap(), Stores::default())
    })
    .await;
}

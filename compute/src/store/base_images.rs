//! Compute's references to image data. These change chunk manifests, so they need the shared write lock.

use kodiak_service::chunks::{Written, release};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write, execute};
use kodiak_service::{Result, record, values};

use crate::model::guest::ImageId;

record! {
    struct Pin in "compute_base_images" {
        id: ImageId,
        manifest: String,
        used_at: Timestamp,
    }
}

pub async fn manifest(db: &mut Connection, image: &str) -> Result<Option<String>> {
    Ok(Pin::get(db, image).await?.map(|pin| pin.manifest))
}

/// Protects a pinned image from [`release_unused`] for a while. Returns whether it is pinned.
pub async fn touch(db: &mut Write, image: &ImageId) -> Result<bool> {
    let sql = "UPDATE compute_base_images SET used_at = $1 WHERE id = $2";
    Ok(execute(db, sql, values![Timestamp::now(), image]).await? > 0)
}

/// Keeps `data` as the image's data, unless another job was faster. Data that is not kept expires.
pub async fn pin(db: &mut Write, image: &ImageId, data: &Written) -> Result<()> {
    if touch(db, image).await? {
        return Ok(());
    }
    data.keep(db).await?;
    Pin { id: image.clone(), manifest: data.id.clone(), used_at: Timestamp::now() }.insert(db).await
}

/// Releases the images that no server has and that nothing has touched since `time`.
pub async fn release_unused(db: &mut Write, time: Timestamp) -> Result<()> {
    let unused = "used_at < ?
        AND NOT EXISTS (SELECT 1 FROM compute_servers WHERE root_image_id = compute_base_images.id)
        AND NOT EXISTS (SELECT 1 FROM compute_servers WHERE rescue_image_id = compute_base_images.id)";
    for pin in Select::<Pin>::new().and(unused, values![time]).all(db).await? {
        release(db, &pin.manifest).await?;
        Pin::delete(db, &pin.id).await?;
    }
    Ok(())
}

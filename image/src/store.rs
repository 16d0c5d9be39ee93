//! The queries.

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, DbError, Migration, Record, Select, Value, execute, row};
use kodiak_service::values;

use crate::model::{Consent, Image, Visibility};

/// The service's tables.
pub const MIGRATIONS: &[Migration] = &[
    Migration { version: 1, sql: include_str!("../migrations/0001.sql") },
    Migration { version: 2, sql: include_str!("../migrations/0002.sql") },
    Migration { version: 3, sql: include_str!("../migrations/0003.sql") },
    Migration { version: 4, sql: include_str!("../migrations/0004.sql") },
    Migration { version: 5, sql: include_str!("../migrations/0005.sql") },
    Migration { version: 6, sql: include_str!("../migrations/0006.sql") },
    Migration { version: 7, sql: include_str!("../migrations/0007.sql") },
    Migration { version: 8, sql: include_str!("../migrations/0008.sql") },
];

/// Whose view of images it is.
#[derive(Clone, Debug, Default)]
pub struct Viewer {
    /// The project that they act on.
    pub project: Option<String>,
    /// Whether they see everything.
    pub is_admin: bool,
}

/// Only images that somebody may see. Of those that are shared with them, only ones to which they have said this.
pub fn visible(select: Select<Image>, viewer: &Viewer, said: Option<Consent>) -> Select<Image> {
    if viewer.is_admin {
        return select;
    }
    let Some(project) = &viewer.project else {
        return select.and("visibility IN ('public', 'community')", values![]);
    };
    let (consent, said) = match said {
        Some(said) => ("AND m.status = ?", values![said]),
        None => ("", values![]),
    };
    let sql = format!(
        "visibility IN ('public', 'community') OR owner = ? OR (visibility = 'shared' AND EXISTS
         (SELECT 1 FROM image_members m WHERE m.image_id = images.id AND m.member_id = ? {consent}))"
    );
    select.and(&sql, [values![project, project], said].concat())
}

/// The hidden images, or the others.
///
/// Only a list of all projects' images may use the indexes on `created_at` alone. PostgreSQL would choose them for a
/// project too, and skip the images of all others. A subquery keeps it from matching those partial indexes.
pub fn hidden(is_hidden: bool, is_global: bool) -> Select<Image> {
    let value = i64::from(is_hidden);
    let value = if is_global { value.to_string() } else { format!("(SELECT {value})") };
    Select::new().and(&format!("os_hidden = {value}"), values![])
}

/// The images that a project may see, as queries that each read one index range. `visible` is a single condition, but
/// the database tests it on the images of all projects until a page is full.
///
/// The first query is for the project's own images. Images of other projects must have one of the `wanted`
/// visibilities. If that is a single one, so must the project's.
pub fn sources(
    select: &Select<Image>,
    project: &str,
    wanted: &[Visibility],
    said: Option<Consent>,
) -> Vec<Select<Image>> {
    // A literal lets PostgreSQL's cached plan use the statistics of that value.
    let having = |visibility: Visibility| format!("visibility = '{}'", visibility.word());
    let mut own = select.clone().equal("owner", project);
    if let [only] = wanted {
        own = own.and(&having(*only), values![]);
    }
    let mut sources = vec![own];
    for visibility in [Visibility::Public, Visibility::Community] {
        if wanted.contains(&visibility) {
            sources.push(select.clone().and(&having(visibility), values![]));
        }
    }
    if wanted.contains(&Visibility::Shared) {
        let (consent, said) = said.map_or(("", values![]), |said| ("AND m.status = ?", values![said]));
        // The concatenation keeps the planner off the visibility index: most images of a cloud are `shared`.
        let sql = format!(
            "visibility || '' = 'shared'
             AND id IN (SELECT m.image_id FROM image_members m WHERE m.member_id = ? {consent})"
        );
        sources.push(select.clone().and(&sql, [values![project], said].concat()));
    }
    sources
}

/// Leaves out the images that are shared with a project whose membership has another status.
pub fn without_other_status(select: Select<Image>, project: &str, said: Consent) -> Select<Image> {
    let sql = "visibility <> 'shared' OR owner = ? OR NOT EXISTS
               (SELECT 1 FROM image_members m WHERE m.image_id = images.id AND m.member_id = ? AND m.status <> ?)";
    select.and(sql, values![project, project, said])
}

/// Only images with a tag, or with a property of this value.
pub fn marked(select: Select<Image>, name: &str, value: Option<&str>) -> Select<Image> {
    let (same, mut values) = match value {
        Some(value) => ("m.value = ?", values![value]),
        None => ("m.value IS NULL", values![]),
    };
    values.insert(0, Value::Text(Some(name.to_owned())));
    let sql = format!(
        "EXISTS (SELECT 1 FROM image_marks m WHERE m.image_id = images.id AND m.name = ? AND {same})"
    );
    select.and(&sql, values)
}

/// Stores a new image.
pub async fn insert(db: &mut Connection, image: &Image) -> Result<()> {
    image.insert(db).await?;
    mark(db, image).await
}

/// Stores what has changed, tags and properties included; whether there is such an image.
pub async fn update(db: &mut Connection, image: &Image) -> Result<bool> {
    execute(db, "DELETE FROM image_marks WHERE image_id = $1", values![image.id]).await?;
    let found = image.update(db).await?;
    if found {
        mark(db, image).await?;
    }
    Ok(found)
}

async fn mark(db: &mut Connection, image: &Image) -> Result<()> {
    let tags = image.tags.iter().map(|tag| (tag, None));
    let properties = image.properties.iter().map(|(name, value)| (name, value.as_str()));
    for (name, value) in tags.chain(properties) {
        let sql = "INSERT INTO image_marks (image_id, name, value) VALUES ($1, $2, $3)";
        execute(db, sql, values![image.id, name, value]).await?;
    }
    Ok(())
}

/// Takes an image away with all that is about it.
pub async fn delete(db: &mut Connection, image: &str) -> Result<(), DbError> {
    execute(db, "DELETE FROM image_marks WHERE image_id = $1", values![image]).await?;
    execute(db, "DELETE FROM image_members WHERE image_id = $1", values![image]).await?;
    Image::delete(db, image).await.map(drop)
}

/// Whoever takes its bytes in lives; whether the image, as it was when they began, is still there for them.
pub async fn renew(db: &mut Connection, begun: &Image, until: Timestamp) -> Result<bool, DbError> {
    let sql = "UPDATE images SET busy_until = $1 WHERE id = $2 AND upload = $3";
    Ok(execute(db, sql, values![until, begun.id, begun.upload]).await? > 0)
}

/// Somebody reads what the cache has of an image.
pub async fn hit(db: &mut Connection, entry: &str, now: Timestamp) -> Result<(), DbError> {
    let sql = "UPDATE image_cache SET hits = hits + 1, last_accessed = $1 WHERE id = $2";
    execute(db, sql, values![now, entry]).await.map(drop)
}

/// Whether the image's owner is charged for a raw copy.
pub async fn has_raw_copy(db: &mut Connection, image: &str) -> Result<bool, DbError> {
    Ok(row(db, "SELECT id FROM images WHERE id = $1 AND raw_size > 0", values![image]).await?.is_some())
}

/// Records the bytes of the image's raw copy.
pub async fn set_raw_size(db: &mut Connection, image: &str, size: u64) -> Result<(), DbError> {
    let size = i64::try_from(size).unwrap_or(i64::MAX);
    execute(db, "UPDATE images SET raw_size = $1 WHERE id = $2", values![size, image]).await.map(drop)
}

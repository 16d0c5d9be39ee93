//! What a project may have.

use futures_util::{StreamExt, TryStreamExt};
use http::StatusCode;
use kodiak_service::db::{Connection, Database};
use kodiak_service::quota::{Excess, Quotas, Resource, UNLIMITED, Usage};
use kodiak_service::{Error, Result};

use super::Images;
use crate::drivers::web::Pieces;
use crate::model::Image;
use crate::settings::QuotaSettings;
use crate::store;

/// Images.
pub const COUNT: &str = "image_count_total";
/// Images whose bytes are coming in.
pub const UPLOADING: &str = "image_count_uploading";
/// MiB of all images, in each store that has them, of their raw copies, and of what came of uploads that were cut off.
pub const SIZE: &str = "image_size_total";
/// MiB that wait to be imported.
pub const STAGED: &str = "image_stage_total";

/// Glance's, each counted by the rows themselves.
pub const QUOTAS: Quotas = Quotas {
    service: "image",
    resources: &[
        Resource {
            name: SIZE,
            limit: UNLIMITED,
            used: "SELECT CAST(COALESCE(SUM(COALESCE(size, 0) * places + partial_size + raw_size), 0) / 1048576 AS BIGINT)
                   AS used FROM images WHERE owner = $1",
        },
        Resource {
            name: STAGED,
            limit: UNLIMITED,
            used: "SELECT CAST(COALESCE(SUM(COALESCE(size, 0) + partial_size), 0) / 1048576 AS BIGINT) AS used FROM images
                   WHERE owner = $1 AND status IN ('uploading', 'importing')",
        },
        Resource {
            name: COUNT,
            limit: UNLIMITED,
            used: "SELECT COUNT(*) AS used FROM images WHERE owner = $1",
        },
        Resource {
            name: UPLOADING,
            limit: UNLIMITED,
            used: "SELECT COUNT(*) AS used FROM images
                   WHERE owner = $1 AND status IN ('saving', 'uploading', 'importing')",
        },
    ],
    kinds: None,
    refusal,
};

fn refusal(excess: &[Excess]) -> Error {
    let words = |excess: &Excess| {
        let Excess { usage: Usage { name, limit, used }, asked } = excess;
        format!("Resource {name} is over limit of {limit} due to current usage {used} and delta {asked}")
    };
    let message = format!("{}.", excess.iter().map(words).collect::<Vec<_>>().join("; "));
    Error::OverQuota { status: StatusCode::PAYLOAD_TOO_LARGE, message }
}

/// Makes the configured limits those of all projects that have none of their own.
pub async fn configure(db: &Database, settings: &QuotaSettings) -> Result<()> {
    let mut db = db.write().await?;
    for (name, limit) in [
        (COUNT, settings.image_count_total),
        (UPLOADING, settings.image_count_uploading),
        (SIZE, settings.image_size_total),
        (STAGED, settings.image_stage_total),
    ] {
        QUOTAS.set(&mut db, "", name, Some(limit).filter(|limit| *limit != UNLIMITED)).await?;
    }
    Ok(db.commit().await?)
}

/// MiB that a project is charged for so many bytes.
pub fn mebibytes(bytes: u64) -> i64 {
    i64::try_from(bytes.div_ceil(1 << 20)).unwrap_or(i64::MAX)
}

/// What an image of so many bytes counts for, `staged` if it waits to be imported.
pub fn charge(bytes: u64, staged: bool) -> [(&'static str, i64); 2] {
    let size = mebibytes(bytes);
    [(SIZE, size), (STAGED, if staged { size } else { 0 })]
}

/// Refuses bytes that are too many already for a project that had this.
pub fn fits(before: &[Usage], charge: &[(&str, i64)]) -> Result<()> {
    let of =
        |usage: &Usage| charge.iter().find(|(name, _)| *name == usage.name).map_or(0, |(_, asked)| *asked);
    let excess = before.iter().map(|usage| Excess { usage: usage.clone(), asked: of(usage) });
    let is_over = |excess: &Excess| {
        let Excess { usage, asked } = excess;
        usage.limit != UNLIMITED && *asked > 0 && usage.used.saturating_add(*asked) > usage.limit
    };
    let excess: Vec<Excess> = excess.filter(is_over).collect();
    if excess.is_empty() { Ok(()) } else { Err(refusal(&excess)) }
}

#[derive(Clone, Copy, PartialEq)]
enum RawCopy {
    Planned,
    Complete,
}

impl Images {
    /// Refuses a raw copy that does not fit the owner's quota, and charges for it just before its last piece.
    ///
    /// A conversion that fails or is interrupted leaves no copy, and so costs nothing.
    pub(crate) async fn meter_raw_copy(&self, image: Image, size: u64, pieces: Pieces) -> Result<Pieces> {
        self.admit_raw_copy(&image, size, RawCopy::Planned).await?;

        let images = self.clone();
        let mut sent = 0;
        let metered = pieces.and_then(move |piece| {
            sent += piece.len() as u64;
            let complete = (sent == size).then(|| (images.clone(), image.clone()));
            async move {
                if let Some((images, image)) = complete {
                    images.admit_raw_copy(&image, size, RawCopy::Complete).await?;
                }
                Ok(piece)
            }
        });
        Ok(metered.boxed())
    }

    /// All servers share one copy, so a second one is free.
    async fn admit_raw_copy(&self, image: &Image, size: u64, copy: RawCopy) -> Result<()> {
        let Some(owner) = image.owner.clone() else { return Ok(()) };
        let charged = self.db.group((image.id.clone(), owner, size, copy), |(id, owner, size, copy), db| {
            Box::pin(async move {
                if !store::has_raw_copy(db, id).await? {
                    QUOTAS.check(db, owner, &charge(*size, false)).await?;
                    if *copy == RawCopy::Complete {
                        store::set_raw_size(db, id, *size).await?;
                    }
                }
                Ok(())
            })
        });
        charged.await.map_err(|error| match error {
            // The server may belong to another project, which must not learn the owner's usage.
            Error::OverQuota { status, .. } => {
                let message = format!(
                    "A local root disk needs a raw copy of the image. Its {} MiB exceed the {SIZE} quota of the \
                     image's project. Raise the quota, or use a root volume.",
                    mebibytes(size)
                );
                Error::OverQuota { status, message }
            }
            other => other,
        })
    }

    /// What a project has, and may have.
    pub async fn usage(&self, project: &str) -> Result<Vec<Usage>> {
        let mut db = self.db.read().await?;
        let db: &mut Connection = &mut db;
        QUOTAS.usage(db, project).await
    }
}

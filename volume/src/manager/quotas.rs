//! How much a project may have.

use std::collections::BTreeMap;

use kodiak_service::Result;
use kodiak_service::db::Write;
use kodiak_service::quota::{Kinds, Quotas, Resource, UNLIMITED, cinder};

use super::get;
use crate::model::{Volume, VolumeType};

/// A query for a project's total in `volume_totals`: of everything, or of the type named `$2`.
macro_rules! total {
    ($column:literal, $kinds:literal) => {
        total!($column, $kinds, "''")
    };
    ($column:literal, $kinds:literal, of_type) => {
        total!($column, $kinds, "(SELECT id FROM volume_types WHERE name = $2)")
    };
    ($column:literal, $kinds:literal, $item:literal) => {
        concat!(
            "SELECT CAST(COALESCE(SUM(",
            $column,
            "), 0) AS BIGINT) AS used FROM volume_totals ",
            "WHERE project_id = $1 AND kind IN (",
            $kinds,
            ") AND item = ",
            $item
        )
    };
}

const VOLUMES: &str = total!("things", "'volume'");
const SNAPSHOTS: &str = total!("things", "'snapshot'");
const GIGABYTES: &str = total!("size", "'volume', 'snapshot'");
const BACKUPS: &str = total!("things", "'backup'");
const BACKUP_GIGABYTES: &str = total!("size", "'backup'");
const GROUPS: &str = "SELECT COUNT(*) AS used FROM volume_groups WHERE project_id = $1";
/// Of what is a limit for each thing by itself.
const NOTHING: &str = "SELECT CAST(0 AS BIGINT) AS used WHERE $1 <> ''";

/// The same of one type.
const VOLUMES_OF_TYPE: &str = total!("things", "'volume'", of_type);
const SNAPSHOTS_OF_TYPE: &str = total!("things", "'snapshot'", of_type);
const GIGABYTES_OF_TYPE: &str = total!("size", "'volume', 'snapshot'", of_type);

const fn resource(name: &'static str, limit: i64, used: &'static str) -> Resource {
    Resource { name, limit, used }
}

/// Cinder's quotas and their defaults.
pub const QUOTAS: Quotas = Quotas {
    service: "volume",
    resources: &[
        resource("volumes", 10, VOLUMES),
        resource("snapshots", 10, SNAPSHOTS),
        resource("gigabytes", 1000, GIGABYTES),
        resource("per_volume_gigabytes", UNLIMITED, NOTHING),
        resource("backups", 10, BACKUPS),
        resource("backup_gigabytes", 1000, BACKUP_GIGABYTES),
        resource("groups", 10, GROUPS),
    ],
    kinds: Some(Kinds {
        names: "SELECT name FROM volume_types ORDER BY name",
        resources: &[
            resource("volumes", UNLIMITED, VOLUMES_OF_TYPE),
            resource("snapshots", UNLIMITED, SNAPSHOTS_OF_TYPE),
            resource("gigabytes", UNLIMITED, GIGABYTES_OF_TYPE),
        ],
    }),
    refusal: cinder,
};

/// Refuses what would be too much of everything, or of the type with this id.
pub async fn check(db: &mut Write, project: &str, kind: &str, asked: &[(&str, i64)]) -> Result<()> {
    QUOTAS.check(db, project, asked).await?;
    let kind: VolumeType = get(db, "volume type", kind).await?;
    QUOTAS.check_kind(db, project, &kind.name, asked).await
}

/// The same for as many things (`volumes`, `snapshots`) as there are volumes, each of its volume's size and type.
pub async fn check_each(db: &mut Write, project: &str, what: &str, volumes: &[&Volume]) -> Result<()> {
    let mut kinds: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
    for volume in volumes {
        let (count, size) = kinds.entry(&volume.volume_type_id).or_default();
        (*count, *size) = (*count + 1, *size + volume.size);
    }
    let (count, size) = kinds.values().fold((0, 0), |sum, kind| (sum.0 + kind.0, sum.1 + kind.1));
    QUOTAS.check(db, project, &[(what, count), ("gigabytes", size)]).await?;
    for (kind, (count, size)) in kinds {
        let kind: VolumeType = get(db, "volume type", kind).await?;
        QUOTAS.check_kind(db, project, &kind.name, &[(what, count), ("gigabytes", size)]).await?;
    }
    Ok(())
}

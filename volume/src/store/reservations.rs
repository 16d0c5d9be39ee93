//! The backup quota that is reserved for each of a project's schedules.

use std::collections::BTreeMap;

use kodiak_service::db::{Connection, Database, execute, row};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

/// The backups that one schedule creates of the volume with this ID.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Series {
    OfVolume(String),
    OfServer(String),
}

/// Quota for `count` backups of `size` GiB each.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Reservation {
    pub count: i64,
    pub size: i64,
}

pub type Reservations = BTreeMap<Series, Reservation>;

pub async fn read(db: &mut Connection, project: &str) -> Result<Reservations> {
    let sql = "SELECT schedules FROM volume_backup_reservations WHERE project_id = $1";
    let Some(row) = row(db, sql, values![project]).await? else { return Ok(Reservations::new()) };

    let json: String = row.get("schedules")?;
    let pairs: Vec<(Series, Reservation)> = serde_json::from_str(&json).map_err(Error::internal)?;
    Ok(pairs.into_iter().collect())
}

/// Stores `new`, unless a concurrent check has replaced `old`.
pub async fn replace(
    database: &Database,
    project: &str,
    old: &Reservations,
    new: &Reservations,
) -> Result<()> {
    if new == old {
        return Ok(());
    }
    let json = serde_json::to_string(&Vec::from_iter(new)).map_err(Error::internal)?;

    let mut db = database.write().await?;
    if read(&mut db, project).await? == *old {
        let sql = "INSERT INTO volume_backup_reservations (project_id, schedules) VALUES ($1, $2)
                   ON CONFLICT (project_id) DO UPDATE SET schedules = excluded.schedules";
        execute(&mut db, sql, values![project, json]).await?;
    }
    Ok(db.commit().await?)
}

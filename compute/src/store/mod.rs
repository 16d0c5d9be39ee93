//! Every query of the service.

pub mod actions;
pub mod base_images;
pub mod credentials;
pub mod flavors;
pub mod groups;
pub mod hosts;
pub mod key_check;
pub mod leftovers;
pub mod migrations;
pub mod quotas;
pub mod search;
pub mod servers;

use kodiak_service::db::{Connection, Migration, Record, Write, row};
use kodiak_service::page::Manner;
use kodiak_service::{Error, Result, values};

pub const MIGRATIONS: &[Migration] = &[
    Migration { version: 1, sql: include_str!("../../migrations/0001.sql") },
    Migration { version: 2, sql: include_str!("../../migrations/0002.sql") },
    Migration { version: 3, sql: include_str!("../../migrations/0003.sql") },
    Migration { version: 4, sql: include_str!("../../migrations/0004.sql") },
    Migration { version: 5, sql: include_str!("../../migrations/0005.sql") },
    Migration { version: 6, sql: include_str!("../../migrations/0006.sql") },
    Migration { version: 7, sql: include_str!("../../migrations/0007.sql") },
    Migration { version: 8, sql: include_str!("../../migrations/0008.sql") },
    Migration { version: 9, sql: include_str!("../../migrations/0009.sql") },
    Migration { version: 10, sql: include_str!("../../migrations/0010.sql") },
];

/// Nova's lists: the newest first, at most 1,000 a page.
const PAGES: Manner =
    Manner { most: 1000, key: Some("created_at"), down: true, full_goes_on: true, marker_is_thing: false };

/// The record with this id. `kind` names it in the error.
pub async fn get<R: Record>(db: &mut Connection, kind: &'static str, id: &str) -> Result<R> {
    R::get(db, id).await?.ok_or_else(|| Error::not_found(kind, id))
}

/// An unused integer id for a row of `R`. Old microversions show these instead of UUIDs.
pub async fn next_number<R: Record>(db: &mut Write) -> Result<i64> {
    let sql = "INSERT INTO compute_counters (name, number) VALUES ($1, 1)
        ON CONFLICT (name) DO UPDATE SET number = compute_counters.number + 1 RETURNING number";
    let row = row(db, sql, values![R::TABLE]).await?;
    Ok(row.ok_or_else(|| Error::internal("the counter returned no row"))?.get("number")?)
}

//! The SQL that records do not write by themselves.

pub mod access;
pub mod assignments;
pub mod logins;
pub mod projects;

use kodiak_service::db::Migration;

/// The tables. A new file for each change, and never a change to an old one.
pub const MIGRATIONS: &[Migration] = &[
    Migration { version: 1, sql: include_str!("../../migrations/0001.sql") },
    Migration { version: 10, sql: include_str!("../../migrations/0010.sql") },
    Migration { version: 20, sql: include_str!("../../migrations/0020.sql") },
    Migration { version: 40, sql: include_str!("../../migrations/0040.sql") },
    Migration { version: 50, sql: include_str!("../../migrations/0050.sql") },
    Migration { version: 60, sql: include_str!("../../migrations/0060.sql") },
    Migration { version: 61, sql: include_str!("../../migrations/0061.sql") },
    Migration { version: 62, sql: include_str!("../../migrations/0062.sql") },
];

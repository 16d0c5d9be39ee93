//! For tests of services: a database of their own on SQLite, and again on PostgreSQL where there is one; what a task has
//! to stand; and waiting that has an end.

mod rights;
mod torment;

pub use kodiak_blocks::testing::MemoryObjects;
pub use kodiak_sql::testing::{SERVER, on_each_database, on_each_kind, skip, skip_without_qemu, until};
pub use rights::{check_document, rights, somebody};
#[cfg(test)]
pub(crate) use torment::end_leases;
pub use torment::torment;

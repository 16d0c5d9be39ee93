//! The account and container servers: their records, totals and listings.

pub(crate) mod directories;
pub(crate) mod listing;
mod records;
pub(crate) mod rows;
mod totals;

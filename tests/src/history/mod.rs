//! Checks what concurrent clients saw of one key against a sequential model of the key and its versions.
//!
//! `event` has the requests and responses, `model` their effects, and `listing` what a listing promises. `search`
//! looks for an order of the events that explains every response, and `shrink` reduces a history that has none.

mod event;
mod listing;
mod model;
mod search;
mod shrink;
#[cfg(test)]
mod tests;

pub use event::{Api, ClockRange};
pub(crate) use event::{Condition, Content, Edit, Entry, Event, Id, Name, Operation, Outcome, Seen, Target};
pub(crate) use model::{Rules, Versioning};
pub(crate) use search::{Verdict, check};
pub(crate) use shrink::shrink;

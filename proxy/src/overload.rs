//! Remembers that this process has refused a request from overload, for `kodiak status`.

pub(crate) use kodiak_store::overload::*;
pub use kodiak_store::overload::{last_full_backlog, last_refusal};

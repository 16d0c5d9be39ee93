//! What `kodiak usage`, `kodiak trace` and `kodiak top` show, and the metrics of each bucket.

pub(crate) use kodiak_store::observe::*;
pub use kodiak_store::observe::{
    Busy, BusyRow, Disk, Host, NodeState, Observer, Request, Space, StatusRange, TOP_ROUTE, TRACE_ROUTE, Top,
    Trace, Traffic, USAGE_ROUTE, Usage, UsageRow, printable,
};

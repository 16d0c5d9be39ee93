//! What `kodiak usage`, `kodiak trace` and `kodiak top` show, and the metrics of each bucket.
//!
//! Every request fills a draft (`record`), which goes to this node's `sink` when the response ends. The sink keeps the
//! `slowest` drafts and the latest `failures`, and feeds the `watches` of current readers. A reader polls one node through
//! `s3::observe`, and that node's [`Observer`] polls the others (`cluster`). Nothing is pushed, so no request ever waits
//! for a reader.

mod cluster;
mod failures;
mod filter;
mod meters;
pub mod record;
mod request;
mod sink;
mod slowest;
mod tally;
#[cfg(test)]
mod tests;
mod text;
mod top;
mod trace;
mod usage;
mod watches;

use std::sync::Arc;

pub use cluster::{Host, NodeState};
pub use filter::StatusRange;
pub use request::Request;
pub use tally::Traffic;
pub use text::printable;
pub use top::{Busy, BusyRow, Disk, Top};
pub use trace::Trace;
pub use usage::UsageError;
pub use usage::{Usage, UsageRow};

pub use crate::store::usage::Space;

use crate::store::SharedStore;
use sink::Sink;

/// The query parameter of the S3 listener's route that returns a [`Usage`].
pub const USAGE_ROUTE: &str = "kodiak-usage";
/// The same for a [`Trace`].
pub const TRACE_ROUTE: &str = "kodiak-trace";
/// The same for a [`Top`].
pub const TOP_ROUTE: &str = "kodiak-top";

/// Records one node's requests, and gathers the records of all nodes.
pub struct Observer {
    store: SharedStore,
    host: Box<dyn Host>,
    sink: Arc<Sink>,
    sizes: meters::Sizes,
}

impl Observer {
    /// At most `metered_buckets` buckets get metrics of their own.
    pub fn new(store: SharedStore, host: Box<dyn Host>, metered_buckets: usize) -> Arc<Observer> {
        let sink = Sink::new(Arc::downgrade(&store), metered_buckets);
        Arc::new(Observer { store, host, sink, sizes: meters::Sizes::default() })
    }

    /// Starts the record of a request.
    #[doc(hidden)]
    pub fn begin(&self, start: record::Start<'_>) -> record::Recording {
        record::Recording::begin(&self.sink, start)
    }
}

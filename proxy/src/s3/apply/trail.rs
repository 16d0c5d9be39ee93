//! Gives each change of a run its own entry in the audit trail.

use futures_util::future::join_all;
use kodiak_listener::audit::{self, CLIENT_CLOSED, Entry};
use tokio::task::JoinHandle;

use super::ApplyReport;
use super::report::Change;
use crate::s3::call::Call;

/// Entries that are queued at once. The trail drops what exceeds its queue.
const BATCH: usize = 512;

/// The changes that a run is about to make. If it is dropped, they are recorded with an unknown result.
pub(super) struct PendingChanges {
    template: Entry,
    changes: Vec<Change>,
}

impl PendingChanges {
    pub(super) fn new(call: &Call, report: &ApplyReport) -> PendingChanges {
        let mut template = Entry::default();
        template.service = "s3".into();
        template.account.clone_from(&call.principal.account);
        template.user.clone_from(&call.principal.user);
        // A node that applies its own file has no request.
        audit::amend(|entry| template.clone_from(entry));
        if let Some(context) = &call.context {
            template.request_id.clone_from(&context.id);
            template.address = context.peer.ip().to_string();
        }
        PendingChanges { template, changes: report.changes.clone() }
    }

    /// Nothing was changed.
    pub(super) fn discard(mut self) {
        self.changes.clear();
    }

    /// `status` returns each change's result as an HTTP status.
    pub(super) async fn record(mut self, status: impl Fn(&Change) -> u16) {
        if let Some(task) = self.submit(status) {
            // The trail reports its own failures.
            let _ = task.await;
        }
    }

    fn submit(&mut self, status: impl Fn(&Change) -> u16) -> Option<JoinHandle<()>> {
        let sink = audit::sink().filter(|_| !self.changes.is_empty())?;
        let mut entries = Vec::new();
        for change in std::mem::take(&mut self.changes) {
            let mut entry = self.template.clone();
            entry.action = format!("Apply{:?}", change.action);
            entry.status = status(&change);
            entry.resource = change.item;
            entry.details.extend(change.after.map(|value| ("value".to_owned(), value)));
            entries.push(entry);
        }
        let submit = async move {
            for batch in entries.chunks(BATCH) {
                join_all(batch.iter().map(|entry| sink.submit(entry.clone()))).await;
            }
        };
        Some(tokio::runtime::Handle::try_current().ok()?.spawn(submit))
    }
}

impl Drop for PendingChanges {
    fn drop(&mut self) {
        self.submit(|_| CLIENT_CLOSED);
    }
}

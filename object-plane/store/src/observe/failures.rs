//! The latest denied and failed requests, so that the operator need not reproduce one.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::record::Draft;

/// For denials, and again for server errors. A flood of one kind therefore leaves the other.
pub(super) const KEPT: usize = 250;

#[derive(Default)]
pub(super) struct Failures {
    denials: Mutex<VecDeque<Draft>>,
    server_errors: Mutex<VecDeque<Draft>>,
}

/// Load balancers, and each login to the dashboard, check in this way that the store is running.
fn is_probe(draft: &Draft) -> bool {
    let names = &draft.names;
    &*names.operation == "HEAD" && names.user.is_empty() && names.bucket.is_empty()
}

impl Failures {
    pub(super) fn wants(draft: &Draft) -> bool {
        draft.is_server_error() || draft.is_denied() && !is_probe(draft)
    }

    pub(super) fn add(&self, draft: &Draft) {
        let copy = draft.clone();
        let mut kept = if draft.is_denied() { self.denials.lock() } else { self.server_errors.lock() };
        if kept.len() == KEPT {
            kept.pop_front();
        }
        kept.push_back(copy);
    }

    pub(super) fn read<T>(&self, select: impl Fn(&Draft) -> Option<T>) -> Vec<T> {
        let mut selected: Vec<T> = self.denials.lock().iter().filter_map(&select).collect();
        selected.extend(self.server_errors.lock().iter().filter_map(&select));
        selected
    }
}

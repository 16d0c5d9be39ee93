//! Passes over long runs of tombstones without reading them.
//!
//! A replica keeps live entries and tombstones apart, so it can list only the live ones at no cost for the others.
//! A name that no replica of a quorum lists is not shown, and one that all of them list is. Tombstones matter only
//! for the remaining names, which some replicas list and others do not.

use std::collections::HashMap;

use kodiak_storage_api::{Entry, ListQuery, Page};

/// The most entries that are requested at once to resolve disagreements, unless the page needs more.
const MAX_BATCH: usize = 1024;

/// Decides what each round of a listing requests from the replicas.
pub(super) struct Rounds {
    /// The least number of entries of the next round with tombstones.
    batch: usize,
}

impl Rounds {
    /// The first round includes tombstones, so that a write in progress does not cost a second one. With a delimiter
    /// it does not: a replica would seek past every deleted prefix, however small the page is.
    pub(super) fn begin(query: &mut ListQuery) -> Rounds {
        query.tombstones = query.delimiter.as_deref().is_none_or(str::is_empty);
        Rounds { batch: 0 }
    }

    /// Prepares the round after one that has left the page `missing` entries short. `disputed` is the name at which
    /// a round without tombstones had to stop.
    pub(super) fn advance(&mut self, query: &mut ListQuery, missing: usize, disputed: Option<String>) {
        query.tombstones = disputed.is_some();
        query.limit = missing;
        let Some(name) = disputed else { return };

        // A replica that has missed one deletion has often missed many.
        self.batch = (self.batch * 4).clamp(4, MAX_BATCH);
        query.limit = missing.max(self.batch);
        if query.reverse {
            query.names.to = Some(format!("{name}\0"));
        } else {
            query.names.from = name;
        }
    }
}

/// The first name, in the order of the listing, that only some of these pages without tombstones have. Common
/// prefixes are checked separately. Names beyond the end of a truncated page are included.
pub(super) fn first_disputed(pages: &[Page], reverse: bool) -> Option<String> {
    let mut votes: HashMap<&str, usize> = HashMap::new();
    for entry in pages.iter().flat_map(|page| &page.entries) {
        if let Entry::Row(row) = entry {
            *votes.entry(&row.name).or_default() += 1;
        }
    }

    let disputed = votes.into_iter().filter(|(_, count)| *count < pages.len()).map(|(name, _)| name);
    if reverse { disputed.max() } else { disputed.min() }.map(str::to_owned)
}

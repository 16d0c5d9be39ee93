//! The column families of the index and their names on disk.

/// A column family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Family {
    /// Object versions.
    Objects,
    /// Blocks.
    Blocks,
    /// Accounts and containers.
    Directories,
    /// Their totals.
    Totals,
    /// Live rows.
    Rows,
    /// Deleted rows.
    Tombstones,
    /// Objects that end.
    Expiring,
    /// Extents to delete.
    Freed,
    /// Versions that came without a row.
    Unlisted,
    /// Containers whose totals have changed.
    Changed,
    /// Deleted accounts that are not empty.
    Doomed,
    /// Use of the volumes.
    Volumes,
    /// Sums of digests.
    Digests,
    /// Damaged items.
    Quarantine,
}

impl Family {
    pub(super) const ALL: [Family; 14] = [
        Family::Objects,
        Family::Blocks,
        Family::Directories,
        Family::Totals,
        Family::Rows,
        Family::Tombstones,
        Family::Expiring,
        Family::Freed,
        Family::Unlisted,
        Family::Changed,
        Family::Doomed,
        Family::Volumes,
        Family::Digests,
        Family::Quarantine,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Family::Objects => "objects",
            Family::Blocks => "blocks",
            Family::Directories => "directories",
            Family::Totals => "totals",
            Family::Rows => "rows",
            Family::Tombstones => "tombstones",
            Family::Expiring => "expiring",
            Family::Freed => "freed",
            Family::Unlisted => "unlisted",
            Family::Changed => "changed",
            Family::Doomed => "doomed",
            Family::Volumes => "volumes",
            Family::Digests => "digests",
            Family::Quarantine => "quarantine",
        }
    }
}

//! Ranges of VLAN and VXLAN ids.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// An inclusive range of segmentation ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdRange {
    /// The lowest id.
    pub first: i64,
    /// The highest id.
    pub last: i64,
}

impl IdRange {
    pub(crate) const VLANS: IdRange = IdRange { first: 1, last: 4094 };
    pub(crate) const VNIS: IdRange = IdRange { first: 1, last: (1 << 24) - 1 };

    pub(crate) fn contains(self, id: i64) -> bool {
        (self.first..=self.last).contains(&id)
    }

    pub(crate) fn is_within(self, outer: IdRange) -> bool {
        self.first <= self.last && outer.contains(self.first) && outer.contains(self.last)
    }

    /// The first free id from `start`, which is in the range, wrapping around at its end.
    pub(crate) fn free_from(self, start: i64, used: &BTreeSet<i64>) -> Option<i64> {
        (start..=self.last).chain(self.first..start).find(|id| !used.contains(id))
    }
}

impl fmt::Display for IdRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

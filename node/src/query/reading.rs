//! The message in which members compare their clocks.

use serde::{Deserialize, Serialize};

/// What a node says about the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Its system clock.
    pub system: i64,
    /// The time that a majority has last confirmed to it, advanced by its uptime since.
    pub confirmed: Option<i64>,
}

impl Reading {
    pub fn shifted(self, by: i64) -> Reading {
        Reading {
            system: self.system.saturating_add(by),
            confirmed: self.confirmed.map(|time| time.saturating_add(by)),
        }
    }
}

//! Tracks whether erasure-coded writes may still lack fragments after an outage.
//!
//! Such a write can have no redundancy, so the operator must not stop another node yet. Differing digests alone do not
//! show it, because every write in progress causes them.

use std::sync::Arc;

use super::heal::Healer;
use super::replicator::{Pass, is_cut};
use crate::engine::health::Health;

pub(super) struct CatchUp {
    health: Arc<Health>,
    has_fragments: bool,
    /// The last pass could not reach every peer.
    is_cut_off: bool,
    /// The device's count of failures, if the running pass can end the catch-up.
    attempt: Option<u64>,
}

impl CatchUp {
    pub(super) fn new(health: Arc<Health>) -> CatchUp {
        CatchUp { health, has_fragments: false, is_cut_off: false, attempt: None }
    }

    /// Returns whether the coming pass is a catch-up, which repairs every difference without waiting for its turn.
    pub(super) fn begin(&mut self, healer: &mut Healer) -> bool {
        let has_fragments = healer.map.trees().into_iter().any(|tree| is_cut(&healer.map, tree) == Ok(true));
        if !has_fragments || !self.has_fragments {
            self.health.set_caught_up((!has_fragments).then_some(u64::MAX));
        }
        self.has_fragments = has_fragments;
        self.attempt = (self.is_due() && !self.is_cut_off).then(|| self.health.failures());
        healer.turn = healer.turn.filter(|_| self.attempt.is_none());
        self.attempt.is_some()
    }

    /// Takes the result of the pass. Returns whether another should follow at once.
    pub(super) fn end(&mut self, pass: Option<&Pass>) -> bool {
        self.is_cut_off = self.has_fragments && pass.is_none_or(|pass| pass.healed.away > 0);
        if self.is_cut_off {
            self.health.set_caught_up(None);
        } else if self.attempt.is_some()
            && pass.is_some_and(|pass| pass.healed.failed == 0 || pass.healed.copied == 0)
        {
            // What keeps failing is damage, which is reported separately.
            self.health.set_caught_up(self.attempt);
        }
        self.is_due() && !self.is_cut_off
    }

    pub(super) fn is_due(&self) -> bool {
        self.health.is_catching_up()
    }
}

//! Moves of versions between the two policies of a layout. The model does not know of them.

use kodiak_storage_api::PolicyIndex;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::model::{Name, Register, Value};
use crate::workload::Run;
use crate::{ERASURE_INLINE_MAX, HEADROOM, MIB, RESERVE};

impl Run {
    /// Moves a version to the policy that it is not in. Returns false if it is refused or has no blocks.
    pub fn move_version(&mut self, name: &Name) -> bool {
        let size = match &self.model.registers[name].value {
            Value::Object(body) => body.len() as u64,
            Value::Absent | Value::DeleteMarker => 0,
        };
        let before = self.cluster.least_available();
        let first = self.random.random_range(0..2);

        for to in [first, 1 - first] {
            self.changes += 1;
            match self.cluster.coordinator().move_version(name, PolicyIndex(to)) {
                Ok(false) => {}
                Ok(true) => {
                    *self.moves.entry(name.bucket).or_default() += 1;
                    return true;
                }
                Err(error) => {
                    let is_full =
                        before.min(self.cluster.least_available()) < RESERVE + HEADROOM + size + 2 * MIB;
                    assert!(self.in_outage || is_full, "the move of {name} failed: {error}");
                    self.note_failure(name.bucket, size);
                    return false;
                }
            }
        }
        false
    }

    /// Moves some of the versions that may have blocks.
    pub fn move_some(&mut self, count: usize) {
        let is_large = |register: &Register| matches!(&register.value, Value::Object(body) if body.len() > ERASURE_INLINE_MAX);
        let names = self.model.names(is_large);
        for name in names.sample(&mut self.random, count).collect::<Vec<_>>() {
            self.move_version(name);
        }
    }
}

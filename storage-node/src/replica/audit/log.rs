//! The first phase of an audit: reads the log from its beginning to its end.

use std::ops::{ControlFlow, Range};

use kodiak_storage_api::NodeError;
use serde::{Deserialize, Serialize};

use super::{Audited, Verdict, verify};
use crate::engine::device::Device;
use crate::engine::fault::{self, Fault};
use crate::engine::needle::{BlockMeta, Kind, Location};
use crate::engine::scan::{self, Found};
use crate::replica::log_order::{Position, live_item};
use crate::replica::quarantine::Damage;

/// Further gaps widen the last one.
const MAX_GAPS: usize = 256;

/// How far the log has been read, and what could not be.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    next: Position,
    /// The end of the log when the round began. Later records wait for the next round.
    end: Option<Position>,
    /// Stretches in which records cannot be identified.
    gaps: Vec<Range<Position>>,
}

impl Progress {
    pub(super) fn is_done(&self) -> bool {
        self.end.is_some_and(|end| self.next >= end)
    }

    /// Whether this phase cannot have verified a record that the index names.
    pub(super) fn has_missed(&self, device: &Device, location: &Location) -> bool {
        let size =
            device.shared.applier.volumes.get(location.volume).and_then(|volume| volume.file.size().ok());
        size < Some(location.end())
            || self.gaps.iter().any(|gap| gap.contains(&(location.volume, location.offset)))
    }

    /// Reads on until `audited` has `limit` bytes, or the segment ends. Returns the live items that are damaged.
    pub(super) fn advance(
        &mut self,
        device: &Device,
        audited: &mut Audited,
        limit: u64,
    ) -> Result<Vec<Damage>, NodeError> {
        let end = *self.end.get_or_insert_with(|| *device.shared.applied.lock());
        let Some((volume, mut at)) = device.shared.applier.volumes.seek(self.next) else {
            self.next = end;
            return Ok(Vec::new());
        };
        let (number, mut suspects, mut has_paused) = (volume.number, Vec::new(), false);
        let walked = scan::walk(&volume, at, true, |header, found| {
            let Ok(found) = found else { return ControlFlow::Continue(()) };
            self.add_gap(number, at..header.location.offset);
            at = header.location.end();
            audited.bytes += header.location.padded_len();
            if !is_intact(&found) {
                // The data of a deleted block reads as zeros.
                suspects.push((live_item(device, &found.head), header.location));
            }
            has_paused = audited.bytes >= limit || (number, at) >= end;
            if has_paused { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        match walked {
            Err(error) if Fault::of(&error) != Fault::BadBlock => return Err(fault::response(&error)),
            _ if has_paused => self.next = (number, at),
            _ => {
                self.add_gap(number, at..volume.file.size().unwrap_or(u64::MAX));
                self.next = (number + 1, 0);
            }
        }
        let mut damages = Vec::new();
        for (item, location) in suspects {
            if let Some(item) = item?
                && let Verdict::Wrong(reason) | Verdict::Unreadable(reason) =
                    verify(device, &item.key, &location)?
            {
                audited.damaged.push(item.key.clone());
                damages.push(Damage::new(&device.shared, item.key, location, Some(reason)));
            }
        }
        Ok(damages)
    }

    fn add_gap(&mut self, volume: u32, offsets: Range<u64>) {
        match self.gaps.get_mut(MAX_GAPS - 1) {
            _ if offsets.is_empty() => {}
            Some(last) => last.end = (volume, offsets.end),
            None => self.gaps.push((volume, offsets.start)..(volume, offsets.end)),
        }
    }
}

fn is_intact(Found { head, data }: &Found<'_>) -> bool {
    data.is_some_and(|data| {
        let has_digest = |meta: BlockMeta| meta.digest == [0; 32] || blake3::hash(data) == meta.digest;
        head.verify(0, data).is_ok()
            && (head.header.kind != Kind::Block || head.decode().is_ok_and(has_digest))
    })
}

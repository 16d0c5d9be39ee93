//! The [`Note`]s that must be ordered with the device's writes.

use kodiak_storage_api::{NodeError, Note, NoteReply, ObjectKey, Timestamp};

use super::Writer;
use crate::engine::index::{Family, ObjectEntry, WriteBatch, object_key};

impl Writer {
    pub(super) fn handle_note(&mut self, note: Note) -> Result<NoteReply, NodeError> {
        self.votes.raise_floor(self.ceiling.barred());
        match note {
            Note::Close(key, before) => {
                let held = self.shared.applier.object(&key)?.map(|entry| entry.stamp);
                self.ceiling.raise_above(before)?;
                Ok(self.votes.close(&key, held, before))
            }
            Note::IsOpen(key, origin) => Ok(self.votes.is_open(&key, origin).into()),
            Note::Chosen(versions) => self.mark_chosen(&versions).map(|()| NoteReply::Yes),
            Note::WriteBack(..) => self.tail.has_space_for_write_back().map(NoteReply::from),
            Note::HasSpaceForCopy(bytes) => self.tail.has_space_for_copy(bytes).map(NoteReply::from),
            _ => Ok(NoteReply::Unsupported),
        }
    }

    fn mark_chosen(&self, versions: &[(ObjectKey, Timestamp)]) -> Result<(), NodeError> {
        let applier = &self.shared.applier;
        let mut batch = WriteBatch::default();
        for (key, ballot) in versions {
            let unmarked =
                applier.object(key)?.filter(|entry| entry.stamp.ballot == *ballot && !entry.chosen);
            if let Some(entry) = unmarked {
                let marked = ObjectEntry { chosen: true, ..entry };
                batch.put_cf(applier.index.family(Family::Objects), object_key(key), marked.to_bytes());
            }
        }
        applier.index.write(batch)
    }
}

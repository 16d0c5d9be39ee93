//! The simulated device's handling of [`Note`]s.

use super::{Device, MemoryNode};
use crate::{DirectoryKey, NodeError, Note, NoteReply, Row, Tree};

impl MemoryNode {
    pub(super) async fn handle_note(&self, note: Note) -> Result<NoteReply, NodeError> {
        if let Some(reply) = self.notes.lock().handle(&note) {
            return Ok(reply);
        }
        if let Note::HasSpaceForCopy(_) = note {
            return Ok(NoteReply::Unsupported);
        }
        if let Note::CurrentVersions(key) = note {
            return self.current_versions(key).await;
        }
        if let Note::Close(key, _) | Note::IsOpen(key, _) = &note {
            self.vote(&[Tree::Objects(key.policy)], key.place())?;
        }
        self.change(|device, _| Ok((None, device.handle_note(note)))).await
    }

    async fn current_versions(&self, key: DirectoryKey) -> Result<NoteReply, NodeError> {
        let trees = self.trees_of(key).await;
        let device = self.device.lock().await;
        self.vote(&trees, key.place())?;

        let rows = device.view.directories.get(&key).into_iter().flat_map(|held| held.rows.values());
        let live = rows.filter(|row| !row.deleted);
        let linked = live.clone().filter_map(Row::linked_bytes);
        Ok(NoteReply::CurrentVersions {
            entries: live.count() as u64,
            count: linked.clone().count() as u64,
            bytes: linked.sum(),
        })
    }
}

impl Device {
    fn handle_note(&mut self, note: Note) -> NoteReply {
        match note {
            Note::Close(key, before) => {
                self.raise_above(before);
                self.votes.close(&key, self.view.stamp(&key), before)
            }
            Note::IsOpen(key, origin) => self.votes.is_open(&key, origin).into(),
            Note::Chosen(versions) => {
                for (key, ballot) in versions {
                    let held = self.view.stamp(&key).filter(|held| held.ballot == ballot);
                    self.view.chosen.extend(held.map(|held| (key, held.origin)));
                }
                NoteReply::Yes
            }
            Note::IsChosen(key, ballot) => {
                let held = self.view.stamp(&key).filter(|held| held.ballot == ballot);
                held.is_some_and(|held| self.view.chosen.get(&key) == Some(&held.origin)).into()
            }
            _ => NoteReply::Unsupported,
        }
    }
}

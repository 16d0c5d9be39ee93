//! Decides whether a database is this cloud's.

use super::records::{NodeRecord, Recorded};
use super::refusal::Refusal;

/// The evidence.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    /// The ID in the configured database.
    pub found: Option<&'a str>,
    pub store: &'a Recorded,
    pub node: Option<&'a NodeRecord>,
    /// Whether files on this node show an earlier database.
    pub has_local_traces: bool,
    pub matches_key: bool,
    /// Whether the database lists chunks, while the store has only those of other databases.
    pub lacks_chunks: bool,
    pub is_member: bool,
    pub is_sqlite: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Accept,
    /// Accept it, and write its ID to the object store.
    Record,
    /// Serve it, and ask the object store again later. Nodes start one by one, so the first has no quorum.
    Provisional,
    /// Do not serve it until the object store can be read.
    Wait,
    Refuse(Refusal),
}

pub(super) fn judge(facts: &Facts<'_>) -> Verdict {
    match facts.found {
        Some(found) => judge_used(found, facts),
        None if facts.node.is_some() || facts.has_local_traces => Verdict::Refuse(Refusal::Empty),
        None => match facts.store {
            Recorded::Id(_) | Recorded::Nothing { was_used: true } => Verdict::Refuse(Refusal::Empty),
            Recorded::Nothing { was_used: false } => Verdict::Record,
            Recorded::Unreadable(_) => Verdict::Wait,
        },
    }
}

fn judge_used(found: &str, facts: &Facts<'_>) -> Verdict {
    let other =
        |expected: &str| Verdict::Refuse(Refusal::Other { found: found.into(), expected: expected.into() });
    // Earlier releases let each member of a cluster have an SQLite database of its own.
    let may_be_private = facts.is_member && facts.is_sqlite;
    match (facts.store, facts.node) {
        (Recorded::Id(id), _) if id == found => Verdict::Accept,
        (_, Some(node)) if node.id == found && node.adopt => Verdict::Record,
        (Recorded::Id(id), _) if !may_be_private => other(id),
        // Another member may have adopted this database.
        (Recorded::Unreadable(_), Some(node)) if node.id != found && facts.is_member => Verdict::Wait,
        (_, Some(node)) if node.id != found => other(&node.id),
        (_, None) if !facts.matches_key => Verdict::Refuse(Refusal::Key),
        (_, None) if facts.lacks_chunks => Verdict::Refuse(Refusal::Chunks),
        (Recorded::Id(_), _) => Verdict::Accept,
        (Recorded::Nothing { .. }, _) => Verdict::Record,
        (Recorded::Unreadable(_), _) => Verdict::Provisional,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Recorded = Recorded::Nothing { was_used: false };
    const UPGRADED: Recorded = Recorded::Nothing { was_used: true };
    const NO_QUORUM: Recorded = Recorded::Unreadable(String::new());

    /// A member on PostgreSQL.
    fn facts<'a>(found: Option<&'a str>, store: &'a Recorded, node: Option<&'a NodeRecord>) -> Facts<'a> {
        Facts {
            found,
            store,
            node,
            has_local_traces: false,
            matches_key: true,
            lacks_chunks: false,
            is_member: true,
            is_sqlite: false,
        }
    }

    fn is_refused(facts: &Facts<'_>) -> bool {
        matches!(judge(facts), Verdict::Refuse(_))
    }

    #[test]
    fn an_empty_database_needs_proof_that_the_cloud_is_new() {
        let node = NodeRecord { id: "a".into(), adopt: true };
        assert_eq!(judge(&facts(None, &NEW, None)), Verdict::Record);
        assert_eq!(judge(&facts(None, &NO_QUORUM, None)), Verdict::Wait);
        assert!(is_refused(&facts(None, &UPGRADED, None)));
        assert!(is_refused(&facts(None, &Recorded::Id("a".into()), None)));
        for store in [NEW, NO_QUORUM] {
            assert!(is_refused(&facts(None, &store, Some(&node))));
            assert!(is_refused(&Facts { has_local_traces: true, ..facts(None, &store, None) }));
        }
    }

    #[test]
    fn an_upgraded_cloud_keeps_its_database_unless_the_evidence_is_against_it() {
        for (store, verdict) in [(UPGRADED, Verdict::Record), (NO_QUORUM, Verdict::Provisional)] {
            let facts = facts(Some("a"), &store, None);
            assert_eq!(judge(&facts), verdict);
            assert!(is_refused(&Facts { matches_key: false, ..facts }));
            assert!(is_refused(&Facts { lacks_chunks: true, ..facts }));
        }
    }

    #[test]
    fn the_store_outranks_the_node_unless_the_operator_adopted_the_database() {
        let (store, old) = (Recorded::Id("new".into()), NodeRecord { id: "old".into(), adopt: false });
        assert_eq!(judge(&facts(Some("new"), &store, Some(&old))), Verdict::Accept);
        assert_eq!(judge(&facts(Some("new"), &NO_QUORUM, Some(&old))), Verdict::Wait);
        assert!(is_refused(&Facts { is_member: false, ..facts(Some("new"), &NO_QUORUM, Some(&old)) }));
        assert!(is_refused(&facts(Some("old"), &store, Some(&old))));
        let adopted = NodeRecord { adopt: true, ..old };
        assert_eq!(judge(&facts(Some("old"), &store, Some(&adopted))), Verdict::Record);
        assert!(is_refused(&facts(Some("third"), &store, Some(&adopted))));
    }

    #[test]
    fn members_keep_their_separate_sqlite_databases() {
        let (store, own) = (Recorded::Id("n1".into()), NodeRecord { id: "n2".into(), adopt: false });
        let sqlite = |found, node| Facts { is_sqlite: true, ..facts(found, &store, node) };
        assert_eq!(judge(&sqlite(Some("n2"), None)), Verdict::Accept);
        assert_eq!(judge(&sqlite(Some("n2"), Some(&own))), Verdict::Accept);
        assert!(is_refused(&sqlite(Some("n3"), Some(&own))));
        assert!(is_refused(&sqlite(None, None)));
    }
}

//! The current version of a replica whose offers arrive late or twice.

use kodiak_storage_api::{ObjectPath, Timestamp, VersionId};

use crate::store::fixture::{Fixture, POLICY};
use crate::store::transfer::{Description, Incoming, Offer, Outcome, REPLICA};
use crate::store::{DELETE_MARKER, Precondition, Store};

/// A version's id, and the time since which it has had this role at the source.
#[derive(Clone, Copy, Debug)]
enum State {
    Current(u64, u64),
    Unlinked(u64, u64),
    Marker(u64, u64),
}
use State::{Current, Marker, Unlinked};

/// Returns the id of the current version afterwards.
async fn offer(store: &Store, key: &str, state: State) -> Option<u64> {
    let (Current(id, since) | Unlinked(id, since) | Marker(id, since)) = state;
    let (path, id) = (ObjectPath::new("a", "c", key), Timestamp::from_micros(id, 0));
    let content_type = if matches!(state, Marker(..)) { DELETE_MARKER } else { "text/plain" };
    let offer = Offer {
        key: key.into(),
        description: Description { content_type: content_type.into(), ..Description::default() },
        id: VersionId(id),
        is_null: false,
        current_since: Some(Timestamp::from_micros(since, 0)),
        revision: id,
        is_hidden: matches!(state, Unlinked(..)),
        is_comparison: false,
        is_withdrawal: false,
    };
    let incoming = Incoming::new(&offer.description, REPLICA, id, None);
    assert_eq!(store.apply_offer(&path, POLICY, &offer, Some(incoming)).await, Ok(Outcome::Equal));
    store.own_key(&path, POLICY).await.unwrap().linked().map(|id| id.0.micros())
}

#[tokio::test]
async fn the_latest_state_wins_in_any_order() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    let history = [
        Current(1, 1),
        Marker(2, 2),
        Current(3, 3),
        Marker(2, 4),
        Current(1, 5),
        Unlinked(1, 6),
        Current(1, 7),
    ];
    for order in 0..history.len().pow(3) {
        let mut arrived = Vec::new();
        for place in 0..3 {
            let index = order / history.len().pow(place) % history.len();
            arrived.push(index);
            let wanted = match history[*arrived.iter().max().unwrap()] {
                Current(id, _) => Some(id),
                Unlinked(..) | Marker(..) => None,
            };
            assert_eq!(offer(&store, &order.to_string(), history[index]).await, wanted, "{arrived:?}");
        }
    }
}

#[tokio::test]
async fn an_expiry_at_the_replica_does_not_hide_the_next_version() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    offer(&store, "k", Current(1, 1)).await;
    store.remove_head(&ObjectPath::new("a", "c", "k"), POLICY, &Precondition::None).await.unwrap();
    assert_eq!(offer(&store, "k", Current(2, 2)).await, Some(2));
}

#[tokio::test]
async fn a_reclaimed_tombstone_hides_a_restored_version_but_no_newer_or_recent_one() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    let now = store.clock.wall_micros();
    for (key, held, wanted) in [
        ("restored", Current(1, 5), None),
        ("newer", Current(3, 3), Some(3)),
        ("recent", Current(1, now), Some(1)),
    ] {
        offer(&store, key, held).await;
        assert_eq!(offer(&store, key, Marker(2, 0)).await, wanted, "{key}");
    }
}

#[tokio::test]
async fn only_retention_refuses_a_newer_edit_of_the_metadata() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    let id = Timestamp::from_micros(1, 0);
    let describe = |(name, lock): (&str, &str), value: &str| Description {
        headers: vec![
            ("x-object-meta-value".into(), value.into()),
            (format!("x-object-sysmeta-s3-lock-{name}"), lock.into()),
        ],
        ..Description::default()
    };
    let (on, off) = (("legal-hold", "ON"), ("legal-hold", "OFF"));
    let retained = ("retention", "COMPLIANCE 99999999999999");
    for (before, after, wanted) in
        [(on, off, Ok(true)), (on, on, Ok(true)), (retained, off, Err(Outcome::OtherMetadata))]
    {
        let held = Incoming::new(&describe(before, "old"), REPLICA, id, None).record;
        let offer = Offer {
            key: "k".into(),
            description: describe(after, "new"),
            id: VersionId(id),
            is_null: false,
            current_since: None,
            revision: Timestamp::from_micros(2, 0),
            is_hidden: false,
            is_comparison: false,
            is_withdrawal: false,
        };
        let edited = offer.edit(&store, &held);
        let is_new = edited.map(|record| record.unwrap().header("x-object-meta-value") == Some("new"));
        assert_eq!(is_new, wanted, "{before:?} to {after:?}");
    }
}

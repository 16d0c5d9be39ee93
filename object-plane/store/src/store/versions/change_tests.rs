//! Journal records whose coordinator has crashed or stalled, and clusters that cannot use them yet.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use kodiak_storage_api::{
    Clock, DeviceIndex, Entry, Layout, ListQuery, ObjectPath, ObjectRecord, Pending, Version, VersionId, Work,
};

use super::change::{Plan, link_to};
use super::deferred_tests::bytes_used;
use super::journal::{KeyState, Step};
use super::{
    ENABLED, Mode, VersionEntry, VersionMarker, VersionQuery, Versioning, WhichVersion, version_path,
};
use crate::store::fixture::{Fixture, POLICY, content};
use crate::store::register::Register;
use crate::store::{NewObject, OpenObject, Peer, Precondition, SharedStore, Staged, StoreError};

const LARGE: usize = 300_000;

pub(super) fn path() -> ObjectPath {
    ObjectPath::new("a", "c", "k")
}

pub(super) async fn versioned() -> Fixture {
    let fixture = Fixture::with(|_| {}).await;
    fixture.store.prepare_versions("a", "c", POLICY).await.unwrap();
    fixture.store.update_container("a", "c", vec![(ENABLED.into(), "True".into())]).await.unwrap();
    fixture
}

pub(super) async fn stage(store: &SharedStore, path: ObjectPath, len: usize) -> Staged {
    let mut upload = store.upload(path, POLICY, false);
    upload.write(content(1, len)).await.unwrap();
    upload.finish().await.unwrap()
}

async fn put_as(store: &SharedStore, mode: Mode, len: usize) -> Option<VersionId> {
    let staged = stage(store, path(), len).await;
    store.commit_as(mode, staged, NewObject::default(), Precondition::None).await.unwrap().version
}

pub(super) async fn put(store: &SharedStore, len: usize) -> VersionId {
    put_as(store, Mode::Keep, len).await.unwrap()
}

/// Commits a plan, and does nothing more.
async fn crash_after_commit(store: &SharedStore, path: &ObjectPath, plan: Plan) -> KeyState {
    let key = store.read_key(path, POLICY, true).await.unwrap();
    let mut next = plan.after(&key);
    let register = Register::of(store, path, POLICY).unwrap();
    next.stamp = register.replace(key.stamp, next.journal(plan.kind(), &key).unwrap(), 0).await.unwrap();
    assert!(next.stamp.is_some());
    next
}

async fn crashed_put(store: &SharedStore, len: usize) -> (VersionId, KeyState) {
    let mut staged = stage(store, path(), len).await;
    staged.blocks.hand_over().unwrap();
    let id = VersionId(store.clock.now());
    let record = ObjectRecord { timestamp: id.0, ..staged.record(NewObject::default()) };
    let mut plan = Plan { inline: staged.inline.clone(), ..Plan::head(link_to(&record, id, id.0, None)) };
    plan.steps.push(Step::Add(id, record));
    (id, crash_after_commit(store, &path(), plan).await)
}

async fn crashed_erase(store: &SharedStore, path: &ObjectPath, id: VersionId) -> KeyState {
    let mut plan = Plan::head(Version::Deleted(store.clock.now()));
    plan.erase(id, store.head_version(path, POLICY, id).await.unwrap());
    crash_after_commit(store, path, plan).await
}

pub(super) async fn length(object: Result<OpenObject, StoreError>) -> usize {
    let object = object.unwrap();
    let pieces: Vec<_> = object.read(0..object.record().size).try_collect().await.unwrap();
    assert_eq!(pieces.concat(), content(1, pieces.concat().len()));
    pieces.concat().len()
}

/// The size of each version and whether it is the latest. Every page size must give the same, in both directions.
pub(super) async fn listed(store: &SharedStore) -> Vec<(u64, bool)> {
    let mut results = Vec::new();
    for (limit, reverse) in [(100, false), (1, false), (2, false), (100, true), (1, true), (3, true)] {
        let (mut query, mut all) = (VersionQuery { limit, reverse, ..VersionQuery::default() }, Vec::new());
        loop {
            let page = store.list_versions(("a", "c"), Versioning::Enabled, &query).await.unwrap();
            for entry in page.entries {
                let VersionEntry::Version(version) = entry else { panic!("the query has no delimiter") };
                all.push((version.row.bytes, version.latest));
                let at = version.id.map_or(VersionMarker::Null, VersionMarker::Id);
                query.marker = Some((version.row.name, at));
            }
            if !page.truncated {
                break;
            }
        }
        if reverse {
            all.reverse();
        }
        results.push(all);
    }
    assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
    results.remove(0)
}

pub(super) async fn objects(store: &SharedStore, limit: usize) -> Vec<Entry> {
    store.list_objects("a", "c", ListQuery { limit, ..ListQuery::default() }).await.unwrap().entries
}

pub(super) async fn is_pending(store: &SharedStore) -> bool {
    store.read_key(&path(), POLICY, false).await.unwrap().pending
}

#[tokio::test]
async fn a_committed_put_is_visible_everywhere_before_its_version_is_stored() {
    for len in [7, LARGE] {
        let store = versioned().await.store;
        let first = put(&store, 5).await;
        let (id, _) = crashed_put(&store, len).await;
        assert_eq!(length(store.open(&path(), POLICY).await).await, len);
        assert_eq!(length(store.open_version(&path(), POLICY, id).await).await, len);
        assert_eq!(length(store.open_version(&path(), POLICY, first).await).await, 5);
        assert_eq!(listed(&store).await, [(len as u64, true), (5, false)]);
        let [Entry::Row(row)] = &objects(&store, 10).await[..] else { panic!("one object is current") };
        assert_eq!((row.version(), row.size(), Pending::of(&row.extra)), (Some(id), len as u64, None));
        put(&store, 9).await;
        assert!(!is_pending(&store).await);
        assert_eq!(length(store.open_version(&path(), POLICY, id).await).await, len);
        assert_eq!(listed(&store).await, [(9, true), (len as u64, false), (5, false)]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_worker_folds_an_abandoned_put_so_that_it_counts_once() {
    for is_applied in [false, true] {
        let Fixture { mut store, node } = versioned().await;
        let epoch = store.clock.wall_micros() + 1_000_000;
        let start = tokio::time::Instant::now();
        let wall = move || epoch + start.elapsed().as_micros() as u64;
        Arc::get_mut(&mut store).unwrap().clock = Arc::new(Clock::with_wall(1, Arc::new(wall)));
        let work = || store.perform(Work::Listed { path: path(), policy: POLICY }, DeviceIndex(0));

        let (id, key) = crashed_put(&store, LARGE).await;
        assert_eq!(work().await, Ok(false), "its coordinator may still be running");
        tokio::time::advance(Duration::from_secs(120)).await;

        if is_applied {
            store.apply_steps(&key).await.unwrap();
            assert_eq!(bytes_used(&store).await, 2 * LARGE as u64);
        } else {
            node.set_full(true).await;
            assert_eq!(work().await, Ok(false));
            node.set_full(false).await;
        }

        assert_eq!(work().await, Ok(true));
        assert!(!is_pending(&store).await);
        assert_eq!(bytes_used(&store).await, LARGE as u64);
        assert_eq!(length(store.open_version(&path(), POLICY, id).await).await, LARGE);
    }
}

#[tokio::test]
async fn a_committed_delete_is_visible_everywhere_before_its_version_is_erased() {
    let store = versioned().await.store;
    let id = put(&store, 5).await;
    let staged = stage(&store, ObjectPath::new("a", "c", "later"), 3).await;
    store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
    crashed_erase(&store, &path(), id).await;
    assert_eq!(store.head(&path(), POLICY).await, Err(StoreError::NoObject));
    assert_eq!(store.head_version(&path(), POLICY, id).await, Err(StoreError::NoObject));
    assert_eq!(listed(&store).await, [(3, true)]);
    assert_eq!(objects(&store, 1).await.iter().map(Entry::name).collect::<Vec<_>>(), ["later"]);
}

#[tokio::test]
async fn a_reader_folds_a_journal_record_that_was_abandoned() {
    let store = versioned().await.store;
    crashed_put(&store, 7).await;
    let mut key = store.read_key(&path(), POLICY, false).await.unwrap();
    let stamp = key.stamp.as_mut().unwrap();
    stamp.origin = kodiak_storage_api::Timestamp::from_micros(stamp.origin.micros() - 3_000_000, 0);
    store.fold_abandoned(&key).await;
    assert!(!is_pending(&store).await);
    assert_eq!(length(store.open(&path(), POLICY).await).await, 7);
}

#[tokio::test]
async fn a_stalled_coordinator_undoes_no_later_change() {
    let store = versioned().await.store;
    let (id, stalled_put) = crashed_put(&store, 7).await;
    let tag = |value: &'static str| {
        move |record: &mut ObjectRecord| {
            record.headers = vec![("tag".into(), value.into())];
            Ok(())
        }
    };
    store.edit_version(&path(), POLICY, WhichVersion::Current, tag("first")).await.unwrap();
    let (old, mut plan) = (store.head_version(&path(), POLICY, id).await.unwrap(), Plan::default());
    plan.edit(id, old.clone(), &ObjectRecord { headers: vec![("tag".into(), "second".into())], ..old });
    let stalled_edit = crash_after_commit(&store, &path(), plan).await;
    assert_eq!(store.head(&path(), POLICY).await.unwrap().header("tag"), Some("second"));
    assert_eq!(length(store.open(&path(), POLICY).await).await, 7);
    store.edit_version(&path(), POLICY, WhichVersion::Id(id), tag("third")).await.unwrap();
    for stalled in [&stalled_put, &stalled_edit] {
        store.fold(stalled).await.unwrap();
        assert_eq!(store.head(&path(), POLICY).await.unwrap().header("tag"), Some("third"));
    }
    store.delete_version(&path(), POLICY, id, true).await.unwrap();
    for stalled in [&stalled_put, &stalled_edit] {
        store.fold(stalled).await.unwrap();
        assert_eq!(listed(&store).await, []);
    }
}

#[tokio::test]
async fn a_fence_on_the_version_record_does_not_lose_the_version() {
    let store = versioned().await.store;
    let (id, key) = crashed_put(&store, LARGE).await;
    let record = version_path(&path(), id);
    let Layout::Extents(extents) = store.head(&path(), POLICY).await.unwrap().layout else {
        panic!("inline")
    };
    Register::of(&store, &record, POLICY)
        .unwrap()
        .write(Version::Deleted(id.0), Vec::new(), None)
        .await
        .unwrap();
    assert_eq!(
        store.without_kept(&record, POLICY, extents.clone(), &mut Default::default()).await,
        Ok(Vec::new())
    );
    store.fold(&key).await.unwrap();
    assert_eq!(
        store.without_kept(&record, POLICY, extents.clone(), &mut Default::default()).await,
        Ok(Vec::new())
    );
    assert_eq!(length(store.open_version(&path(), POLICY, id).await).await, LARGE);
    store.delete_version(&path(), POLICY, id, true).await.unwrap();
    assert_eq!(
        store.without_kept(&record, POLICY, extents.clone(), &mut Default::default()).await,
        Ok(extents)
    );
}

#[tokio::test]
async fn a_change_to_an_old_version_leaves_the_current_one_as_it_is() {
    for mode in [Mode::Keep, Mode::ReplaceNull] {
        let store = versioned().await.store;
        let old = put(&store, 5).await;
        put_as(&store, mode, 7).await;
        let before = (objects(&store, 10).await, store.head(&path(), POLICY).await);
        store.delete_version(&path(), POLICY, old, true).await.unwrap();
        assert_eq!((objects(&store, 10).await, store.head(&path(), POLICY).await), before);
        assert_eq!(length(store.open(&path(), POLICY).await).await, 7);
    }
}

#[tokio::test]
async fn a_full_device_still_deletes_versions() {
    let Fixture { store, node } = versioned().await;
    let ids = [put(&store, 1).await, put(&store, 2).await, put(&store, 3).await];
    node.set_full(true).await;
    for id in [ids[0], ids[2], ids[1]] {
        store.delete_version(&path(), POLICY, id, true).await.unwrap();
        assert!(!is_pending(&store).await);
    }
    assert_eq!(listed(&store).await, []);
}

#[tokio::test]
async fn a_version_is_stored_after_its_container_was_removed() {
    let store = versioned().await.store;
    store.delete_versions_container("a", "c").await.unwrap();
    assert_eq!(listed(&store).await, []);
    put(&store, 5).await;
    assert!(!is_pending(&store).await);
    assert_eq!(listed(&store).await, [(5, true)]);
}

#[tokio::test(start_paused = true)]
async fn changes_have_the_same_results_while_a_member_lacks_the_journal() {
    for mixed in [false, true] {
        let store = versioned().await.store;
        if mixed {
            store.set_peers(vec![Peer::new("old", 2)]);
            tokio::time::advance(Duration::from_secs(10)).await;
        }
        assert_eq!(store.has_journal().await, Ok(!mixed));
        put_as(&store, Mode::Replace, LARGE).await;
        let (first, second) = (put(&store, 1).await, put(&store, 2).await);
        let marker =
            store.delete_as(Mode::Keep, &path(), POLICY, Precondition::None).await.unwrap().version.unwrap();
        assert_eq!(listed(&store).await, [(0, true), (2, false), (1, false), (LARGE as u64, false)]);
        store.delete_version(&path(), POLICY, marker, true).await.unwrap();
        assert_eq!(length(store.open(&path(), POLICY).await).await, 2);
        store.restore(&path(), POLICY, first).await.unwrap();
        assert_eq!(listed(&store).await, [(2, false), (1, true), (LARGE as u64, false)]);
        assert_eq!(length(store.open_null_version(&path(), POLICY).await).await, LARGE);
        put_as(&store, Mode::ReplaceNull, 4).await;
        store.delete_version(&path(), POLICY, second, true).await.unwrap();
        assert_eq!(listed(&store).await, [(4, true), (1, false)]);
        assert!(store.delete_null(&path(), POLICY).await.unwrap().existed);
        assert_eq!(listed(&store).await, [(1, true)]);
        let stored = Register::read_newest(&store, &path(), POLICY, false).await.unwrap().unwrap();
        assert_eq!(
            stored.version.live().unwrap().listing.iter().any(|(name, _)| name == "-head-time"),
            !mixed
        );
    }
}

#[tokio::test]
async fn pages_of_versions_cover_several_keys_in_both_directions() {
    let store = versioned().await.store;
    for (name, len) in [("a", 1), ("b", 2), ("b", 3), ("c", 4), ("d", 5)] {
        let staged = stage(&store, ObjectPath::new("a", "c", name), len).await;
        store.commit_as(Mode::Keep, staged, NewObject::default(), Precondition::None).await.unwrap();
    }
    assert_eq!(listed(&store).await, [(1, true), (3, true), (2, false), (4, true), (5, true)]);
}

#[tokio::test]
async fn a_change_to_a_deleted_key_does_not_list_its_prefix() {
    let store = versioned().await.store;
    let path = ObjectPath::new("a", "c", "dir/k");
    let staged = stage(&store, path.clone(), 1).await;
    let written = store.commit_as(Mode::Keep, staged, NewObject::default(), Precondition::None).await;
    store.delete_as(Mode::Keep, &path, POLICY, Precondition::None).await.unwrap();
    crashed_erase(&store, &path, written.unwrap().version.unwrap()).await;
    let query = ListQuery { delimiter: Some("/".into()), limit: 10, ..ListQuery::default() };
    assert_eq!(store.list_objects("a", "c", query).await.unwrap().entries, []);
}

#[tokio::test]
async fn a_committed_change_to_a_deleted_key_is_listed_before_it_is_applied() {
    let expected: [&[(u64, bool)]; 5] = [
        &[(0, true), (0, false), (2, false)],
        &[(0, true), (0, false), (1, false)],
        &[(0, true), (2, false), (1, false)],
        &[(0, true), (2, false), (1, false)],
        &[(0, true), (0, false), (0, false), (2, false), (1, false)],
    ];
    for (case, expected) in expected.into_iter().enumerate() {
        let store = versioned().await.store;
        let mut ids = vec![put(&store, 1).await, put(&store, 2).await];
        for _ in 0..2 {
            let deletion = store.delete_as(Mode::Keep, &path(), POLICY, Precondition::None).await.unwrap();
            ids.extend(deletion.version);
        }
        if let Some(id) = ids.get(case) {
            crashed_erase(&store, &path(), *id).await;
        } else {
            let key = store.read_key(&path(), POLICY, true).await.unwrap();
            let (another_marker, _) = store.plan_delete(&key, Mode::Keep).await.unwrap();
            crash_after_commit(&store, &path(), another_marker).await;
        }
        assert_eq!(listed(&store).await, expected, "case {case}");
    }
}

#[tokio::test]
async fn a_reverse_page_that_a_pending_delete_shortens_marks_only_the_newest_marker_as_latest() {
    let store = versioned().await.store;
    let later = ObjectPath::new("a", "c", "later");
    let staged = stage(&store, later.clone(), 2).await;
    let written = store.commit_as(Mode::Keep, staged, NewObject::default(), Precondition::None).await;
    put(&store, 1).await;
    for path in [&later, &path(), &path()] {
        store.delete_as(Mode::Keep, path, POLICY, Precondition::None).await.unwrap();
    }
    crashed_erase(&store, &later, written.unwrap().version.unwrap()).await;
    assert_eq!(listed(&store).await, [(0, true), (0, false), (1, false), (0, true)]);
}

#[tokio::test]
async fn a_marker_does_not_list_a_changing_key_that_the_query_excludes() {
    for is_deleted in [false, true] {
        let store = versioned().await.store;
        let ids = [put(&store, 1).await, put(&store, 2).await, put(&store, 3).await, put(&store, 4).await];
        if is_deleted {
            store.delete_as(Mode::Keep, &path(), POLICY, Precondition::None).await.unwrap();
        }
        crashed_erase(&store, &path(), ids[3]).await;
        for reverse in [false, true] {
            let marker = Some(("k".into(), VersionMarker::Id(ids[1])));
            let all = VersionQuery { limit: 10, reverse, marker, ..VersionQuery::default() };
            for (query, lists_key) in [
                (VersionQuery { prefix: "other/".into(), ..all.clone() }, false),
                (VersionQuery { delimiter: Some("k".into()), ..all.clone() }, false),
                (VersionQuery { end_marker: Some("k".into()), ..all.clone() }, false),
                (all, true),
            ] {
                let page = store.list_versions(("a", "c"), Versioning::Enabled, &query).await.unwrap();
                let has_version = page.entries.iter().any(|entry| matches!(entry, VersionEntry::Version(_)));
                assert_eq!(has_version, lists_key, "{query:?}, deleted: {is_deleted}");
            }
        }
    }
}

#[tokio::test]
async fn the_retry_of_a_crashed_delete_leaves_the_bucket_empty() {
    let store = versioned().await.store;
    let id = put(&store, 1).await;
    crashed_erase(&store, &path(), id).await;
    assert_eq!(store.delete_version(&path(), POLICY, id, true).await, Err(StoreError::NoObject));
    store.delete_container("a", "c").await.unwrap();
}

#[tokio::test]
async fn an_edit_that_an_unversioned_write_has_replaced_is_not_acknowledged() {
    let store = versioned().await.store;
    let id = put(&store, 1).await;
    let (old, mut plan) = (store.head_version(&path(), POLICY, id).await.unwrap(), Plan::default());
    plan.edit(id, old.clone(), &old);
    let committed = crash_after_commit(&store, &path(), plan).await;
    store.commit(stage(&store, path(), 2).await, NewObject::default(), Precondition::None).await.unwrap();
    assert!(matches!(store.fold(&committed).await, Err(StoreError::Unavailable(_))));
}

#[tokio::test]
async fn a_late_retry_of_a_completion_does_not_hide_a_newer_version() {
    let store = versioned().await.store;
    let first = put(&store, 1).await;
    put(&store, 2).await;
    let linked = store.link_interrupted(&path(), POLICY, first).await;
    assert_eq!(linked.unwrap_err(), StoreError::PreconditionFailed.into());
}

/// A key with the versions 3, 2 and 1, of which 3 and 1 were written without versioning.
async fn written_twice_without_versioning(by_earlier_release: bool) -> SharedStore {
    let store = versioned().await.store;
    put_as(&store, Mode::Replace, 1).await;
    put(&store, 2).await;
    if by_earlier_release {
        store.commit(stage(&store, path(), 3).await, NewObject::default(), Precondition::None).await.unwrap();
    } else {
        put_as(&store, Mode::Replace, 3).await;
    }
    store
}

/// The size of each version after a marker, and whether it is listed as `null`.
async fn page_after(store: &SharedStore, at: Option<VersionMarker>) -> Vec<(u64, bool)> {
    let query = VersionQuery { limit: 10, marker: at.map(|at| ("k".into(), at)), ..VersionQuery::default() };
    let page = store.list_versions(("a", "c"), Versioning::Suspended, &query).await.unwrap();
    let shown = |entry| match entry {
        VersionEntry::Version(version) => (version.row.bytes, version.null),
        VersionEntry::Prefix(_) => panic!("the query has no delimiter"),
    };
    page.entries.into_iter().map(shown).collect()
}

#[tokio::test]
async fn a_key_lists_one_null_version_wherever_a_page_ends() {
    for by_earlier_release in [false, true] {
        let store = written_twice_without_versioning(by_earlier_release).await;
        assert_eq!(page_after(&store, None).await, [(3, true), (2, false), (1, false)]);
        assert_eq!(page_after(&store, Some(VersionMarker::Null)).await, [(2, false), (1, false)]);
        let newest = put(&store, 4).await;
        assert_eq!(page_after(&store, Some(VersionMarker::Null)).await, [(2, false), (1, false)]);
        assert_eq!(
            page_after(&store, Some(VersionMarker::Id(newest))).await,
            [(3, true), (2, false), (1, false)]
        );
    }
}

#[tokio::test]
async fn deleting_or_replacing_null_keeps_a_version_that_is_listed_by_its_id() {
    for by_earlier_release in [false, true] {
        let store = written_twice_without_versioning(by_earlier_release).await;
        store.delete_null(&path(), POLICY).await.unwrap();
        assert!(!store.delete_null(&path(), POLICY).await.unwrap().existed);
        assert_eq!(listed(&store).await, [(2, true), (1, false)]);

        let store = written_twice_without_versioning(by_earlier_release).await;
        put_as(&store, Mode::ReplaceNull, 4).await;
        assert_eq!(page_after(&store, None).await, [(4, true), (2, false), (1, false)]);

        let store = written_twice_without_versioning(by_earlier_release).await;
        put(&store, 4).await;
        store.delete_as(Mode::ReplaceNull, &path(), POLICY, Precondition::None).await.unwrap();
        assert_eq!(page_after(&store, None).await, [(0, true), (4, false), (2, false), (1, false)]);
    }
}

#[tokio::test]
async fn an_older_null_version_keeps_its_id_however_the_newer_one_is_removed() {
    for way in ["plain delete", "delete by id", "expiry"] {
        let store = written_twice_without_versioning(true).await;
        let key = store.read_key(&path(), POLICY, false).await.unwrap();
        let (older, newer) = (store.nulls(&key).await.unwrap()[0], VersionId(key.time()));
        assert!(!super::is_null(&store.head_version(&path(), POLICY, older).await.unwrap()));
        match way {
            "plain delete" => drop(store.delete_object(&path(), POLICY, Precondition::None).await.unwrap()),
            "delete by id" => {
                store.give_id(&path(), POLICY).await.unwrap();
                store.delete_version(&path(), POLICY, newer, true).await.unwrap();
            }
            _ => {
                assert!(store.expire_current(&path(), POLICY, Mode::Replace, |_| true).await.unwrap().existed)
            }
        }
        put_as(&store, Mode::ReplaceNull, 4).await;
        assert_eq!(page_after(&store, None).await, [(4, true), (2, false), (1, false)], "{way}");
    }
}

#[tokio::test]
async fn a_former_null_version_keeps_the_blocks_that_it_shares_with_the_replaced_object() {
    let store = versioned().await.store;
    put_as(&store, Mode::Replace, LARGE).await;
    let mut record = store.head(&path(), POLICY).await.unwrap();
    let (id, extents) = (VersionId(record.timestamp), record.owned_extents().to_vec());
    // An earlier release crashed after it had copied the record. An edit then advanced the object's timestamp.
    record.listing.push((super::NULL.into(), "true".into()));
    let copy = Register::of(&store, &version_path(&path(), id), POLICY).unwrap();
    copy.write(Version::Live(record), Vec::new(), Some(id.0)).await.unwrap();
    store.edit_version(&path(), POLICY, WhichVersion::Current, |_| Ok(())).await.unwrap();
    put_as(&store, Mode::Replace, 1).await;
    assert_eq!(page_after(&store, None).await, [(1, true), (LARGE as u64, false)]);
    assert_eq!(store.without_kept(&path(), POLICY, extents, &mut Default::default()).await, Ok(Vec::new()));
}

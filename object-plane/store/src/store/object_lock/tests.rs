use bytes::Bytes;
use kodiak_storage_api::{Layout, ObjectPath, VersionId};

use super::*;
use crate::store::fixture::{Fixture, POLICY, content};
use crate::store::{
    BucketSetting, COMPLETING, DELETE_MARKER, ENABLED, Mode, NewObject, PARTS, Precondition, Removal, Store,
    StoreError, UPLOADS, Versioning, WhichVersion,
};

const HOLD: LockChange = LockChange::LegalHold(true);

fn path() -> ObjectPath {
    ObjectPath::new("a", "c", "k")
}

async fn locked_bucket() -> Fixture {
    let fixture = Fixture::with(|_: &mut Store| {}).await;
    let store = &fixture.store;
    let headers = store.prepare_object_lock("a", "c", POLICY, LockConfiguration::default()).await.unwrap();
    store.update_container("a", "c", headers).await.unwrap();
    fixture
}

async fn put(fixture: &Fixture) -> VersionId {
    let mut upload = fixture.store.upload(path(), POLICY, false);
    upload.write(Bytes::from_static(b"content")).await.unwrap();
    let staged = upload.finish().await.unwrap();
    let written = fixture.store.commit_as(Mode::Keep, staged, NewObject::default(), Precondition::None).await;
    written.unwrap().version.unwrap()
}

#[test]
fn a_binding_retention_can_only_be_extended() {
    use LockMode::{Compliance, Governance};
    let until = |mode, until| Some(Retention { mode, until });
    // The old retention, the new one, and whether the change is allowed without and with a bypass.
    let cases = [
        (until(Governance, 20), until(Governance, 20), true, true),
        (until(Governance, 20), until(Governance, 19), false, true),
        (until(Governance, 20), until(Compliance, 30), false, true),
        (until(Governance, 20), None, false, true),
        (until(Compliance, 20), until(Compliance, 21), true, true),
        (until(Compliance, 20), until(Compliance, 19), false, false),
        (until(Compliance, 20), until(Governance, 30), false, false),
        (until(Compliance, 20), None, false, false),
        (until(Compliance, 10), None, true, true),
    ];
    for (retention, new, plain, bypassed) in cases {
        let lock = ObjectLock { retention, legal_hold: None };
        let allowed = |bypass| LockChange::Retention(new, bypass).apply(lock, 10).is_ok();
        assert_eq!(
            (allowed(Bypass::None), allowed(Bypass::Governance)),
            (plain, bypassed),
            "{retention:?} {new:?}"
        );
    }
}

#[test]
fn an_unreadable_retention_protects_the_version() {
    assert!(Retention::decode("SOMETHING new").binds(u64::MAX - 1, Bypass::Governance));
}

#[test]
fn default_retention_counts_calendar_years() {
    const DAY: u64 = 86_400_000;
    let leap_day_2028 = 21_243 * DAY;
    let default = |years| DefaultRetention { mode: LockMode::Compliance, period: Period::Years(years) };
    assert_eq!(default(1).starting(leap_day_2028).until, leap_day_2028 + 366 * DAY);
    assert_eq!(default(4).starting(leap_day_2028).until, leap_day_2028 + 1461 * DAY);
    assert_eq!(default(1).starting(leap_day_2028 + DAY).until, leap_day_2028 + 366 * DAY);
    let configuration = LockConfiguration { default: Some(default(7)) };
    assert_eq!(LockConfiguration::decode(&configuration.encode()), Ok(configuration));
}

#[test]
fn the_indirect_headers_are_those_of_manifests_and_symlinks() {
    use crate::large::{DYNAMIC, STATIC, symlink};
    assert_eq!(enforce::INDIRECT, [STATIC, DYNAMIC, symlink::TARGET]);
}

#[tokio::test]
async fn a_version_cannot_be_locked_once_its_delete_has_begun() {
    let fixture = locked_bucket().await;
    let (store, id) = (&fixture.store, put(&fixture).await);
    let mark = (enforce::DELETING.to_owned(), store.now().to_string());
    let begin = move |record: &mut ObjectRecord| {
        record.headers.push(mark.clone());
        Ok(())
    };
    store.edit_version(&path(), POLICY, WhichVersion::Id(id), begin).await.unwrap();
    let refused = store.change_lock(&path(), POLICY, WhichVersion::Id(id), HOLD).await.unwrap_err();
    assert_eq!(refused, StoreError::Refused("The version is being deleted.".into()).into());
    assert!(store.delete_version(&path(), POLICY, id, true).await.unwrap().existed);
}

#[tokio::test]
async fn a_suspension_that_raced_with_the_lock_has_no_effect() {
    let fixture = locked_bucket().await;
    fixture.store.update_container("a", "c", vec![(ENABLED.into(), "False".into())]).await.unwrap();
    assert_eq!(Versioning::of(&fixture.store.container_record("a", "c").await.unwrap()), Versioning::Enabled);
}

#[tokio::test]
async fn a_write_that_began_before_versioning_spares_a_locked_null_version() {
    let fixture = locked_bucket().await;
    let store = &fixture.store;
    let mut locked = None;
    for _ in 0..2 {
        let staged = store.upload(path(), POLICY, false).finish().await.unwrap();
        store.commit_as(Mode::ReplaceNull, staged, NewObject::default(), Precondition::None).await.unwrap();
        if locked.is_none() {
            locked = store.change_lock(&path(), POLICY, WhichVersion::Current, HOLD).await.unwrap().version;
        }
    }
    // The locked version goes by its id from now on, and `null` is the newer object.
    let removal = Removal { promote: true, bypass: Bypass::None };
    let deleted = store.delete_version_with(&path(), POLICY, locked.unwrap(), removal).await;
    assert!(matches!(deleted, Err(WriteError::Denied(_))), "{deleted:?}");
    assert!(store.open_null(&path(), POLICY).await.is_ok(), "a refused delete removes nothing");
    assert!(store.delete_null(&path(), POLICY).await.unwrap().existed);
    assert!(!store.delete_null(&path(), POLICY).await.unwrap().existed);
    let record = store.head_version(&path(), POLICY, locked.unwrap()).await.unwrap();
    assert_eq!(ObjectLock::of(&record).legal_hold, Some(true));
}

#[tokio::test]
async fn the_reaper_spares_a_version_that_was_locked_while_its_account_was_deleted() {
    let fixture = locked_bucket().await;
    let store = &fixture.store;
    let (free, held) = (put(&fixture).await, put(&fixture).await);
    store.change_lock(&path(), POLICY, WhichVersion::Id(held), HOLD).await.unwrap();
    assert!(matches!(store.delete_unlocked_account("a").await, Err(WriteError::Denied(_))));
    let refusal = protected("delete the bucket \"c\" before its account.");
    assert_eq!(store.delete_account("a").await, Err(StoreError::Refused(refusal.to_string())));
    store.mark("a", store.clock.now()).await.unwrap();
    let refusal = protected("the version is under a legal hold.");
    assert_eq!(store.reap_account("a").await, Err(StoreError::Refused(refusal.to_string())));
    assert_eq!(store.head_version(&path(), POLICY, free).await, Err(StoreError::NoObject));
    assert!(store.head_version(&path(), POLICY, held).await.is_ok());
}

#[tokio::test]
async fn a_part_that_is_deleted_after_the_completion_leaves_its_blocks() {
    let fixture = locked_bucket().await;
    let (store, account) = (&fixture.store, format!("{PARTS}a"));
    store.create_container(&account, "c", POLICY, Vec::new()).await.unwrap();
    let part = ObjectPath::new(&account, "c", "upload\u{0}00001");
    let mut upload = store.upload(part.clone(), POLICY, true).part_of(&path());
    upload.write(content(1, 1000)).await.unwrap();
    let record = store.commit(upload.finish().await.unwrap(), NewObject::default(), Precondition::None).await;
    let Layout::Extents(extents) = record.unwrap().layout else { panic!("a part is stored as blocks") };
    let object = (NewObject::default(), store.clock.now());
    let written =
        store.assemble_as(Mode::Keep, (path(), POLICY), extents.clone(), object, Precondition::None);
    let id = written.await.unwrap().version.unwrap();
    store.delete_object(&part, POLICY, Precondition::None).await.unwrap();
    assert_eq!(store.without_completed(&part, POLICY, extents.clone()).await, Ok(Vec::new()));
    store.delete_version(&path(), POLICY, id, true).await.unwrap();
    assert_eq!(store.without_completed(&part, POLICY, extents.clone()).await, Ok(extents));
}

#[tokio::test]
async fn a_replaced_part_keeps_its_blocks_while_its_upload_is_being_completed() {
    let store = locked_bucket().await.store;
    let part = ObjectPath::new(&format!("{PARTS}a"), "c", "upload\u{0}00001");
    let upload = ObjectPath::new(&format!("{UPLOADS}a"), "c", "k\0upload");
    for hidden in [&part, &upload] {
        store.create_container(hidden.account(), "c", POLICY, Vec::new()).await.unwrap();
    }
    let mut layouts = Vec::new();
    for seed in [1, 2] {
        let mut data = store.upload(part.clone(), POLICY, true).part_of(&path());
        data.write(content(seed, 1000)).await.unwrap();
        let record =
            store.commit(data.finish().await.unwrap(), NewObject::default(), Precondition::None).await;
        layouts.push(record.unwrap().layout);
    }
    let Layout::Extents(replaced) = layouts.remove(0) else { panic!("a part is stored as blocks") };
    for (headers, freed) in
        [(vec![(COMPLETING.into(), "00".into())], Vec::new()), (Vec::new(), replaced.clone())]
    {
        let staged = store.upload(upload.clone(), POLICY, false).finish().await.unwrap();
        store
            .commit(staged, NewObject { headers, ..NewObject::default() }, Precondition::None)
            .await
            .unwrap();
        assert_eq!(store.without_completed(&part, POLICY, replaced.clone()).await, Ok(freed));
    }
}

#[tokio::test]
async fn a_locked_version_with_the_content_type_of_a_marker_does_not_expire() {
    let store = locked_bucket().await.store;
    let mut object = NewObject { content_type: DELETE_MARKER.into(), ..NewObject::default() };
    ObjectLock { retention: None, legal_hold: Some(true) }.write_to(&mut object.headers);
    let staged = store.upload(path(), POLICY, false).finish().await.unwrap();
    let id = store.commit_as(Mode::Keep, staged, object, Precondition::None).await.unwrap().version.unwrap();
    store.delete_object(&path(), POLICY, Precondition::None).await.unwrap();
    assert!(matches!(store.expire_marker(&path(), POLICY, id).await, Err(WriteError::Denied(_))));
    assert!(store.head_version(&path(), POLICY, id).await.is_ok());
}

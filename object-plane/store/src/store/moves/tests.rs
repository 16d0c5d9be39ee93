use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::jobs::{Jobs, LocalDevice};
use kodiak_storage_api::{
    BLOCK_SIZE, DeviceIndex, ListQuery, Mode as PolicyMode, ObjectPath, ObjectRecord, Page, Policy,
    PolicyIndex, Protection, StorageNode, WorkKind,
};
use tokio::sync::watch;

use super::*;
use crate::store::fixture::{Fixture, POLICY, content};
use crate::store::{
    Api, ENABLED, EventAction, Internal, NewObject, Nodes, Peer, Placement, Precondition, StoreError, Waits,
    WhichVersion,
};

const COLD: PolicyIndex = PolicyIndex(1);
const LOOSE: PolicyIndex = PolicyIndex(2);
const SIZE: usize = BLOCK_SIZE + 100;

struct Site {
    fixture: Fixture,
    _stop: watch::Sender<bool>,
}

fn path(key: &str) -> ObjectPath {
    ObjectPath::new("a", "c", key)
}

impl Site {
    /// A store with three policies, which frees replaced blocks and runs moves.
    async fn new() -> Site {
        let fixture = Fixture::with(|_| {}).await;
        let mut builder = RingBuilder::new(0, 1.0, 0, 1).unwrap();
        builder.add_device(NewDevice::new(1, 1, "n1", "d1")).unwrap();
        builder.rebalance(1).unwrap();
        let ring = builder.ring().unwrap();
        let policy = |name: &str, mode| Policy {
            name: name.into(),
            mode,
            ..Policy::new(ring.clone(), Protection::Replicated)
        };
        let objects = vec![
            policy("hot", PolicyMode::Strict),
            policy("cold", PolicyMode::Strict),
            policy("loose", PolicyMode::Available),
        ];
        let key = PlacementKey::new([7; 32]);
        let placement =
            Placement { key, accounts: ring.clone(), containers: ring, objects, default_policy: POLICY };
        let node: Arc<dyn StorageNode> = fixture.node.clone();
        fixture.store.set_placement(placement, &Nodes::from([("n1".to_owned(), node.clone())])).unwrap();

        let (stop, stopped) = watch::channel(false);
        let jobs = Jobs::new(fixture.store.shared_clock());
        fixture.store.run_queues(&node, &[device()], (&jobs, 1 << 30), Waits::default(), &stopped);
        fixture.store.run_moves(u64::MAX, &stopped);
        Site { fixture, _stop: stop }
    }

    fn store(&self) -> &Arc<Store> {
        &self.fixture.store
    }

    async fn enable_versions(&self) {
        self.store().prepare_versions("a", "c", POLICY).await.unwrap();
        self.store().update_container("a", "c", vec![(ENABLED.into(), "True".into())]).await.unwrap();
    }

    /// Runs `meanwhile` between the upload and its commit.
    async fn put_while(&self, key: &str, body: Bytes, meanwhile: impl Future<Output = ()>) {
        let bucket = self.store().container_record("a", "c").await.unwrap();
        let actor = Internal(Api::S3);
        let mut write = self.store().begin_write(&actor, &bucket, path(key));
        let mut upload = write.upload(None).unwrap();
        upload.write(body).await.unwrap();
        let staged = upload.finish().await.unwrap();
        meanwhile.await;
        write.commit(EventAction::Put, staged, NewObject::default(), Precondition::None).await.unwrap();
    }

    async fn put(&self, key: &str, body: Bytes) {
        self.put_while(key, body, async {}).await;
    }

    async fn get(&self, key: &str) -> Bytes {
        let object = self.store().open(&path(key), POLICY).await.unwrap();
        let pieces: Vec<Bytes> = object.read(0..object.record().size).try_collect().await.unwrap();
        pieces.concat().into()
    }

    async fn listing(&self) -> Page {
        self.store().list_objects("a", "c", ListQuery { limit: 10, ..ListQuery::default() }).await.unwrap()
    }

    /// The policy of each stored block, once nothing is queued for deletion.
    async fn blocks(&self) -> Vec<PolicyIndex> {
        let node = &self.fixture.node;
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if node
                .next_work(DeviceIndex(0), WorkKind::Free, self.store().now() + 3600, 1)
                .await
                .unwrap()
                .is_empty()
            {
                return node.contents().await.blocks.iter().map(|(key, ..)| key.policy).collect();
            }
        }
        panic!("replaced blocks are not freed");
    }

    async fn collect(&self) -> u64 {
        let node: Arc<dyn StorageNode> = self.fixture.node.clone();
        let jobs = Jobs::new(self.store().shared_clock());
        self.store().collector(&node, &device(), (&jobs, 1 << 30)).collect(Duration::ZERO).await.unwrap()
    }

    async fn report_when(&self, is_reached: impl Fn(&MoveReport) -> bool) -> MoveReport {
        for _ in 0..300 {
            let report = self.store().move_report("a", "c").await.unwrap().unwrap();
            if is_reached(&report) {
                return report;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        panic!("the move has not reached the expected state");
    }

    async fn move_bucket(&self, to: PolicyIndex) -> MoveReport {
        self.store().start_move("a", "c", to, None).await.unwrap();
        self.report_when(|report| report.finished).await
    }
}

fn device() -> LocalDevice {
    LocalDevice { index: DeviceIndex(0), name: "d1".into(), folder: None }
}

#[tokio::test(start_paused = true)]
async fn moved_blocks_are_kept_by_the_collector_and_freed_by_an_overwrite() {
    let site = Site::new().await;
    site.put("o", content(1, SIZE)).await;
    let before = site.store().head(&path("o"), POLICY).await.unwrap();
    let listed = site.listing().await;

    assert_eq!(site.store().move_object(&path("o"), None, COLD).await, Ok(true));
    assert_eq!(site.store().move_object(&path("o"), None, COLD).await, Ok(false));
    assert_eq!(site.blocks().await, [COLD; 2]);
    assert_eq!(site.collect().await, 0);
    assert_eq!(site.get("o").await, content(1, SIZE));

    let after = site.store().head(&path("o"), POLICY).await.unwrap();
    assert_eq!(ObjectRecord { listing: Vec::new(), layout: before.layout.clone(), ..after }, before);
    let time = |page: Page| match &page.entries[..] {
        [kodiak_storage_api::Entry::Row(row)] => row.timestamp,
        other => panic!("{other:?}"),
    };
    assert_eq!(time(site.listing().await), time(listed));

    site.put("o", content(2, 10)).await;
    assert_eq!(site.blocks().await, []);
}

#[tokio::test(start_paused = true)]
async fn the_collector_finds_an_orphan_in_another_policy() {
    let site = Site::new().await;
    site.put("o", content(1, SIZE)).await;
    site.store().move_object(&path("o"), None, COLD).await.unwrap();
    site.store().forget(&path("o"), POLICY).await.unwrap();

    assert_eq!(site.blocks().await, [COLD; 2]);
    assert_eq!(site.collect().await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_copy_keeps_the_edits_and_loses_to_the_writes_that_overtake_it() {
    for is_versioned in [false, true] {
        let site = Site::new().await;
        if is_versioned {
            site.enable_versions().await;
        }
        let object = path("o");
        let slow = Throttle::new(BLOCK_SIZE as u64);
        let moves = site.store().moves();
        let to = |policy| {
            let choose = move |_: &ObjectRecord| Some(Target::Class(policy));
            moves.move_version((&object, POLICY), WhichVersion::Current, choose, &slow)
        };
        let during_the_copy = || tokio::time::sleep(Duration::from_millis(500));
        site.put("o", content(1, SIZE)).await;

        let edit = async {
            during_the_copy().await;
            let tag = |record: &mut ObjectRecord| {
                record.headers.push(("tag".into(), "kept".into()));
                Ok(())
            };
            site.store().edit_version(&object, POLICY, WhichVersion::Current, tag).await.unwrap();
        };
        assert_eq!(tokio::join!(to(COLD), edit).0, Ok(Outcome::Moved));
        assert_eq!(site.store().head(&object, POLICY).await.unwrap().header("tag"), Some("kept"));

        let replace = async {
            during_the_copy().await;
            let version = site.store().open(&object, POLICY).await.unwrap().version();
            site.put("o", content(2, 10)).await;
            if let Some(id) = version {
                site.store().delete_version(&object, POLICY, id, true).await.unwrap();
            }
        };
        assert_eq!(tokio::join!(to(POLICY), replace).0, Ok(Outcome::Overtaken));
        assert_eq!(site.get("o").await, content(2, 10));
        assert_eq!(site.blocks().await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn an_edit_cannot_detach_a_record_from_its_blocks() {
    let site = Site::new().await;
    site.put("o", content(1, SIZE)).await;
    site.store().move_object(&path("o"), None, COLD).await.unwrap();

    let clear = |record: &mut ObjectRecord| {
        record.listing.clear();
        Ok(())
    };
    site.store().update_object(&path("o"), POLICY, clear).await.unwrap();
    site.enable_versions().await;
    site.store().update_object(&path("o"), POLICY, clear).await.unwrap();
    site.store().give_id(&path("o"), POLICY).await.unwrap();
    site.store().update_object(&path("o"), POLICY, clear).await.unwrap();

    assert_eq!(site.blocks().await, [COLD; 2]);
    assert_eq!(site.get("o").await, content(1, SIZE));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_outlasts_a_move_reopens_it() {
    let site = Site::new().await;
    let whole_move = async { assert_eq!(site.move_bucket(COLD).await.moved_objects, 0) };
    site.put_while("late", content(1, SIZE), whole_move).await;

    assert_eq!(site.store().unfinished_moves().await.unwrap()[0].from, ["hot"]);
    assert_eq!(site.report_when(|report| report.finished).await.moved_objects, 1);
    assert_eq!(site.blocks().await, [COLD; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_full_store_delays_a_move_and_is_reported() {
    let site = Site::new().await;
    site.enable_versions().await;
    site.put("o", content(1, SIZE)).await;
    site.put("o", content(2, SIZE)).await;
    site.store().start_move("a", "c", COLD, Some(1 << 20)).await.unwrap();
    site.fixture.node.set_full(true).await;

    let stuck = site.report_when(|report| report.error.is_some()).await;
    assert_eq!(stuck.error.unwrap(), "cannot move \"o\": insufficient storage");
    assert!(!stuck.finished);
    assert_eq!(site.get("o").await, content(2, SIZE));

    site.fixture.node.set_full(false).await;
    let done = site.report_when(|report| report.finished).await;
    assert_eq!((done.moved_objects, done.error), (2, None));
    assert_eq!(site.blocks().await, [COLD; 4]);
    assert_eq!(site.move_bucket(POLICY).await.moved_objects, 2);
    assert_eq!(site.blocks().await, [POLICY; 4]);
}

#[tokio::test(start_paused = true)]
async fn nothing_moves_to_an_available_policy_or_beside_an_older_node() {
    let site = Site::new().await;
    site.put("o", content(1, SIZE)).await;
    let refusals = async |to| {
        let of_object = site.store().move_object(&path("o"), None, to).await.map(drop);
        let of_bucket = site.store().start_move("a", "c", to, None).await.map(drop);
        assert_eq!(of_object, of_bucket);
        let Err(StoreError::Refused(reason)) = of_object else { panic!("{of_object:?}") };
        reason
    };

    assert!(refusals(LOOSE).await.contains("`available`"));
    site.store().set_peers(vec![Peer::new("n2", 2)]);
    assert!(refusals(COLD).await.ends_with("remove them: n2."));
    assert_eq!(site.blocks().await, [POLICY; 2]);
}

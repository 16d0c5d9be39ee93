//! Wrong fragments and wrong codes, as reads, moves and the deep check meet them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    BLOCK_SIZE, BlockKey, BlockWrite, Clock, DataId, DeviceIndex, FragmentRead, Layout, NodeError,
    ObjectPath, ObjectRecord, Policy, PolicyIndex, Protection, Replica, StorageNode,
};

use crate::store::encryption::{EncryptionSettings, Scheme};
use crate::store::fixture::{POLICY, content};
use crate::store::{NewObject, Nodes, Placement, Precondition, SharedStore, Store, StoreError, Testing};

const REPLICATED: PolicyIndex = PolicyIndex(1);
const OTHER_CODE: PolicyIndex = PolicyIndex(2);
const SIZE: usize = 400_000;
const FRAGMENT: u64 = SIZE as u64 / 4;

/// A node that counts the calls about blocks, and can behave as release 0.4.0 does.
struct Member {
    node: Arc<MemoryNode>,
    is_old: AtomicBool,
    /// It fails the first call of every check of a block.
    is_down: AtomicBool,
    calls: AtomicUsize,
}

macro_rules! pass {
    ($member:ident, write_fragment($device:ident, $fragment:ident, $checksums:ident)) => {
        match $member.is_old.load(Relaxed) {
            true => $member.node.write_block($device, $fragment).await,
            false => $member.node.write_fragment($device, $fragment, $checksums).await,
        }
    };
    ($member:ident, read_fragment $arguments:tt) => {{
        $member.calls.fetch_add(1, Relaxed);
        let read = $member.node.read_fragment $arguments.await?;
        Ok(FragmentRead::new(read.data, read.stored.filter(|_| !$member.is_old.load(Relaxed))))
    }};
    ($member:ident, block_checksums $arguments:tt) => {{
        $member.calls.fetch_add(1, Relaxed);
        $member.node.block_checksums $arguments.await
    }};
    ($member:ident, block_infos $arguments:tt) => {
        match $member.is_down.load(Relaxed) {
            true => Err(NodeError::Unavailable("down".into())),
            false => $member.node.block_infos $arguments.await,
        }
    };
    ($member:ident, $method:ident $arguments:tt) => { $member.node.$method $arguments.await };
}

kodiak_storage_api::relay!(Member, pass, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
});

/// Six nodes, and the bucket `a/c` in a 4+2 policy.
struct Site {
    store: SharedStore,
    members: Vec<Arc<Member>>,
    nodes: Nodes,
}

fn placement(code: &str) -> Placement {
    let ring = |replicas: f64| {
        let mut builder = RingBuilder::new(2, replicas, 0, 1).unwrap();
        for node in 0..6 {
            builder.add_device(NewDevice::new(1, 1, &format!("n{node}"), "d1")).unwrap();
        }
        builder.rebalance(1).unwrap();
        builder.ring().unwrap()
    };
    let policy = |name: &str, replicas, protection| Policy {
        name: name.into(),
        ..Policy::new(ring(replicas), protection)
    };
    let objects = vec![
        policy("coded", 6.0, Protection::Erasure(code.parse().unwrap())),
        policy("replicated", 3.0, Protection::Replicated),
        policy("other", 3.0, Protection::Erasure("2+1".parse().unwrap())),
    ];
    let key = PlacementKey::new([7; 32]);
    Placement { key, accounts: ring(3.0), containers: ring(3.0), objects, default_policy: POLICY }
}

fn path(key: &str) -> ObjectPath {
    ObjectPath::new("a", "c", key)
}

fn body() -> Bytes {
    content(1, SIZE)
}

impl Site {
    async fn new() -> Site {
        let clock = Arc::new(Clock::system(1));
        let member = |_| {
            let node = MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO);
            Arc::new(Member { node, is_old: false.into(), is_down: false.into(), calls: 0.into() })
        };
        let members: Vec<_> = (0..6).map(member).collect();
        let named = |node: usize| (format!("n{node}"), members[node].clone() as Arc<dyn StorageNode>);
        let nodes: Nodes = (0..6).map(named).collect();

        let testing = Testing { seed: Some(1), ..Testing::default() };
        let store = Store::build(placement("4+2"), &nodes, clock, testing).unwrap();
        store.set_encryption(EncryptionSettings::default(), &[1; 32]).unwrap();
        store.create_account("a", Vec::new()).await.unwrap();
        store.create_container("a", "c", POLICY, Vec::new()).await.unwrap();
        Site { store, members, nodes }
    }

    fn set_code(&self, code: &str) {
        self.store.set_placement(placement(code), &self.nodes).unwrap();
    }

    fn set_old(&self, is_old: bool) {
        self.members.iter().for_each(|member| member.is_old.store(is_old, Relaxed));
    }

    async fn put_with(&self, key: &str, body: Bytes, scheme: Option<Scheme>, object: NewObject) {
        let mut upload = self.store.upload(path(key), POLICY, false).with_scheme(scheme);
        upload.write(body).await.unwrap();
        self.store.commit(upload.finish().await.unwrap(), object, Precondition::None).await.unwrap();
    }

    async fn put(&self, key: &str) {
        self.put_with(key, body(), None, NewObject::default()).await;
    }

    /// Stores an object whose fragments have no checksums.
    async fn put_old(&self, key: &str, scheme: Option<Scheme>, object: NewObject) {
        self.set_old(true);
        self.put_with(key, body(), scheme, object).await;
        self.set_old(false);
    }

    async fn get(&self, key: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let object = self.store.open(&path(key), POLICY).await?;
        Ok(object.read(range).try_collect::<Vec<Bytes>>().await?.concat().into())
    }

    /// Reads the whole object, a whole fragment, and ranges within one fragment and across two.
    async fn assert_readable(&self, key: &str) {
        let ranges = [0..SIZE as u64, FRAGMENT..2 * FRAGMENT, FRAGMENT + 5..FRAGMENT + 9, 7..FRAGMENT + 7];
        for range in ranges {
            let expected = body().slice(range.start as usize..range.end as usize);
            assert!(self.get(key, range.clone()).await.unwrap() == expected, "{range:?}");
        }
    }

    async fn data_id(&self, key: &str) -> DataId {
        let Layout::Extents(extents) = self.store.head(&path(key), POLICY).await.unwrap().layout else {
            panic!()
        };
        extents[0].data
    }

    async fn fragment(&self, key: &str, fragment: usize) -> (Replica, BlockKey) {
        let block = self.store.map().block(POLICY, self.data_id(key).await, 0).unwrap();
        self.store.copies(block).unwrap().swap_remove(fragment)
    }

    async fn read_fragment(&self, key: &str, fragment: usize) -> FragmentRead {
        let (holder, key) = self.fragment(key, fragment).await;
        let info = holder.node.block_infos(holder.device, vec![key]).await.unwrap().remove(0).unwrap();
        holder.node.read_fragment(holder.device, key, 0..info.len).await.unwrap()
    }

    /// Replaces a fragment by other bytes, with a digest that fits them.
    async fn plant(&self, object: &str, fragment: usize, other: FragmentRead) {
        let (Replica { node, device }, key) = self.fragment(object, fragment).await;
        let digest = blake3::hash(&other.data).into();
        let write = BlockWrite { key, owner: path(object), digest, data: vec![other.data] };
        match other.stored.and_then(|stored| stored.checksums) {
            Some(checksums) => node.write_fragment(device, write, checksums).await.unwrap(),
            None => node.write_block(device, write).await.unwrap(),
        }
    }

    /// What a repair by release 0.4.0 with the wrong code leaves behind.
    async fn miscompute(&self, key: &str, fragment: usize) {
        let len = self.read_fragment(key, fragment).await.data.len();
        self.plant(key, fragment, FragmentRead::new(content(99, len), None)).await;
    }

    async fn lose(&self, key: &str, fragment: usize) {
        let (holder, key) = self.fragment(key, fragment).await;
        holder.node.delete_blocks(holder.device, vec![key]).await.unwrap();
    }

    async fn member_with(&self, key: &str, fragment: usize) -> &Member {
        let (holder, _) = self.fragment(key, fragment).await;
        let is_holder =
            |member: &&Arc<Member>| Arc::as_ptr(member).addr() == Arc::as_ptr(&holder.node).addr();
        self.members.iter().find(is_holder).unwrap()
    }

    async fn missing_fragments(&self, key: &str) -> Vec<usize> {
        let mut missing = Vec::new();
        for fragment in 0..6 {
            let (holder, key) = self.fragment(key, fragment).await;
            let infos = holder.node.block_infos(holder.device, vec![key]).await.unwrap();
            missing.extend(infos[0].is_none().then_some(fragment));
        }
        missing
    }

    /// Runs the repair of suspects for a minute of paused time. Returns how often it has given up on a block.
    async fn repair(&self) -> usize {
        let unrepairable = AtomicUsize::new(0);
        let repair = self.store.repair_wrong_fragments(|| _ = unrepairable.fetch_add(1, Relaxed));
        tokio::time::timeout(Duration::from_secs(60), repair).await.unwrap_err();
        unrepairable.into_inner()
    }

    fn has_suspects(&self) -> bool {
        !self.store.suspect_partitions().is_empty()
    }

    /// Whether the object is lost, and why, for each finding of a deep check.
    async fn findings(&self) -> Vec<(bool, String)> {
        let inspection = self.store.inspect(true, None).await;
        assert_eq!(inspection.unknown, 0);
        inspection.findings.into_iter().map(|finding| (finding.lost, finding.reason)).collect()
    }

    async fn assert_stays(&self, key: &str, reason: &str) {
        let before = self.store.head(&path(key), POLICY).await.unwrap();
        let moved = self.store.move_object(&path(key), None, REPLICATED).await;
        assert!(matches!(&moved, Err(StoreError::Corrupt(why)) if why.contains(reason)), "{moved:?}");
        assert_eq!(self.store.head(&path(key), POLICY).await.unwrap(), before);
    }

    async fn assert_moves(&self, key: &str, to: PolicyIndex) {
        assert_eq!(self.store.move_object(&path(key), None, to).await, Ok(true));
        self.assert_readable(key).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_healthy_read_asks_only_for_the_fragments_that_hold_its_range() {
    let site = Site::new().await;
    site.put_with("o", content(1, BLOCK_SIZE + SIZE), None, NewObject::default()).await;
    let calls = || site.members.iter().map(|member| member.calls.swap(0, Relaxed)).sum::<usize>();

    site.get("o", 5..9).await.unwrap();
    assert_eq!(calls(), 1);
    site.get("o", 0..(BLOCK_SIZE + SIZE) as u64).await.unwrap();
    assert_eq!(calls(), 8);
    assert!(!site.has_suspects());
    assert_eq!(site.findings().await, []);
}

#[tokio::test(start_paused = true)]
async fn wrong_fragments_are_read_around() {
    let site = Site::new().await;
    site.put_with("other", content(2, SIZE), None, NewObject::default()).await;
    for key in ["miscomputed", "swapped", "foreign", "parity"] {
        site.put(key).await;
    }

    site.miscompute("miscomputed", 0).await;
    site.miscompute("miscomputed", 1).await;
    site.plant("swapped", 1, site.read_fragment("swapped", 2).await).await;
    site.plant("foreign", 1, site.read_fragment("other", 1).await).await;
    site.lose("parity", 1).await;
    site.miscompute("parity", 4).await;

    for key in ["miscomputed", "swapped", "foreign", "parity"] {
        site.assert_readable(key).await;
        site.assert_moves(key, OTHER_CODE).await;
        assert!(site.data_id(key).await.expects_checksums());
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_wrong_fragments_fail_reads_and_moves_and_are_kept() {
    let site = Site::new().await;
    site.put("o").await;
    for fragment in [1, 4, 5] {
        site.miscompute("o", fragment).await;
    }

    for range in [0..SIZE as u64, FRAGMENT + 5..FRAGMENT + 9] {
        assert!(matches!(site.get("o", range).await, Err(StoreError::Corrupt(_))));
    }
    assert_eq!(site.get("o", 0..9).await.unwrap(), body().slice(..9));
    site.assert_stays("o", "").await;
    assert_eq!(site.findings().await, [(true, "part of its data is gone or damaged".into())]);
    assert!(site.read_fragment("o", 1).await.data == content(99, SIZE / 4));
}

#[tokio::test(start_paused = true)]
async fn the_wrong_fragments_of_a_block_are_deleted_after_a_read_has_found_one() {
    let site = Site::new().await;
    site.put_with("other", content(2, SIZE), None, NewObject::default()).await;
    site.put("miscomputed").await;
    site.put("foreign").await;
    site.miscompute("miscomputed", 0).await;
    site.miscompute("miscomputed", 5).await;
    site.plant("foreign", 0, site.read_fragment("other", 0).await).await;

    for (key, wrong) in [("miscomputed", &[0, 5][..]), ("foreign", &[0])] {
        assert_eq!(site.get(key, 0..9).await.unwrap(), body().slice(..9));
        assert!(site.has_suspects());

        assert_eq!(site.repair().await, 0);
        assert_eq!(site.missing_fragments(key).await, wrong);
        assert!(!site.has_suspects());
        site.assert_readable(key).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_block_stays_a_suspect_while_its_repair_needs_a_device_that_is_down() {
    // The device has the wrong fragment, or one of the last four right ones.
    for (down, missing) in [(0, &[0][..]), (4, &[0, 5])] {
        let site = Site::new().await;
        site.put("o").await;
        site.miscompute("o", 0).await;
        if down == 4 {
            site.lose("o", 5).await;
        }
        site.assert_readable("o").await;

        let member = site.member_with("o", down).await;
        member.is_down.store(true, Relaxed);
        assert_eq!(site.repair().await, 0);
        member.is_down.store(false, Relaxed);
        assert!(site.has_suspects());
        assert_eq!(site.missing_fragments("o").await, missing[1..]);

        assert_eq!(site.repair().await, 0);
        assert!(!site.has_suspects());
        assert_eq!(site.missing_fragments("o").await, missing);
    }
}

#[tokio::test(start_paused = true)]
async fn a_block_that_a_read_finds_lost_is_kept_and_reported_until_it_is_freed() {
    let site = Site::new().await;
    site.put("o").await;
    for fragment in [1, 4, 5] {
        site.miscompute("o", fragment).await;
    }
    assert_eq!(site.store.inspect(false, None).await.lost, 0);
    site.get("o", 0..SIZE as u64).await.unwrap_err();

    assert_eq!(site.repair().await, 1);
    assert!(site.missing_fragments("o").await.is_empty());
    assert!(site.has_suspects());
    assert_eq!(site.store.inspect(false, None).await.lost, 1);

    for fragment in 0..6 {
        site.lose("o", fragment).await;
    }
    assert_eq!(site.repair().await, 0);
    assert!(!site.has_suspects());
}

#[tokio::test(start_paused = true)]
async fn a_read_has_no_fragment_deleted_that_no_checksum_proves_wrong() {
    let site = Site::new().await;
    site.put_old("o", None, NewObject::default()).await;
    site.plant("o", 0, FragmentRead::new(content(99, SIZE / 4 + 64), None)).await;
    site.assert_readable("o").await;

    assert_eq!(site.repair().await, 1);
    assert!(site.missing_fragments("o").await.is_empty());
    assert!(site.has_suspects());
    assert_eq!(site.store.inspect(false, None).await.damaged, 1);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_source_on_an_old_member_does_not_spoil_a_decoded_block() {
    let site = Site::new().await;
    site.put("o").await;
    site.lose("o", 1).await;
    site.miscompute("o", 4).await;
    site.member_with("o", 4).await.is_old.store(true, Relaxed);

    assert!(site.get("o", 0..SIZE as u64).await.unwrap() == body());
    assert!(site.has_suspects());
}

#[tokio::test(start_paused = true)]
async fn a_block_is_read_and_moved_with_the_code_that_wrote_it() {
    for code in ["5+1", "3+3"] {
        let site = Site::new().await;
        site.put("o").await;
        site.lose("o", 1).await;
        site.set_code(code);

        site.assert_readable("o").await;
        assert!(!site.has_suspects());
        assert_eq!(site.findings().await, []);
        site.assert_moves("o", REPLICATED).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_block_is_refused_under_another_code() {
    let site = Site::new().await;
    site.put_old("o", None, NewObject::default()).await;
    site.set_code("5+1");

    for range in [0..SIZE as u64, FRAGMENT + 5..FRAGMENT + 9] {
        assert!(matches!(site.get("o", range).await, Err(StoreError::Corrupt(_))));
    }
    assert_eq!(site.findings().await, [(true, "part of its data is gone or damaged".into())]);
    site.assert_stays("o", "").await;
    // These members do not tell the length of a fragment.
    site.set_old(true);
    site.assert_stays("o", "does not match its ETag").await;

    site.set_code("4+2");
    site.assert_readable("o").await;
    site.assert_moves("o", REPLICATED).await;
}

#[tokio::test(start_paused = true)]
async fn a_deep_check_deletes_a_wrong_fragment_only_if_checksums_prove_it_wrong() {
    let site = Site::new().await;
    site.put("o").await;
    site.miscompute("o", 5).await;
    assert_eq!(site.findings().await, [(false, "a copy is damaged".into())]);
    let (holder, key) = site.fragment("o", 5).await;
    assert_eq!(holder.node.block_infos(holder.device, vec![key]).await, Ok(vec![None]));

    site.put_old("o", None, NewObject::default()).await;
    assert_eq!(site.findings().await, []);
    site.miscompute("o", 5).await;
    for _ in 0..2 {
        let findings = site.findings().await;
        assert!(matches!(&findings[..], [(false, reason)] if reason.contains("contradict")), "{findings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_checks_an_old_object_against_its_own_digest() {
    let md5 = md5_simd::digest(&body());
    let with_etag = |etag: String| NewObject { etag: Some(etag), ..NewObject::default() };
    let mut with_checksum = with_etag("opaque".into());
    let base64 = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, md5);
    with_checksum.headers.push(("x-object-sysmeta-s3-checksum-md5".into(), base64));
    let one_part = with_etag(format!("{}-1", hex::encode(md5_simd::digest(&md5))));
    let cases = [
        (None, NewObject::default(), "its ETag"),
        (None, one_part, "its ETag"),
        (None, with_checksum, "its checksum"),
        (Some(Scheme::Managed), NewObject::default(), "authentication"),
    ];

    for (scheme, object, reason) in cases {
        let site = Site::new().await;
        site.put_old("right", scheme.clone(), object.clone()).await;
        site.assert_moves("right", OTHER_CODE).await;

        site.put_old("wrong", scheme, object).await;
        site.miscompute("wrong", 1).await;
        site.assert_stays("wrong", reason).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_object_without_a_usable_digest_moves() {
    let site = Site::new().await;
    let with_etag = |etag: &str| NewObject { etag: Some(etag.into()), ..NewObject::default() };
    site.put_old("opaque", None, with_etag("opaque")).await;
    // A copy that Swift's versioning has made of a multipart object.
    site.put_old("joined", None, with_etag(&format!("{}-2", "0".repeat(32)))).await;
    site.put_old("imported", None, with_etag(&"0".repeat(32))).await;
    let ignore_checksum = |record: &mut ObjectRecord| {
        record.headers.push(("x-object-sysmeta-transfer-checked".into(), "size".into()));
        Ok(())
    };
    site.store.update_object(&path("imported"), POLICY, ignore_checksum).await.unwrap();

    for key in ["opaque", "joined", "imported"] {
        site.assert_moves(key, REPLICATED).await;
    }
}

#[tokio::test]
async fn fragments_are_found_under_a_ring_that_orders_their_devices_differently() {
    let site = Site::new().await;
    site.put("k").await;

    // Every device takes the position of the next one.
    let rotated =
        |node: usize| (format!("n{node}"), site.members[(node + 1) % 6].clone() as Arc<dyn StorageNode>);
    let object = site.store.open(&path("k"), POLICY).await.unwrap();
    site.store.set_placement(placement("4+2"), &(0..6).map(rotated).collect()).unwrap();

    for range in [0..SIZE as u64, FRAGMENT + 5..FRAGMENT + 9] {
        let read = object.read(range.clone()).try_collect::<Vec<Bytes>>().await.unwrap().concat();
        assert!(read == body()[range.start as usize..range.end as usize]);
    }
}

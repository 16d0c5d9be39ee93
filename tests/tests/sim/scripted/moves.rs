//! A move is cut off at each of its record writes, so that only one replica accepts that write. The other two decide
//! without that replica what is garbage, and it then returns in place of one of them.

use kodiak_proxy::store::{ENABLED, Mode};
use kodiak_storage_api::{Policy, Protection, VersionId};
use kodiak_tests::scaled;

use super::*;

const COLD: PolicyIndex = PolicyIndex(1);
/// Longer than a move keeps trying, and than the workers wait before they fold a journal record.
const LONG: Duration = Duration::from_secs(200);
const BODY: &str = "the version that moves";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Version {
    Plain,
    Current,
    Noncurrent,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    version: Version,
    to: PolicyIndex,
    minority: Minority,
}

async fn start() -> Cluster {
    let mut placement = placement(NODES, 1);
    let code = Protection::Erasure("2+1".parse().expect("a code"));
    let cold = Policy::new(placement.objects[0].ring.clone(), code);
    placement.objects.push(Policy { name: "cold".into(), ..cold });
    Cluster::start_with(0, placement).await
}

async fn write(proxy: &SharedStore, version: Version) -> Result<Option<VersionId>, StoreError> {
    if version == Version::Plain {
        return put(proxy, "key", BODY, Data::Blocks).await.map(|()| None);
    }
    proxy.prepare_versions("a", "c", POLICY).await?;
    proxy.update_container("a", "c", vec![(ENABLED.into(), "True".into())]).await?;

    let add = async |body: &'static str, data| {
        let mut upload = proxy.upload(path("key"), POLICY, data == Data::Blocks);
        upload.write(Bytes::from(body)).await?;
        proxy.commit_as(Mode::Keep, upload.finish().await?, NewObject::default(), Precondition::None).await
    };
    let id = add(BODY, Data::Blocks).await?.version;
    if version == Version::Noncurrent {
        add("newer", Data::Inline).await?;
    }
    Ok(id)
}

/// Runs every device's collector, as if a day had passed.
async fn collect(cluster: &Cluster) {
    let store = &cluster.proxies[1];
    let jobs = Jobs::new(store.shared_clock());
    let device = LocalDevice { index: DeviceIndex(0), name: "d1".into(), folder: None };
    for number in 0..NODES {
        let node = store.current_map().node(&format!("n{number}")).cloned().expect("a node");
        let collected = store.collector(&node, &device, (&jobs, 1 << 30)).collect(Duration::ZERO).await;
        collected.expect("a collection");
    }
}

/// Returns false if the move needs too few record writes to be cut off.
async fn interrupt(case: Case) -> bool {
    let cluster = start().await;
    let [mover, _, reader] = &cluster.proxies[..] else { unreachable!("three proxies") };
    let id = write(mover, case.version).await.expect("a version");
    let assert_readable = async |when: &str| {
        let object = match id {
            Some(id) => reader.open_version(&path("key"), POLICY, id).await,
            None => reader.open(&path("key"), POLICY).await,
        };
        let body = async { read(&object?).await }.await;
        assert_eq!(body, Ok(BODY.into()), "{when}: {case:?}");
    };
    if case.to == POLICY {
        assert_eq!(mover.move_object(&path("key"), id, COLD).await, Ok(true));
    }
    sleep(SETTLE).await;

    cluster.set(Script { minority: Some(case.minority), ..Script::default() });
    let moved = mover.move_object(&path("key"), id, case.to).await;
    sleep(Duration::from_millis(100)).await;
    if !cluster.network.script.lock().has_cut_off_a_write() {
        assert_eq!(moved, Ok(true), "{case:?}");
        return false;
    }

    // That node's blocks can still be deleted, and its worker still frees what it has replaced.
    let node = case.minority.node;
    cluster.set(Script { without_records: Some(node), ..Script::default() });
    collect(&cluster).await;
    sleep(LONG).await;
    collect(&cluster).await;

    for other in (0..NODES).filter(|other| *other != node) {
        cluster.set(Script { without_records: Some(other), ..Script::default() });
        assert_readable("with the minority").await;
    }

    cluster.set(Script::default());
    sleep(LONG).await;
    collect(&cluster).await;
    assert_readable("at rest").await;
    assert_eq!(cluster.blocks().await, NODES, "{case:?}");
    true
}

#[test]
fn a_move_that_a_minority_accepted_loses_nothing_after_a_collection() {
    // The gate cuts off only one of the nodes.
    let nodes = if scaled(u64::MAX) == u64::MAX { NODES } else { 1 };
    for version in [Version::Plain, Version::Current, Version::Noncurrent] {
        for (to, node) in [COLD, POLICY].into_iter().flat_map(|to| (0..nodes).map(move |node| (to, node))) {
            let is_interrupted = |after: &usize| {
                simulate(interrupt(Case { version, to, minority: Minority { node, after: *after } }))
            };
            let writes = (0..).take_while(is_interrupted).count();

            // A versioned key takes a journal record, the version record and the head.
            let expected = if version == Version::Plain { 1 } else { 3 };
            assert!(writes >= expected, "{version:?}: only {writes} writes were cut off");
        }
    }
}

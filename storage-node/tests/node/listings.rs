//! Pages of a real index.

use kodiak_storage_api::{
    DeviceIndex, Digest, DirectoryChange, DirectoryWrite, Entry, Item, ItemKey, ListQuery, ObjectPath,
    PolicyIndex, Row, RowDurability, StorageNode, WorkKind,
};

use crate::rig::{Rig, directory_key, object_key, settings};

#[tokio::test]
async fn a_page_shows_a_prefix_whatever_was_deleted_under_it() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::open(settings(folder.path(), 1));
    rig.create("a/c").await;
    for number in 0..9 {
        let name = format!("a/c/b/{number}");
        rig.put(&name, b"x").await.unwrap();
        if number != 4 {
            rig.delete(&name).await.unwrap();
        }
    }
    rig.put("a/c/a", b"x").await.unwrap();
    rig.put("a/c/z", b"x").await.unwrap();
    rig.delete("a/c/z").await.unwrap();
    let key = directory_key("a/c");
    for (reverse, expected) in [(false, ["a", "b/", "z"]), (true, ["z", "b/", "a"])] {
        for limit in 1..=3 {
            let delimiter = Some("/".to_owned());
            let query = ListQuery { delimiter, limit, reverse, tombstones: true, ..ListQuery::default() };
            let page = rig.node.list_rows(rig.device(&key.hash), key, query).await.unwrap();
            let shown: Vec<&str> = page.entries.iter().map(Entry::name).collect();
            assert_eq!(shown, expected[..limit], "reverse: {reverse}");
            assert_eq!(page.truncated, limit < 3, "reverse: {reverse}, limit {limit}");
        }
    }
}

#[tokio::test]
async fn an_account_is_told_of_rows_that_have_gone_elsewhere() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::open(settings(folder.path(), 1));
    rig.create("a/c").await;
    let key = directory_key("a/c");
    let (node, device) = (rig.node.clone(), rig.device(&key.hash));
    let told = async || {
        let work = node.next_work(device, WorkKind::Totals, 0, 10).await.unwrap();
        let ids: Vec<_> = work.into_iter().map(|item| item.id).collect();
        let count = ids.len();
        node.finish_work(device, WorkKind::Totals, ids).await.unwrap();
        count
    };
    let at = rig.clock.now();
    rig.write("a/c/o", at, Some(b"x")).await.unwrap();
    assert_eq!((told().await, told().await), (1, 0));
    let digest = Digest::of_row(&key.hash, "o", at, false);
    let item = Item { key: ItemKey::Row(key, "o".into()), timestamp: at, deleted: false, digest };
    node.forget(device, vec![item]).await.unwrap();
    assert_eq!(rig.info("a/c").await.stats.rows, 0);
    assert_eq!(told().await, 1);
}

#[tokio::test]
async fn a_rebuilt_index_takes_no_deleted_entry_from_another_replica_on_its_node() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::open(settings(folder.path(), 2));
    let key = directory_key("a/c");
    let first = rig.device(&key.hash);
    let second = DeviceIndex(1 - first.0);
    let name = rig.paths_on(first.0, "a/c/o", 1).remove(0);
    let path = ObjectPath::parse(&name).unwrap();

    let created = rig.clock.now();
    let live = Row { deleted: false, objects: 1, ..Row::tombstone(path.object().into(), rig.clock.now()) };
    for device in [first, second] {
        let change = DirectoryChange::Create { policy: PolicyIndex(0), headers: Vec::new() };
        let write = DirectoryWrite { key, name: "a/c".into(), timestamp: created, change };
        rig.node.write_directory(device, write).await.unwrap();
        rig.node.write_rows(device, key, vec![live.clone()], RowDurability::Synced).await.unwrap();
    }

    // The first device logs the entry's tombstone with the object's. Later, all tombstones are reclaimed.
    let deleted = rig.clock.now();
    rig.write(&name, deleted, None).await.unwrap();
    let tombstone = Row::tombstone(path.object().into(), deleted);
    rig.node.write_rows(second, key, vec![tombstone], RowDurability::Synced).await.unwrap();
    for device in [first, second] {
        rig.node.forget(device, vec![Item::row(key, path.object(), deleted, true)]).await.unwrap();
    }
    rig.node.forget(first, vec![Item::object(object_key(&path), deleted, true)]).await.unwrap();
    rig.stop();

    let settings = settings(folder.path(), 2);
    std::fs::remove_dir_all(settings.devices[usize::from(second.0)].path.join("index")).unwrap();
    let rig = Rig::open(settings);
    for device in [first, second] {
        let query = ListQuery { limit: 10, ..ListQuery::default() };
        assert_eq!(rig.node.list_rows(device, key, query).await.unwrap().entries, [], "{device:?}");
    }
}

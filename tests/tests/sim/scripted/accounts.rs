//! An account's first container, whose creation fails while the account's replicas are unavailable.

use kodiak_proxy::store::PARTS;

use super::*;

#[test]
fn the_account_of_a_used_container_is_created_afterwards() {
    for account in ["new".to_owned(), format!("{PARTS}a")] {
        simulate(async {
            let cluster = Cluster::start(0).await;
            let proxy = &cluster.proxies[0];
            let key = proxy.current_map().account(&account);
            cluster.set(Script { without_directory: Some(key), ..Script::default() });
            assert!(proxy.create_container(&account, "first", POLICY, Vec::new()).await.is_err());

            cluster.set(Script::default());
            assert_eq!(proxy.account(&account).await.err(), Some(StoreError::NoAccount));
            let mut upload = proxy.upload(ObjectPath::new(&account, "first", "key"), POLICY, false);
            upload.write(Bytes::from("four")).await.expect("a write");
            let staged = upload.finish().await.expect("an upload");
            proxy.commit(staged, NewObject::default(), Precondition::None).await.expect("a commit");

            sleep(SETTLE).await;
            let totals = proxy.account(&account).await.expect("the account").stats;
            assert_eq!((totals.rows, totals.bytes), (1, 4), "{account:?}");
        });
    }
}

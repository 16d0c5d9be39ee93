use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, Secret, TokenLife};

use crate::http::{Front, RequestBody, RequestContext};
use crate::s3::{AdminClient, S3Front, S3Settings};
use crate::store::SharedStore;
use crate::store::fixture::{Fixture, POLICY};

const ACCOUNT: &str = "AUTH_a";
const BUCKET: &str = "bucket";

async fn create_over_s3(store: &SharedStore, name: &str) -> StatusCode {
    let owner = FixedUser {
        account: "a".into(),
        name: "user".into(),
        key: Secret::new("secret"),
        access_key: None,
        admin: true,
        reseller_admin: false,
    };
    let users = FixedUsers::new(&[owner], TokenLife(Duration::from_secs(60)), &ClusterSecret::new([1; 32]));
    let front = S3Front::new(store.clone(), Arc::new(users), S3Settings::default());
    let client = AdminClient {
        endpoint: "http://127.0.0.1".parse().unwrap(),
        region: "us-east-1".into(),
        access_key: "a:user".into(),
        secret_key: Secret::new("secret"),
    };

    let mut request = client.create_bucket(name).unwrap();
    request.headers_mut().insert("content-length", 0_usize.into());
    let context = RequestContext { id: "id".into(), peer: "127.0.0.1:1".parse().unwrap() };
    Front::handle(&*front, request.map(RequestBody::full), context).await.status()
}

#[tokio::test(start_paused = true)]
async fn a_repeated_creation_lists_a_bucket_that_a_crash_left_unlisted() {
    let fixture = Fixture::with(|_| {}).await;
    let store = fixture.store.clone();
    // One name has a tombstone in the listing, and the others have no entry.
    store.create_bucket(ACCOUNT, BUCKET, POLICY, Vec::new()).await.unwrap();
    store.delete_bucket(ACCOUNT, BUCKET).await.unwrap();
    for name in [BUCKET, "new", "retried"] {
        fixture.create_unlisted(ACCOUNT, name).await;
    }
    assert!(store.container_names(ACCOUNT).await.unwrap().is_empty());

    let found = store.container(ACCOUNT, BUCKET).await.unwrap().directory;
    store.update_found_container(found, Vec::new()).await.unwrap();
    store.ensure_bucket(ACCOUNT, "a:user", "new").await.unwrap();
    assert_eq!(create_over_s3(&store, "retried").await, StatusCode::CONFLICT);

    assert_eq!(store.container_names(ACCOUNT).await.unwrap(), [BUCKET, "new", "retried"]);
}

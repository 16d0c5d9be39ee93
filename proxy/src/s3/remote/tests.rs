//! The client against a real front end, over a link that can fail.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::Method;
use http_body_util::BodyExt;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, TokenLife};
use kodiak_transfer::RemoteQuery;
use parking_lot::Mutex;

use super::bucket::Bucket;
use super::client::{Pairs, READ_TIMEOUT};
use super::*;
use crate::http::{Front, RequestBody, RequestContext, full, streamed};
use crate::s3::auth::sigv4::Verified;
use crate::s3::{KEYS_ROUTE, LimitedKey, S3Settings};
use crate::store::fixture::Fixture;
use crate::store::transfer::Description;
use crate::store::{ByteStream, LockMode, ObjectLock, Retention, StoreError};

enum Fault {
    Reset,
    Hang,
    /// The response ends after two bytes.
    Cut,
    /// A gateway responds with this status.
    Page(u16),
    /// The request must contain the text, and gets this status and document.
    Reply(&'static str, u16, &'static str),
}

struct Link {
    front: Arc<S3Front>,
    /// The next request takes the last.
    faults: Mutex<Vec<Fault>>,
    requests: Mutex<usize>,
}

#[async_trait]
impl Transport for Link {
    async fn send(&self, request: Request<ResponseBody>) -> Result<Response<ResponseBody>, String> {
        *self.requests.lock() += 1;
        let target = request.uri().to_string();
        let (head, body) = request.into_parts();
        let body = RequestBody::full(body.collect().await.map_err(|error| error.to_string())?.to_bytes());
        let context = RequestContext { id: "id".into(), peer: "127.0.0.1:1".parse().unwrap() };
        let (head, body) = self.front.handle(Request::from_parts(head, body), context).await.into_parts();
        let fault = self.faults.lock().pop();
        match fault {
            None => Ok(Response::from_parts(head, body)),
            Some(Fault::Reset) => Err("reset".into()),
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::Page(status)) => {
                Ok(Response::builder().status(status).body(full("<html/>")).unwrap())
            }
            Some(Fault::Reply(expected, status, document)) => {
                assert!(target.contains(expected), "{target}");
                Ok(Response::builder().status(status).body(full(document)).unwrap())
            }
            Some(Fault::Cut) => {
                let start = body.collect().await.unwrap().to_bytes().slice(..2);
                Ok(Response::from_parts(head, streamed(once(start))))
            }
        }
    }
}

impl Link {
    fn bucket(self: &Arc<Self>, access_key: &str, secret: &str) -> Bucket {
        let remote = Arc::new(Remote::new("remote", access_key, Secret::new(secret), self.clone()));
        Bucket {
            client: Client { remote, clock: self.front.store.shared_clock(), is_local: false, link: None },
            name: "data".into(),
        }
    }
}

/// A bucket with object lock, as its owner. The user `t:guest` has no permissions.
async fn start() -> (Arc<Link>, Bucket) {
    let users = ["owner", "guest"].map(|name| FixedUser {
        account: "t".into(),
        name: name.into(),
        key: Secret::new("secret"),
        access_key: None,
        admin: name == "owner",
        reseller_admin: false,
    });
    let users = FixedUsers::new(&users, TokenLife(Duration::from_secs(60)), &ClusterSecret::new([1; 32]));
    let front = S3Front::new(Fixture::with(|_| {}).await.store, Arc::new(users), S3Settings::default());
    front.enable_limited_keys(&[1; 32]);
    let link = Arc::new(Link { front, faults: Mutex::default(), requests: Mutex::default() });
    let bucket = link.bucket("t:owner", "secret");
    put(&bucket, "", &[], &[("x-amz-bucket-object-lock-enabled", "true")], "").await;
    (link, bucket)
}

async fn put(bucket: &Bucket, key: &str, query: Pairs<'_>, headers: Pairs<'_>, body: &str) {
    let response = bucket.client.call(Method::PUT, "data", key, query, headers, body.to_owned().into()).await;
    client::succeeded("PUT", response.unwrap()).unwrap();
}

async fn set_policy(bucket: &Bucket, effect: &str, action: &str, keys: &str) {
    let resource = format!("arn:aws:s3:::data/{keys}");
    let policy = serde_json::json!({"Statement": [{"Effect": effect, "Principal": "*", "Action": action, "Resource": resource}]});
    put(bucket, "", &[("policy", "")], &[], &policy.to_string()).await;
}

fn once(bytes: impl Into<Bytes>) -> ByteStream {
    stream::iter([Ok(bytes.into())]).boxed()
}

fn zeros(range: std::ops::Range<u64>) -> ByteStream {
    once(vec![0; (range.end - range.start) as usize])
}

async fn read(content: ByteStream) -> Result<Vec<u8>, StoreError> {
    content.map_ok(Vec::from).try_concat().await
}

#[tokio::test(start_paused = true)]
async fn odd_names_and_their_delete_markers_are_listed_in_order() {
    let (_, bucket) = start().await;
    let keys = ["\u{1}\r\n", " a ", "%2F+&<?#", "/a", "a", "a/../b", "a//", "\u{d55c}"];
    for key in keys {
        put(&bucket, key, &[], &[], "old").await;
        bucket.hide(key).await.unwrap();
        put(&bucket, key, &[], &[], key).await;
    }
    let (mut query, mut listed) =
        (RemoteQuery { versions: true, limit: 4, ..RemoteQuery::default() }, Vec::new());
    while listed.is_empty() || query.token.is_some() {
        let page = bucket.list(&query).await.unwrap();
        listed.extend(page.objects.into_iter().map(|it| (it.key, it.is_marker)));
        query.token = page.next;
    }
    assert_eq!(
        listed,
        keys.map(|key| [false, true, false].map(|is_marker| (key.to_owned(), is_marker))).concat()
    );
    for key in keys {
        let versions = bucket.versions_of(key, 100).await.unwrap();
        assert_eq!(versions.len(), 3, "{key:?}");
        assert_eq!(bucket.describe(key, versions[1].version.as_deref()).await, Ok(None));
        assert_eq!(read(bucket.fetch(key, None).await.unwrap().unwrap().1).await.unwrap(), key.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_store_can_say_that_a_key_is_missing() {
    let (link, bucket) = start().await;
    assert_eq!(bucket.describe("key", None).await, Ok(None));
    assert!(Bucket { name: "missing".into(), ..bucket.clone() }.describe("key", None).await.is_err());
    for status in [200, 301, 404, 503] {
        *link.faults.lock() = (0..3).map(|_| Fault::Page(status)).collect();
        assert!(bucket.describe("key", None).await.is_err(), "{status}");
        assert!(bucket.versions_of("key", 1).await.is_err(), "{status}");
    }
    *link.faults.lock() = vec![Fault::Hang];
    let began = tokio::time::Instant::now();
    assert!(matches!(bucket.describe("key", None).await, Err(TransferError::Unavailable(_))));
    assert_eq!(began.elapsed().as_secs(), READ_TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_download_is_one_request_and_resumes_only_the_same_content() {
    let (link, bucket) = start().await;
    put(&bucket, "key", &[], &[], "abcdefg").await;
    bucket.describe("key", None).await.unwrap();
    let fetch = async |faults| {
        (*link.faults.lock(), *link.requests.lock()) = (faults, 0);
        bucket.fetch("key", None).await.unwrap().unwrap().1
    };
    assert_eq!(read(fetch(vec![]).await).await.unwrap(), b"abcdefg");
    assert_eq!(*link.requests.lock(), 1);
    assert_eq!(read(fetch(vec![Fault::Cut, Fault::Cut, Fault::Reset]).await).await.unwrap(), b"abcdefg");
    let broken = fetch(vec![Fault::Cut]).await;
    put(&bucket, "key", &[], &[], "ABCDEFG").await;
    assert!(read(broken).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn withheld_tags_and_locks_are_errors_except_for_the_local_client() {
    let (link, bucket) = start().await;
    put(&bucket, "key", &[], &[("x-amz-tagging", "a=b"), ("x-amz-object-lock-legal-hold", "ON")], "").await;
    let expected = bucket.describe("key", None).await.unwrap();
    let registry = Registry {
        remotes: BTreeMap::new().into(),
        front: Arc::downgrade(&link.front),
        clock: bucket.client.clock.clone(),
    };
    let local =
        |account, name: &str| registry.open(account, &Address { remote: None, bucket: name.into() }).unwrap();
    for action in ["GetObjectTagging", "GetObjectRetention", "GetObjectLegalHold"] {
        set_policy(&bucket, "Deny", &format!("s3:{action}"), "*").await;
        let error = link.bucket("t:owner", "secret").describe("key", None).await.unwrap_err();
        assert!(error.to_string().contains(action), "{error}");
        assert_eq!(local("AUTH_t", "data").describe("key", None).await.unwrap(), expected);
    }
    assert!(local("AUTH_t", "data").hide("key").await.is_err());
    assert!(local("AUTH_other", "AUTH_t__data").describe("key", None).await.is_err());
}

#[tokio::test]
async fn an_upload_keeps_its_parts_and_a_retention_only_grows() {
    let (_, bucket) = start().await;
    let now = bucket.client.now_millis() / 1000 * 1000;
    let locked = |until| {
        let mut description =
            Description { size: (5 << 20) + 3, parts: vec![5 << 20, 3], ..Description::default() };
        let retention = Some(Retention { mode: LockMode::Governance, until });
        ObjectLock { retention, legal_hold: None }.write_to(&mut description.headers);
        description
    };
    bucket.put("key", &locked(now - 1), Arc::new(zeros)).await.unwrap();
    let (mut held, _) = bucket.fetch("key", None).await.unwrap().unwrap();
    assert_eq!((&held.parts, ObjectLock::in_headers(&held.headers).retention), (&locked(0).parts, None));
    let version = bucket.versions_of("key", 1).await.unwrap().remove(0).version.unwrap();
    for until in [now + 900_000, now + 600_000] {
        bucket.update("key", &version, &held, &locked(until)).await.unwrap();
        held = bucket.describe("key", None).await.unwrap().unwrap();
        assert_eq!(ObjectLock::in_headers(&held.headers).retention.unwrap().until, now + 900_000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_upload_is_aborted() {
    let (_, bucket) = start().await;
    let description = Description { size: 9, parts: vec![9], ..Description::default() };
    let failed = bucket.put("key", &description, Arc::new(|_| once("short"))).await;
    assert!(matches!(failed, Err(TransferError::Store(_))), "{failed:?}");
    tokio::time::sleep(Duration::from_secs(5)).await;
    let uploads = bucket.call(Method::GET, "", &[("uploads", "")], &[]).await.unwrap();
    assert!(uploads.status().is_success() && !String::from_utf8_lossy(uploads.body()).contains("<Upload>"));
}

#[test]
fn an_object_without_valid_parts_is_split_within_the_limits() {
    for (size, count) in [(5 << 30, 0), ((5 << 30) + 1, 81), (5 << 40, 10_000)] {
        let parts = upload::split(&Description { size, parts: vec![1, size - 1], ..Description::default() });
        assert_eq!((parts.len(), parts.last().map_or(size, |part| part.end)), (count, size));
    }
}

#[tokio::test(start_paused = true)]
async fn replication_needs_its_own_permission() {
    let (link, bucket) = start().await;
    let terms = Bytes::from(r#"{"bucket": "data"}"#);
    let created = bucket.client.call(Method::POST, "", "", &[(KEYS_ROUTE, "")], &[], terms).await.unwrap();
    let key: LimitedKey = serde_json::from_slice(created.body()).unwrap();
    let (limited, guest) =
        (link.bucket(&key.access_key, key.secret_key.unwrap().expose()), link.bucket("t:guest", "secret"));
    let offer = async |bucket: &Bucket, key, length| {
        let query = [(REPLICA_ROUTE, "offer"), ("key", key), ("length", length), ("sha256", "00")];
        error_code(&bucket.client.call(Method::POST, "data", "", &query, &[], "{}".into()).await.unwrap())
    };
    put(&bucket, "", &[("acl", "")], &[("x-amz-acl", "public-read-write")], "").await;
    set_policy(&bucket, "Allow", "s3:ReplicateObject", "logs/*").await;
    for denied in [&limited, &guest] {
        assert_eq!(denied.client.is_kodiak("data").await, Ok(true));
        assert!(denied.attach(true).await.unwrap_err().to_string().contains("s3:ReplicateObject"));
        assert_eq!(offer(denied, "key", "2").await, "AccessDenied");
    }
    assert_eq!(offer(&limited, "logs/a", "2").await, "AccessDenied");
    assert_eq!(offer(&guest, "logs/a", "2").await, "BadDigest");
    assert_eq!(offer(&guest, "logs/a", "1048577").await, "MaxMessageLengthExceeded");
    assert!(link.bucket("t:owner", "wrong").client.is_kodiak("data").await.is_err());
    set_policy(&bucket, "Allow", "s3:ReplicateObject", "*").await;
    let anonymous = Request::post("/data?kodiak-replica=attach").body(full("")).unwrap();
    assert_eq!(link.send(anonymous).await.unwrap().status(), 403);
    assert!(!guest.attach(true).await.unwrap().is_admin);
}

#[tokio::test]
async fn offered_content_fails_without_the_digest_of_its_request() {
    let request = Verified::without_chunks();
    let sent = read(replica::with_digest(once("abc"), &request)).await.unwrap();
    let receive = |body: &[u8], request| {
        read(replica::Reader::new(RequestBody::full(body.to_vec())).into_content(3, request))
    };
    assert_eq!(receive(&sent, &request).await.unwrap(), b"abc");
    for body in [&sent[..2], &sent[..34], &[b"x", &sent[1..]].concat(), &[&sent[..], b"x"].concat()] {
        assert!(receive(body, &request).await.is_err());
    }
    let other = Verified { signature: [1; 32], ..request.clone() };
    assert!(receive(&sent, &other).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn the_last_page_after_a_minio_token_is_requested_again() {
    let (link, bucket) = start().await;
    put(&bucket, "logs/2", &[], &[], "").await;
    let stale = "logs/1[minio_cache:v2,id:lost,p:0,s:0]";
    let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, stale);
    for (versions, token, end) in [
        (true, stale, "<ListVersionsResult><IsTruncated>false</IsTruncated></ListVersionsResult>"),
        (false, &encoded, "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"),
    ] {
        let minio = Fault::Reply("prefix=.", 400, "<Error><Code>XMinioInvalidResourceName</Code></Error>");
        *link.faults.lock() = vec![minio, Fault::Reply("max-keys=9", 200, end)];
        let token = Some(serde_json::json!([token, ""]).to_string());
        let page = bucket.list(&RemoteQuery { versions, token, limit: 9, ..RemoteQuery::default() }).await;
        assert_eq!(page.unwrap().objects.len(), 1);
    }
}

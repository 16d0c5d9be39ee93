//! Tests through signed requests to two S3 front ends, each with its own cache, and a Swift front end.

mod escalation;

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, Secret, TokenLife};
use kodiak_iam::Keys;
use kodiak_iam::accounts::Account;
use kodiak_storage_api::Timestamp;

use crate::http::{Front, RequestBody, RequestContext};
use crate::policy::account_number;
use crate::s3::auth::client::form;
use crate::s3::{AdminClient, S3Front, S3Settings};
use crate::store::fixture::Fixture;
use crate::swift::SwiftFront;

#[derive(Clone, Debug)]
struct Key {
    id: String,
    secret: String,
    token: Option<String>,
}

impl Key {
    fn owner() -> Key {
        Key { id: "t:owner".into(), secret: "secret".into(), token: None }
    }

    fn from_xml(xml: &str) -> Option<Key> {
        let field = |name: &str| Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.to_owned());
        Some(Key {
            id: field("AccessKeyId")?,
            secret: field("SecretAccessKey")?,
            token: field("SessionToken"),
        })
    }

    fn sign(&self, service: &str, method: Method, target: &str, body: Vec<u8>) -> Request<Vec<u8>> {
        let client = AdminClient {
            endpoint: "http://127.0.0.1".parse().unwrap(),
            region: "us-east-1".into(),
            access_key: self.id.clone(),
            secret_key: Secret::new(self.secret.clone()),
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let token =
            self.token.as_ref().map(|token| format!("X-Amz-Security-Token={token}&")).unwrap_or_default();
        client.signed(service, method, path, (token + query).trim_end_matches('&'), body).unwrap()
    }
}

async fn send(front: &dyn Front, mut request: Request<Vec<u8>>) -> (StatusCode, String) {
    let length = request.body().len();
    request.headers_mut().insert("content-length", length.into());
    let context = RequestContext { id: "id".into(), peer: "127.0.0.1:1".parse().unwrap() };
    let (head, body) = front.handle(request.map(RequestBody::full), context).await.into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    assert!(!head.status.is_server_error(), "{body}");
    (head.status, body)
}

struct Cloud {
    /// The first takes STS and IAM requests, and the second takes S3 requests.
    nodes: [Arc<S3Front>; 2],
    swift: Arc<SwiftFront>,
}

impl Cloud {
    async fn new() -> Cloud {
        let store = Fixture::with(|_| {}).await.store;
        let key = Secret::new("secret");
        let owner = FixedUser {
            account: "t".into(),
            name: "owner".into(),
            key,
            access_key: None,
            admin: true,
            reseller_admin: false,
        };
        let users = Arc::new(FixedUsers::new(
            &[owner],
            TokenLife(Duration::from_secs(60)),
            &ClusterSecret::new([1; 32]),
        ));
        let nodes = [(); 2].map(|()| S3Front::new(store.clone(), users.clone(), S3Settings::default()));
        nodes.iter().for_each(|node| node.enable_limited_keys(&[1; 32]));
        let cloud = Cloud { nodes, swift: SwiftFront::new(store, users, Default::default()) };
        assert_eq!(cloud.s3(&Key::owner(), Method::PUT, "/data", "").await.0, StatusCode::OK);
        cloud
    }

    async fn s3(&self, key: &Key, method: Method, target: &str, body: &str) -> (StatusCode, String) {
        send(&*self.nodes[1], key.sign("s3", method, target, body.into())).await
    }

    async fn call(&self, key: &Key, action: &str, parameters: &[(&str, &str)]) -> (StatusCode, String) {
        let service = if kodiak_iam::sts::ACTIONS.contains(&action) { "sts" } else { "iam" };
        send(&*self.nodes[0], key.sign(service, Method::POST, "/", form(action, parameters))).await
    }

    async fn as_owner(&self, action: &str, parameters: &[(&str, &str)]) -> String {
        let (status, body) = self.call(&Key::owner(), action, parameters).await;
        assert_eq!(status, StatusCode::OK, "{action}: {body}");
        body
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_account_inherits_no_keys_from_a_deleted_one() {
    let cloud = Cloud::new().await;
    cloud.as_owner("CreateUser", &[("UserName", "app")]).await;
    let key = Key::from_xml(&cloud.as_owner("CreateAccessKey", &[("UserName", "app")]).await).unwrap();
    assert_eq!(cloud.call(&key, "GetCallerIdentity", &[]).await.0, StatusCode::OK);
    let store = &cloud.nodes[0].store;
    store.delete_account("AUTH_t").await.unwrap();
    assert_eq!(cloud.call(&key, "GetCallerIdentity", &[]).await.0, StatusCode::FORBIDDEN);
    store.reap_account("AUTH_t").await.unwrap();
    assert_eq!(store.iam_revision(account_number("AUTH_t")).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn credentials_wait_until_every_node_is_upgraded() {
    let cloud = Cloud::new().await;
    cloud.nodes[0].store.set_peers(vec![crate::store::Peer::new("old", 2)]);
    for (action, parameters) in [("GetSessionToken", &[][..]), ("CreateUser", &[("UserName", "app")])] {
        let (status, body) = cloud.call(&Key::owner(), action, parameters).await;
        assert!(status == StatusCode::CONFLICT && body.contains(": old."), "{body}");
    }
    let refusal = cloud.nodes[0].iam.rotate_credential_key().await.unwrap_err();
    assert!(refusal.message().ends_with(": old."));
}

#[tokio::test(start_paused = true)]
async fn a_full_account_refuses_policies_but_revokes_keys() {
    let cloud = Cloud::new().await;
    cloud.as_owner("CreateUser", &[("UserName", "app")]).await;
    let key = Key::from_xml(&cloud.as_owner("CreateAccessKey", &[("UserName", "app")]).await).unwrap();
    // Each tab is stored as two bytes, so 17 of these fit into 4 MiB.
    let document =
        r#"{"Statement":{"Effect":"Allow","Action":"*","Resource":"*"}}"#.to_owned() + &"\t".repeat(120_000);
    for count in 1..=18 {
        let parameters = [("PolicyName", &*format!("p{count}")), ("PolicyDocument", &document)];
        let (status, body) = cloud.call(&Key::owner(), "CreatePolicy", &parameters).await;
        assert_eq!((status.is_success(), body.contains("LimitExceeded")), (count < 18, count == 18));
    }
    cloud
        .as_owner("UpdateAccessKey", &[("UserName", "app"), ("AccessKeyId", &key.id), ("Status", "Inactive")])
        .await;
    assert_eq!(cloud.call(&key, "GetCallerIdentity", &[]).await.0, StatusCode::FORBIDDEN);
}

#[test]
fn stored_records_keep_their_arns_and_secrets() {
    let stored = r#"{"account":"AUTH_t","account_aliases":[],"entities":{"AIDA1":{"kind":"User","id":"AIDA1","name":"app",
        "path":"/","created":1,"attached":["ANPA00000000000000000"],"keys":{"AKIA1":{"created":1,"active":true}}}}}"#;
    let account = Account::decode(Timestamp::ZERO, stored.as_bytes()).unwrap();
    let user = account.entity(&account.records.entities["AIDA1"]).unwrap();
    assert_eq!(user.policies[0].name, "the managed policy AmazonS3ReadOnlyAccess");
    assert_eq!(user.arn, "arn:aws:iam::680567906065:user/app");
    let key = &account.records.entities["AIDA1"].keys["AKIA1"];
    let secret = Keys::derive(&[1; 32]).user_secret("AKIA1", &account.keys["AKIA1"].0, key).unwrap();
    assert_eq!(secret.expose(), "9d924833838422c30c2c658b85373aba1e647372");
}

//! OAuth 1.0a: a program has what a user has given it, for as long as they have it, and nobody else can use it.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use http::{Method, StatusCode};
use kodiak_service::clock::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use sha1::Sha1;

use crate::cloud::{Answer, Cloud, PASSWORD, on_each_cloud};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A key and its secret.
type Pair = (String, String);

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// A POST that a consumer signs with what it has got so far, and shows a verifier with if it has one.
async fn post(
    cloud: &Cloud,
    path: &str,
    (consumer, got): (&Pair, &Pair),
    (verifier, project): (&str, &str),
) -> Answer {
    let now = (Timestamp::now().0 / 1_000_000).to_string();
    let mut fields = BTreeMap::from([
        ("oauth_consumer_key", consumer.0.as_str()),
        ("oauth_nonce", "once"),
        ("oauth_signature_method", "HMAC-SHA1"),
        ("oauth_timestamp", &now),
        ("oauth_token", &got.0),
        ("oauth_verifier", verifier),
    ]);
    fields.retain(|_, value| !value.is_empty());
    let listed: Vec<String> = fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let url = format!("http://cloud:5000{path}");
    let text = format!("POST&{}&{}", escaped(&url), escaped(&listed.join("&")));
    let key = format!("{}&{}", consumer.1, got.1);
    let mac = <Hmac<Sha1> as KeyInit>::new_from_slice(key.as_bytes()).unwrap().chain_update(text);
    let signature = escaped(&STANDARD.encode(mac.finalize().into_bytes()));
    let fields: Vec<String> = fields.iter().map(|(name, value)| format!("{name}=\"{value}\"")).collect();
    let header = format!("OAuth {}, oauth_signature=\"{signature}\"", fields.join(", "));
    // What a log-in says of its own signature counts for nothing.
    let claims = json!({ "authorization": "", "url": url });
    let body = json!({ "auth": { "identity": { "methods": ["oauth1"], "oauth1": claims } } });
    cloud
        .ask_with(Method::POST, path, &[("authorization", &header), ("requested-project-id", project)], body)
        .await
}

fn granted(answer: &Answer) -> Pair {
    assert_eq!(answer.status, StatusCode::CREATED, "{answer:?}");
    let form = answer.body.as_str().unwrap();
    let fields: BTreeMap<&str, &str> = form.split('&').filter_map(|field| field.split_once('=')).collect();
    (fields["oauth_token"].into(), fields["oauth_token_secret"].into())
}

async fn consumer(cloud: &Cloud, admin: &str) -> Pair {
    let body = json!({ "consumer": { "description": "a robot" } });
    let made = cloud.ask(Method::POST, "/v3/OS-OAUTH1/consumers", admin, body).await.body;
    let text = |name: &str| made["consumer"][name].as_str().unwrap().to_owned();
    (text("id"), text("secret"))
}

#[tokio::test]
async fn a_program_acts_for_a_user_who_has_let_it() {
    const REQUEST: &str = "/v3/OS-OAUTH1/request_token";
    const ACCESS: &str = "/v3/OS-OAUTH1/access_token";
    const LOGIN: &str = "/v3/auth/tokens";
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let project = cloud.make(&admin, "projects", "project", json!({ "name": "p" })).await;
        let ada = cloud.make(&admin, "users", "user", json!({ "name": "ada", "password": PASSWORD })).await;
        let grant = cloud.grant(&admin, &format!("projects/{project}/users/{ada}"), "manager").await;
        let token = cloud.login("ada", PASSWORD, Value::Null).await.token.unwrap();
        let (robot, thief) = (consumer(&cloud, &admin).await, consumer(&cloud, &admin).await);
        let nothing = Pair::default();
        let ask = async || granted(&post(&cloud, REQUEST, (&robot, &nothing), ("", &project)).await);
        let authorize = async |request: &Pair, role: &str| {
            let path = format!("/v3/OS-OAUTH1/authorize/{}", request.0);
            cloud.ask(Method::PUT, &path, &token, json!({ "roles": [{ "name": role }] })).await
        };
        let forged = (robot.0.clone(), thief.1.clone());
        let refused = post(&cloud, REQUEST, (&forged, &nothing), ("", &project)).await;
        assert_eq!(refused.status, StatusCode::UNAUTHORIZED);

        let request = ask().await;
        assert_eq!(
            authorize(&request, "admin").await.status,
            StatusCode::NOT_FOUND,
            "nobody gives what they lack"
        );
        let early = post(&cloud, ACCESS, (&robot, &request), ("early", "")).await;
        assert_eq!(early.status, StatusCode::UNAUTHORIZED);
        let verifier = authorize(&request, "member").await.body["token"]["oauth_verifier"].clone();
        let verifier = verifier.as_str().unwrap();
        for (who, verifier) in [(&robot, "guessed"), (&thief, verifier)] {
            let refused = post(&cloud, ACCESS, (who, &request), (verifier, "")).await;
            assert_eq!(refused.status, StatusCode::UNAUTHORIZED);
        }
        let access = granted(&post(&cloud, ACCESS, (&robot, &request), (verifier, "")).await);
        let again = post(&cloud, ACCESS, (&robot, &request), (verifier, "")).await;
        assert_eq!(again.status, StatusCode::NOT_FOUND);

        let login = post(&cloud, LOGIN, (&robot, &access), ("", "")).await;
        let says = &login.body["token"];
        assert_eq!(
            (&says["user"]["id"], &says["project"]["id"]),
            (&json!(ada), &json!(project)),
            "{login:?}"
        );
        assert_eq!((&says["methods"], says["roles"].as_array().unwrap().len()), (&json!(["oauth1"]), 2));
        let program = login.token.unwrap();
        let key = (access.0.clone(), request.1.clone());
        for (who, with) in [(&thief, &access), (&robot, &key)] {
            assert_eq!(post(&cloud, LOGIN, (who, with), ("", "")).await.status, StatusCode::UNAUTHORIZED);
        }
        // It cannot let others in.
        let other = format!("/v3/OS-OAUTH1/authorize/{}", ask().await.0);
        let passed_on =
            cloud.ask(Method::PUT, &other, &program, json!({ "roles": [{ "name": "member" }] })).await;
        assert_eq!(passed_on.status, StatusCode::FORBIDDEN);

        // What was said yes to while there was a role is worth nothing without it, and neither is what was got.
        let late = ask().await;
        let verifier = authorize(&late, "member").await.body["token"]["oauth_verifier"].clone();
        assert!(cloud.ask(Method::DELETE, &grant, &admin, Value::Null).await.status.is_success());
        let refused = post(&cloud, ACCESS, (&robot, &late), (verifier.as_str().unwrap(), "")).await;
        assert_eq!(refused.status, StatusCode::UNAUTHORIZED);
        assert_eq!(cloud.get("/v3/auth/projects", &program).await.status, StatusCode::UNAUTHORIZED);
        assert_eq!(post(&cloud, LOGIN, (&robot, &access), ("", "")).await.status, StatusCode::UNAUTHORIZED);
    })
    .await;
}

#[tokio::test]
async fn a_user_lists_and_revokes_access_tokens() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let project = cloud.make(&admin, "projects", "project", json!({ "name": "p" })).await;
        let ada = cloud.make(&admin, "users", "user", json!({ "name": "ada", "password": PASSWORD })).await;
        let bob = cloud.make(&admin, "users", "user", json!({ "name": "bob" })).await;
        cloud.grant(&admin, &format!("projects/{project}/users/{ada}"), "member").await;
        let token =
            cloud.login("ada", PASSWORD, json!({ "project": { "id": project } })).await.token.unwrap();
        let credentials = format!("users/{ada}/application_credentials");
        let plain = cloud.make(&token, &credentials, "application_credential", json!({ "name": "c" })).await;
        let all = format!("/v3/users/{ada}/OS-OAUTH1/access_tokens");
        assert_eq!(cloud.get(&all, &token).await.body["access_tokens"], json!([]));

        let robot = consumer(&cloud, &admin).await;
        let request =
            post(&cloud, "/v3/OS-OAUTH1/request_token", (&robot, &Pair::default()), ("", &project)).await;
        let request = granted(&request);
        let authorize = format!("/v3/OS-OAUTH1/authorize/{}", request.0);
        let verifier =
            cloud.ask(Method::PUT, &authorize, &token, json!({ "roles": [{ "name": "reader" }] })).await;
        let verifier = verifier.body["token"]["oauth_verifier"].as_str().unwrap();
        let access =
            granted(&post(&cloud, "/v3/OS-OAUTH1/access_token", (&robot, &request), (verifier, "")).await);
        let program = post(&cloud, "/v3/auth/tokens", (&robot, &access), ("", "")).await.token.unwrap();

        let one = format!("{all}/{}", access.0);
        let shown = cloud.get(&one, &token).await.body["access_token"].clone();
        assert_eq!(cloud.get(&all, &token).await.body["access_tokens"], json!([shown]));
        let owners =
            ["consumer_id", "project_id", "authorizing_user_id"].map(|field| shown[field].as_str().unwrap());
        assert_eq!(owners, [robot.0.as_str(), project.as_str(), ada.as_str()]);
        assert!(!shown.to_string().contains(&access.1));
        let roles = cloud.get(&format!("{one}/roles"), &token).await.body;
        let role = format!("{one}/roles/{}", roles["roles"][0]["id"].as_str().unwrap());
        assert_eq!(cloud.get(&role, &token).await.body["role"]["name"], "reader");
        for path in [format!("{one}/roles/other"), format!("{all}/{plain}"), one.replace(&ada, &bob)] {
            assert_eq!(cloud.get(&path, &admin).await.status, StatusCode::NOT_FOUND, "{path}");
        }

        assert_eq!(
            cloud.ask(Method::DELETE, &one, &program, Value::Null).await.status,
            StatusCode::FORBIDDEN
        );
        assert_eq!(cloud.ask(Method::DELETE, &one, &token, Value::Null).await.status, StatusCode::NO_CONTENT);
        assert_eq!(cloud.get("/v3/auth/projects", &program).await.status, StatusCode::UNAUTHORIZED);
        assert_eq!(cloud.get(&all, &token).await.body["access_tokens"], json!([]));
    })
    .await;
}

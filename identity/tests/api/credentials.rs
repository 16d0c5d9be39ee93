//! Stored secrets: whose they are, who sees them, and what access keys are good for.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use http::{Method, StatusCode};
use kodiak_service::db::rows;
use kodiak_service::values;
use serde_json::{Value, json};
use sha1::Sha1;

use crate::cloud::{Cloud, PASSWORD, assert_cached, on_each_cloud};

/// Somebody with a role on a project.
struct Somebody {
    id: String,
    project: String,
    grant: String,
    token: String,
}

async fn somebody(cloud: &Cloud, admin: &str, name: &str) -> Somebody {
    let project = cloud.make(admin, "projects", "project", json!({ "name": name })).await;
    let user = json!({ "name": name, "password": PASSWORD, "default_project_id": project });
    let id = cloud.make(admin, "users", "user", user).await;
    let grant = cloud.grant(admin, &format!("projects/{project}/users/{id}"), "member").await;
    let token = cloud.login(name, PASSWORD, Value::Null).await.token.unwrap();
    Somebody { id, project, grant, token }
}

/// What a service asks that got a request which this key pair signed.
fn signed(key: &Value) -> Value {
    let (access, secret) = (key["access"].as_str().unwrap(), key["secret"].as_str().unwrap());
    let text = "GET\n\n\nTue, 27 Mar 2007 19:36:42 +0000\n/b/k";
    let mac = Hmac::<Sha1>::new_from_slice(secret.as_bytes()).unwrap().chain_update(text);
    let signature = STANDARD.encode(mac.finalize().into_bytes());
    json!({ "credentials": { "access": access, "token": STANDARD.encode(text), "signature": signature } })
}

#[tokio::test]
async fn an_access_key_stands_for_its_user_until_it_or_they_are_gone() {
    on_each_cloud(async |cloud| {
        let (admin, elsewhere) = (cloud.admin().await, cloud.another_instance().await);
        let user = somebody(&cloud, &admin, "u").await;
        let keys = format!("/v3/users/{}/credentials/OS-EC2", user.id);
        let make = async || {
            let made =
                cloud.ask(Method::POST, &keys, &user.token, json!({ "tenant_id": user.project })).await;
            assert_eq!(made.status, StatusCode::CREATED, "{:?}", made.body);
            made.body["credential"].clone()
        };
        let key = make().await;
        let one = format!("{keys}/{}", key["access"].as_str().unwrap());
        assert_eq!(cloud.get(&one, &user.token).await.body["credential"], key);
        assert_eq!(cloud.get(&keys, &user.token).await.body["credentials"], json!([key]));
        let whose = async |cloud: &Cloud, key: &Value| {
            cloud.ask(Method::POST, "/v3/s3tokens", &admin, signed(key)).await
        };
        let says = whose(&elsewhere, &key).await;
        assert_eq!(says.body["token"]["user"]["id"], user.id, "{:?}", says.body);
        assert_eq!(says.body["token"]["project"]["id"], user.project);
        assert_eq!(says.body["token"]["methods"], json!(["ec2credential"]));
        assert!(says.token.is_none(), "whoever sees a signature gets no token");
        let mut forged = key.clone();
        forged["secret"] = "guessed".into();
        assert_eq!(whose(&cloud, &forged).await.status, StatusCode::UNAUTHORIZED);
        let disabled = |enabled: bool| json!({ "user": { "enabled": enabled } });
        let path = format!("/v3/users/{}", user.id);
        for (method, path, change, undo) in [
            (Method::DELETE, &user.grant, Value::Null, Some((Method::PUT, Value::Null))),
            (Method::PATCH, &path, disabled(false), Some((Method::PATCH, disabled(true)))),
            (Method::DELETE, &one, Value::Null, None),
        ] {
            assert_eq!(whose(&cloud, &key).await.status, StatusCode::OK, "{path}");
            assert!(cloud.ask(method, path, &admin, change).await.status.is_success());
            assert_eq!(whose(&cloud, &key).await.status, StatusCode::UNAUTHORIZED, "{path}");
            let begun = std::time::Instant::now();
            while whose(&elsewhere, &key).await.status != StatusCode::UNAUTHORIZED {
                assert!(begun.elapsed().as_secs() < 60, "{path}: it is good elsewhere");
            }
            if let Some((method, undo)) = undo {
                assert!(cloud.ask(method, path, &admin, undo).await.status.is_success());
            }
        }
        let token = cloud.login("u", PASSWORD, Value::Null).await.token.unwrap();
        assert_eq!(cloud.get(&one, &token).await.status, StatusCode::NOT_FOUND);
    })
    .await;
}

#[tokio::test]
async fn credentials_are_sealed_and_nobody_elses_business() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let (one, other) = (somebody(&cloud, &admin, "one").await, somebody(&cloud, &admin, "other").await);
        let secret = json!({ "type": "note", "user_id": one.id, "blob": "a secret", "purpose": "mine" });
        let id = cloud.make(&one.token, "credentials", "credential", secret).await;
        let path = format!("/v3/credentials/{id}");
        for (who, seen) in [(&one, 1), (&other, 0)] {
            let list = cloud.get("/v3/credentials", &who.token).await.body;
            assert_eq!(list["credentials"].as_array().unwrap().len(), seen);
        }
        let list = cloud.get(&format!("/v3/credentials?type=note&user_id={}", one.id), &admin).await.body;
        assert_eq!(list["credentials"][0]["blob"], "a secret");
        assert_eq!(list["credentials"][0]["purpose"], "mine");
        let sql = "SELECT blob FROM credentials";
        let rows = rows(&mut cloud.db.read().await.unwrap(), sql, values![]).await.unwrap();
        assert!(!rows[0].get::<String>("blob").unwrap().contains("secret"));
        // Nobody gives theirs to somebody else, to sign in their name, and nobody takes another's.
        let to = |user: &Somebody| json!({ "credential": { "user_id": user.id } });
        for (who, change) in [(&one, to(&other)), (&other, to(&other)), (&other, json!({ "credential": {} }))]
        {
            let refused = cloud.ask(Method::PATCH, &path, &who.token, change).await;
            assert_eq!(refused.status, StatusCode::FORBIDDEN, "{:?}", refused.body);
        }
        let changed = json!({ "credential": { "blob": "another" } });
        assert_eq!(cloud.ask(Method::PATCH, &path, &one.token, changed).await.body["credential"]["id"], id);
        assert_eq!(cloud.get(&path, &one.token).await.body["credential"]["blob"], "another");
        let deleted = cloud.ask(Method::DELETE, &path, &one.token, Value::Null).await;
        assert_eq!(deleted.status, StatusCode::NO_CONTENT);
        // An EC2 key has to be one.
        for (blob, project, complaint) in [
            ("{}", Some(&one.project), "blob"),
            ("secret", Some(&one.project), "blob"),
            ("{\"access\": \"a\", \"secret\": \"s\"}", None, "project_id"),
        ] {
            let key = json!({ "type": "ec2", "user_id": one.id, "blob": blob, "project_id": project });
            let body = json!({ "credential": key });
            let refused = cloud.ask(Method::POST, "/v3/credentials", &one.token, body).await;
            assert_eq!(refused.status, StatusCode::BAD_REQUEST);
            assert!(refused.body["error"]["message"].as_str().unwrap().contains(complaint));
        }
    })
    .await;
}

#[tokio::test]
async fn an_access_key_is_looked_up_from_memory() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let user = somebody(&cloud, &admin, "u").await;
        let keys = format!("/v3/users/{}/credentials/OS-EC2", user.id);
        let made = cloud.ask(Method::POST, &keys, &user.token, json!({ "tenant_id": user.project })).await;
        let access = made.body["credential"]["access"].as_str().unwrap();
        assert_cached(async || drop(cloud.identity.access_key(access).await.unwrap())).await;
    })
    .await;
}

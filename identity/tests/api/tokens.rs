//! Logging in, what tokens say, and how they end.

use std::time::{Duration, Instant};

use crate::cloud::{Cloud, PASSWORD, assert_cached, on_each_cloud};
use http::{Method, StatusCode};
use serde_json::{Value, json};

/// A user with a role on a new project: their id, the project's, and the grant's path.
async fn member(cloud: &Cloud, admin: &str) -> (String, String, String) {
    let project = cloud.make(admin, "projects", "project", json!({ "name": "p" })).await;
    let user = json!({ "name": "u", "password": PASSWORD, "default_project_id": project });
    let user = cloud.make(admin, "users", "user", user).await;
    let grant = cloud.grant(admin, &format!("projects/{project}/users/{user}"), "member").await;
    (user, project, grant)
}

#[tokio::test]
async fn a_token_says_who_and_where_and_what_there_is() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let (user, project, _) = member(&cloud, &admin).await;
        // Without a scope it is for the default project.
        let login = cloud.login("u", PASSWORD, Value::Null).await;
        assert_eq!(login.status, StatusCode::CREATED);
        let (token, says) = (login.token.unwrap(), &login.body["token"]);
        assert!(token.len() <= 255);
        assert_eq!(says["user"]["id"], user);
        assert_eq!(says["user"]["domain"], json!({ "id": "default", "name": "Default" }));
        assert_eq!(says["project"]["id"], project);
        assert_eq!(says["methods"], json!(["password"]));
        let roles: Vec<&Value> = says["roles"].as_array().unwrap().iter().map(|role| &role["name"]).collect();
        assert_eq!(roles, ["member", "reader"], "a member is a reader too");
        let swift =
            says["catalog"].as_array().unwrap().iter().find(|service| service["type"] == "object-store");
        assert_eq!(swift.unwrap()["endpoints"][0]["url"], format!("http://s/v1/AUTH_{project}"));
        // Asked later it says the same, and the catalog only to who wants it.
        let path = "/v3/auth/tokens";
        let asked = cloud.ask_about(Method::GET, path, (&token, &token), Value::Null).await;
        assert_eq!((asked.status, &asked.body), (StatusCode::OK, &login.body));
        let path = "/v3/auth/tokens?nocatalog";
        let asked = cloud.ask_about(Method::GET, path, (&token, &token), Value::Null).await;
        assert!(asked.body["token"].get("catalog").is_none());
        // Another scope by the token: it ends with the first.
        let by_token = json!({ "auth": {
            "identity": { "methods": ["token"], "token": { "id": token } }, "scope": "unscoped",
        } });
        let other = cloud.ask(Method::POST, "/v3/auth/tokens", "", by_token).await;
        let unscoped = &other.body["token"];
        assert_eq!(unscoped["expires_at"], says["expires_at"]);
        assert_eq!(unscoped["audit_ids"][1], says["audit_ids"][0]);
        assert!(unscoped.get("roles").is_none() && unscoped.get("catalog").is_none());
        assert_eq!(unscoped["methods"], json!(["password", "token"]));
    })
    .await;
}

#[tokio::test]
async fn nobody_learns_why_a_login_failed() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        cloud
            .make(&admin, "users", "user", json!({ "name": "off", "password": PASSWORD, "enabled": false }))
            .await;
        cloud.make(&admin, "users", "user", json!({ "name": "without" })).await;
        let wrong = cloud.login("admin", "wrong", Value::Null).await;
        assert_eq!(wrong.status, StatusCode::UNAUTHORIZED);
        assert_eq!(wrong.body["error"]["title"], "Unauthorized");
        for (name, scope) in [
            ("nobody", Value::Null),
            ("off", Value::Null),
            ("without", Value::Null),
            ("admin", json!({ "project": { "id": "none" } })),
            ("admin", json!({ "project": { "name": "none", "domain": { "id": "default" } } })),
            ("admin", json!({ "domain": { "id": "default" } })),
        ] {
            let refused = cloud.login(name, PASSWORD, scope.clone()).await;
            assert_eq!((refused.status, &refused.body), (wrong.status, &wrong.body), "{name} {scope}");
        }
        for (body, complaint) in [
            (json!({}), "'auth' is a required property"),
            (json!({ "auth": { "identity": { "methods": ["password"] } } }), "auth.identity.password"),
            (json!({ "auth": { "identity": { "methods": [] } } }), "methods"),
            (json!({ "auth": { "identity": { "methods": ["password"] }, "scope": { "all": 1 } } }), "scope"),
        ] {
            let refused = cloud.ask(Method::POST, "/v3/auth/tokens", "", body).await;
            assert_eq!(refused.status, StatusCode::BAD_REQUEST);
            let message = refused.body["error"]["message"].as_str().unwrap();
            assert!(message.contains(complaint), "{message}");
        }
    })
    .await;
}

/// Whatever ends a token ends it at once here, and elsewhere as soon as events are read again.
#[tokio::test]
async fn a_token_ends_with_what_it_rests_on() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let elsewhere = cloud.another_instance().await;
        let (user, project, grant) = member(&cloud, &admin).await;
        let (user, project) = (format!("/v3/users/{user}"), format!("/v3/projects/{project}"));
        let token = async || {
            cloud
                .login("u", PASSWORD, json!({ "project": { "name": "p", "domain": { "id": "default" } } }))
                .await
                .token
                .unwrap()
        };
        let password = json!({ "user": { "password": PASSWORD, "original_password": PASSWORD } });
        let enabled = |kind: &str, enabled: bool| json!({ kind: { "enabled": enabled } });
        for (method, path, change, undo) in [
            (Method::DELETE, "/v3/auth/tokens", Value::Null, None),
            (Method::POST, &format!("{user}/password"), password, None),
            (Method::PATCH, &user, enabled("user", false), Some((Method::PATCH, enabled("user", true)))),
            (
                Method::PATCH,
                &project,
                enabled("project", false),
                Some((Method::PATCH, enabled("project", true))),
            ),
            (Method::DELETE, &grant, Value::Null, Some((Method::PUT, Value::Null))),
            (Method::DELETE, &user, Value::Null, None),
        ] {
            let token = token().await;
            assert_eq!(elsewhere.get("/v3/auth/projects", &token).await.status, StatusCode::OK, "{path}");
            let changed = cloud.ask_about(method, path, (&admin, &token), change).await;
            assert!(changed.status.is_success(), "{path}: {:?}", changed.body);
            assert_eq!(
                cloud.get("/v3/auth/projects", &token).await.status,
                StatusCode::UNAUTHORIZED,
                "{path}"
            );
            let begun = Instant::now();
            while elsewhere.get("/v3/auth/projects", &token).await.status != StatusCode::UNAUTHORIZED {
                assert!(begun.elapsed() < Duration::from_secs(60), "{path}: it is good elsewhere");
                tokio::task::yield_now().await;
            }
            if let Some((method, undo)) = undo {
                assert!(cloud.ask(method, path, &admin, undo).await.status.is_success());
            }
        }
    })
    .await;
}

#[tokio::test]
async fn roles_come_by_groups_and_from_above() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let top = cloud.make(&admin, "projects", "project", json!({ "name": "top" })).await;
        let below = json!({ "name": "below", "parent_id": top });
        let below = cloud.make(&admin, "projects", "project", below).await;
        let user = cloud.make(&admin, "users", "user", json!({ "name": "u", "password": PASSWORD })).await;
        let group = cloud.make(&admin, "groups", "group", json!({ "name": "g" })).await;
        let inherited = format!("/v3/OS-INHERIT/projects/{top}/groups/{group}/roles");
        let role = cloud.get("/v3/roles?name=manager", &admin).await.body["roles"][0]["id"].clone();
        let inherited = format!("{inherited}/{}/inherited_to_projects", role.as_str().unwrap());
        assert!(cloud.ask(Method::PUT, &inherited, &admin, Value::Null).await.status.is_success());
        let scope = |id: &str| json!({ "project": { "id": id } });
        assert_eq!(cloud.login("u", PASSWORD, scope(&below)).await.status, StatusCode::UNAUTHORIZED);
        let member = format!("/v3/groups/{group}/users/{user}");
        assert!(cloud.ask(Method::PUT, &member, &admin, Value::Null).await.status.is_success());
        let login = cloud.login("u", PASSWORD, scope(&below)).await;
        assert_eq!(login.body["token"]["roles"].as_array().unwrap().len(), 3);
        assert_eq!(cloud.login("u", PASSWORD, scope(&top)).await.status, StatusCode::UNAUTHORIZED);
        let unscoped = cloud.login("u", PASSWORD, Value::Null).await.token.unwrap();
        let projects = cloud.get("/v3/auth/projects", &unscoped).await.body;
        assert_eq!(projects["projects"].as_array().unwrap().len(), 1, "{projects}");
        let path = format!("/v3/role_assignments?effective&include_names&user.id={user}");
        let effective = cloud.get(&path, &admin).await.body;
        let of = |one: &Value| (one["role"]["name"].clone(), one["scope"]["project"]["name"].clone());
        let mut effective: Vec<_> =
            effective["role_assignments"].as_array().unwrap().iter().map(of).collect();
        effective.sort_by_key(|(role, _)| role.to_string());
        assert_eq!(effective, ["manager", "member", "reader"].map(|role| (json!(role), json!("below"))));
    })
    .await;
}

#[tokio::test]
async fn a_token_is_checked_from_memory() {
    on_each_cloud(async |cloud| {
        let token = cloud.admin().await;
        assert_cached(async || drop(cloud.identity.verify(&token).await.unwrap())).await;
    })
    .await;
}

//! Passwords under a policy.

use http::{Method, StatusCode};
use kodiak_identity::{PasswordPolicy, Settings};
use kodiak_service::db::execute;
use kodiak_service::testing::on_each_database;
use kodiak_service::values;
use serde_json::{Value, json};

use crate::cloud::{Answer, Cloud, PASSWORD};

async fn on_each_cloud(policy: PasswordPolicy, test: impl AsyncFn(Cloud)) {
    on_each_database(async |db| {
        test(Cloud::with(db, Settings { password_policy: policy.clone(), ..Default::default() }).await).await
    })
    .await;
}

/// A user changes their own password.
async fn change(cloud: &Cloud, user: &str, old: &str, new: &str) -> Answer {
    let passwords = json!({ "user": { "original_password": old, "password": new } });
    cloud.ask(Method::POST, &format!("/v3/users/{user}/password"), "", passwords).await
}

fn says(answer: &Answer) -> &str {
    answer.body["error"]["message"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn who_guesses_is_locked_out_whatever_they_say_next() {
    let policy = PasswordPolicy { lockout_attempts: 2, ..Default::default() };
    on_each_cloud(policy, async |cloud| {
        let admin = cloud.admin().await;
        let options = json!({ "ignore_lockout_failure_attempts": true });
        let user = json!({ "name": "u", "password": PASSWORD });
        let user = cloud.make(&admin, "users", "user", user).await;
        let robot = json!({ "name": "robot", "password": PASSWORD, "options": options });
        cloud.make(&admin, "users", "user", robot).await;
        for name in ["u", "robot"] {
            assert_eq!(cloud.login(name, "wrong", Value::Null).await.status, StatusCode::UNAUTHORIZED);
        }
        // A change is an attempt too.
        assert_eq!(change(&cloud, &user, "wrong", "new").await.status, StatusCode::UNAUTHORIZED);
        let locked = cloud.login("u", PASSWORD, Value::Null).await;
        let nobody = cloud.login("nobody", PASSWORD, Value::Null).await;
        assert_eq!((locked.status, says(&locked)), (StatusCode::UNAUTHORIZED, says(&nobody)));
        assert_eq!(change(&cloud, &user, PASSWORD, "new").await.status, StatusCode::UNAUTHORIZED);
        cloud.login("robot", "wrong", Value::Null).await;
        assert_eq!(cloud.login("robot", PASSWORD, Value::Null).await.status, StatusCode::CREATED);
        // Another password is not locked.
        let reset = json!({ "user": { "password": "another" } });
        cloud.ask(Method::PATCH, &format!("/v3/users/{user}"), &admin, reset).await;
        assert_eq!(cloud.login("u", "another", Value::Null).await.status, StatusCode::CREATED);
    })
    .await;
}

#[tokio::test]
async fn a_password_is_changed_before_its_first_use_and_not_to_an_old_one() {
    let policy = PasswordPolicy {
        pattern: Some("^.{6,}$".into()),
        description: Some("six letters".into()),
        change_on_first_use: true,
        unique_last: 2,
        ..Default::default()
    };
    on_each_cloud(policy, async |cloud| {
        let admin = cloud.admin().await;
        let weak = json!({ "user": { "name": "weak", "password": "weak" } });
        let weak = cloud.ask(Method::POST, "/v3/users", &admin, weak).await;
        assert_eq!(weak.status, StatusCode::BAD_REQUEST);
        assert!(says(&weak).contains("six letters"), "{}", says(&weak));
        let user = cloud.make(&admin, "users", "user", json!({ "name": "u", "password": "first-1" })).await;
        let early = cloud.login("u", "first-1", Value::Null).await;
        assert_eq!(early.status, StatusCode::UNAUTHORIZED);
        assert!(says(&early).starts_with("The password is expired"), "{}", says(&early));
        assert!(!says(&cloud.login("u", "wrong", Value::Null).await).contains("expired"));
        for (old, new, status) in [
            ("first-1", "first-1", StatusCode::BAD_REQUEST),
            ("first-1", "second-2", StatusCode::NO_CONTENT),
            ("second-2", "first-1", StatusCode::BAD_REQUEST),
            ("second-2", "third-3", StatusCode::NO_CONTENT),
            ("third-3", "first-1", StatusCode::NO_CONTENT),
        ] {
            let answer = change(&cloud, &user, old, new).await;
            assert_eq!(answer.status, status, "{old} {new}: {}", says(&answer));
        }
        assert_eq!(cloud.login("u", "first-1", Value::Null).await.status, StatusCode::CREATED);
        let rules = cloud.get("/v3/domains/default/config/security_compliance", &admin).await.body;
        assert_eq!(rules["config"]["security_compliance"]["password_regex_description"], "six letters");
    })
    .await;
}

#[tokio::test]
async fn a_password_is_kept_for_a_while_and_some_are_never_changed() {
    let policy = PasswordPolicy { minimum_age_days: 1, expires_days: 9, ..Default::default() };
    on_each_cloud(policy, async |cloud| {
        let admin = cloud.admin().await;
        let made = json!({ "user": { "name": "u", "password": "first" } });
        let made = cloud.ask(Method::POST, "/v3/users", &admin, made).await.body;
        assert!(made["user"]["password_expires_at"].is_string());
        let user = made["user"]["id"].as_str().unwrap();
        assert_eq!(change(&cloud, user, "first", "second").await.status, StatusCode::NO_CONTENT);
        assert_eq!(change(&cloud, user, "second", "third").await.status, StatusCode::BAD_REQUEST);
        let update = async |change: Value| {
            cloud
                .ask(Method::PATCH, &format!("/v3/users/{user}"), &admin, json!({ "user": change }))
                .await
                .body
        };
        // What somebody else has set can be changed at once.
        let options = json!({ "lock_password": true, "ignore_password_expiry": true });
        let reset = update(json!({ "password": "fourth", "options": options })).await;
        assert_eq!(reset["user"]["password_expires_at"], Value::Null);
        assert_eq!(change(&cloud, user, "fourth", "fifth").await.status, StatusCode::BAD_REQUEST);
        let unlocked = update(json!({ "options": { "lock_password": null } })).await;
        assert_eq!(unlocked["user"]["options"], json!({ "ignore_password_expiry": true }));
        assert_eq!(change(&cloud, user, "fourth", "fifth").await.status, StatusCode::NO_CONTENT);
    })
    .await;
}

#[tokio::test]
async fn who_needs_two_factors_does_not_get_in_with_one() {
    on_each_cloud(PasswordPolicy::default(), async |cloud| {
        let admin = cloud.admin().await;
        let rules = json!({ "multi_factor_auth_rules": [["password", "totp"]] });
        let user = json!({ "name": "u", "password": PASSWORD, "options": rules });
        let user = cloud.make(&admin, "users", "user", user).await;
        let refused = cloud.login("u", PASSWORD, Value::Null).await;
        assert_eq!(refused.status, StatusCode::UNAUTHORIZED);
        assert!(refused.receipt.is_some() && refused.token.is_none());
        for options in [
            json!({ "multi_factor_auth_enabled": false }),
            json!({ "multi_factor_auth_enabled": true, "multi_factor_auth_rules": [["password"]] }),
        ] {
            let change = json!({ "user": { "options": options } });
            cloud.ask(Method::PATCH, &format!("/v3/users/{user}"), &admin, change).await;
            assert_eq!(cloud.login("u", PASSWORD, Value::Null).await.status, StatusCode::CREATED);
        }
    })
    .await;
}

#[tokio::test]
async fn enabling_an_inactive_user_readmits_them() {
    on_each_cloud(PasswordPolicy { inactive_days: 1, ..Default::default() }, async |cloud| {
        let admin = cloud.admin().await;
        let user = cloud.make(&admin, "users", "user", json!({ "name": "u", "password": PASSWORD })).await;
        let mut db = cloud.db.write().await.unwrap();
        execute(&mut db, "UPDATE logins SET active_at = 1 WHERE user_id = $1", values![user]).await.unwrap();
        db.commit().await.unwrap();
        assert_eq!(cloud.login("u", PASSWORD, Value::Null).await.status, StatusCode::UNAUTHORIZED);
        let enable = json!({ "user": { "enabled": true } });
        cloud.ask(Method::PATCH, &format!("/v3/users/{user}"), &admin, enable).await;
        assert_eq!(cloud.login("u", PASSWORD, Value::Null).await.status, StatusCode::CREATED);
    })
    .await;
}

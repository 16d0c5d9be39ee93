//! Configurations that were stored when they had no effect, in domains that have local users.

use http::{Method, StatusCode};
use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::{Value, json};

use crate::cloud::{Cloud, PASSWORD, on_each_cloud};
use crate::directory::{entries, login};
use crate::directory_config::{Staff, ann};
use crate::slapd::Slapd;

/// Writes rows as release 54fd64a did, without checking the values. The directory allows anonymous searches.
async fn store(cloud: &Cloud, domain: &str, config: &Value) {
    let mut db = cloud.db.write().await.unwrap();
    execute(&mut db, "DELETE FROM domain_options WHERE domain_id = $1", values![domain]).await.unwrap();
    for (group, options) in config.as_object().unwrap() {
        for (name, value) in options.as_object().unwrap().iter().filter(|(name, _)| *name != "password") {
            let sql = "INSERT INTO domain_options (domain_id, section, name, value) VALUES ($1, $2, $3, $4)";
            execute(&mut db, sql, values![domain, group, name, value.to_string()]).await.unwrap();
        }
    }
    db.commit().await.unwrap();
}

#[tokio::test]
async fn local_users_and_groups_survive_any_stored_configuration_and_its_removal() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        // The directory has a user and a group with the same names.
        let bob = json!({ "name": "bob", "domain_id": staff.id, "password": PASSWORD });
        let bob = cloud.make(&staff.admin, "users", "user", bob).await;
        let team = cloud
            .make(&staff.admin, "groups", "group", json!({ "name": "team", "domain_id": staff.id }))
            .await;
        cloud.ask(Method::PUT, &format!("/v3/groups/{team}/users/{bob}"), &staff.admin, Value::Null).await;
        let scope = staff.project_of(&format!("groups/{team}")).await;
        let session = login(&cloud, "bob", PASSWORD, scope.clone()).await;
        let credential = staff.credential(&session).await;
        let assert_unharmed = async |node: &Cloud| {
            assert_eq!(login(node, "bob", PASSWORD, scope.clone()).await.body["token"]["user"]["id"], bob);
            assert_eq!(
                node.get("/v3/auth/catalog", session.token.as_ref().unwrap()).await.status,
                StatusCode::OK
            );
            assert!(staff.accepts(&credential).await);
            assert_eq!(staff.find("users", "bob").await["id"], bob);
            assert_eq!(staff.find("groups", "team").await["id"], team);
            assert_eq!(node.login("admin", PASSWORD, Value::Null).await.status, StatusCode::CREATED);
        };

        for (group, name, value, works) in [
            ("identity", "driver", json!(7), false),
            ("ldap", "url", json!("ldap:"), false),
            ("ldap", "user_filter", json!("(uid="), false),
            ("ldap", "tls_cacertfile", json!("missing.pem"), false),
            ("identity", "list_limit", json!("many"), true),
        ] {
            let mut config = slapd.config(&cloud);
            config[group][name] = value;
            store(&cloud, &staff.id, &config).await;
            store(&cloud, "default", &config).await;
            let upgraded = cloud.another_instance().await;
            assert_eq!(upgraded.identity.refresh(&staff.id).await.is_ok(), works, "{name}");
            assert_eq!(ann(&upgraded).await.token.is_some(), works, "{name}");
            assert_unharmed(&upgraded).await;
            let shown = cloud.get(&format!("/v3/domains/{}/config", staff.id), &staff.admin).await;
            assert_eq!(shown.body["config"][group][name], config[group][name]);
        }
        assert_eq!(
            login(&cloud, "bob", "secret of bob", json!("unscoped")).await.status,
            StatusCode::UNAUTHORIZED
        );
        assert_eq!(
            login(&cloud, "BOB", "secret of bob", json!("unscoped")).await.status,
            StatusCode::UNAUTHORIZED
        );
        cloud.make(&staff.admin, "users", "user", json!({ "name": "in the default domain" })).await;
        let edit = json!({ "user": { "email": "bob@example.org" } });
        let edited = cloud.ask(Method::PATCH, &format!("/v3/users/{bob}"), &staff.admin, edit).await;
        assert_eq!(edited.status, StatusCode::OK);

        staff.set(Method::DELETE, Value::Null).await;
        assert_unharmed(&cloud).await;
    })
    .await;
}

#[tokio::test]
async fn a_copied_user_who_was_given_a_password_is_local() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        staff.set(Method::PUT, slapd.config(&cloud)).await;
        assert!(ann(&cloud).await.token.is_some());
        staff.set(Method::DELETE, Value::Null).await;
        let adopt = json!({ "user": { "enabled": true, "password": PASSWORD } });
        let path = format!("/v3/users/{}", staff.id_of("user", "ann"));
        assert_eq!(cloud.ask(Method::PATCH, &path, &staff.admin, adopt).await.status, StatusCode::OK);

        let mut without_ann = slapd.config(&cloud);
        without_ann["ldap"]["user_filter"] = "(!(cn=ann))".into();
        staff.set(Method::PUT, without_ann).await;
        cloud.identity.refresh(&staff.id).await.unwrap();
        assert!(login(&cloud, "ann", PASSWORD, json!("unscoped")).await.token.is_some());
    })
    .await;
}

#[tokio::test]
async fn a_user_who_became_local_can_be_removed_from_a_copied_group() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        let send = async |method, path: &str, body| cloud.ask(method, path, &staff.admin, body).await.status;
        let user = format!("users/{}", staff.id_of("user", "ann"));
        let membership = format!("/v3/groups/{}/{user}", staff.id_of("group", "team"));
        staff.set(Method::PUT, slapd.config(&cloud)).await;
        cloud.identity.refresh(&staff.id).await.unwrap();
        assert_eq!(send(Method::DELETE, &membership, Value::Null).await, StatusCode::FORBIDDEN);

        staff.set(Method::DELETE, Value::Null).await;
        let adopt = json!({ "user": { "enabled": true, "password": PASSWORD } });
        assert_eq!(send(Method::PATCH, &format!("/v3/{user}"), adopt).await, StatusCode::OK);
        staff.set(Method::PUT, slapd.config(&cloud)).await;
        assert_eq!(send(Method::DELETE, &membership, Value::Null).await, StatusCode::NO_CONTENT);
    })
    .await;
}

#[tokio::test]
async fn removing_the_group_tree_ends_the_roles_of_its_groups() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        let mut config = slapd.config(&cloud);
        staff.set(Method::PUT, config.clone()).await;
        cloud.identity.refresh(&staff.id).await.unwrap();
        let scope = staff.project_of(&format!("groups/{}", staff.id_of("group", "team"))).await;
        let status = async || login(&cloud, "ann", "secret of ann", scope.clone()).await.status;
        assert_eq!(status().await, StatusCode::CREATED);

        config["ldap"].as_object_mut().unwrap().remove("group_tree_dn").unwrap();
        staff.set(Method::PUT, config).await;
        cloud.identity.refresh(&staff.id).await.unwrap();
        assert_eq!(status().await, StatusCode::UNAUTHORIZED);
    })
    .await;
}

//! A domain that gets its LDAP directory through `/v3/domains/{id}/config`.

use std::collections::HashSet;

use http::{Method, StatusCode};
use kodiak_service::db::rows;
use kodiak_service::testing::{on_each_database, until};
use kodiak_service::values;
use ldap3::Mod;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use crate::cloud::{Answer, Cloud, on_each_cloud};
use crate::directory::{ANN, cloud, entries, login};
use crate::slapd::Slapd;

/// The administrator's view of the domain named `staff`.
pub struct Staff<'a> {
    pub cloud: &'a Cloud,
    pub admin: String,
    pub id: String,
}

impl Staff<'_> {
    pub async fn create(cloud: &Cloud) -> Staff<'_> {
        let admin = cloud.admin().await;
        let id = cloud.make(&admin, "domains", "domain", json!({ "name": "staff" })).await;
        Staff { cloud, admin, id }
    }

    pub async fn configure(&self, method: Method, config: Value) -> Answer {
        let path = format!("/v3/domains/{}/config", self.id);
        self.cloud.ask(method, &path, &self.admin, json!({ "config": config })).await
    }

    pub async fn set(&self, method: Method, config: Value) {
        let set = self.configure(method, config).await;
        assert!(set.status.is_success(), "{set:?}");
    }

    /// `plural` is `users` or `groups`.
    pub async fn list(&self, plural: &str, query: &str) -> Answer {
        self.cloud.get(&format!("/v3/{plural}?domain_id={}&{query}", self.id), &self.admin).await
    }

    pub async fn find(&self, plural: &str, name: &str) -> Value {
        self.list(plural, &format!("name={name}")).await.body[plural][0].clone()
    }

    /// The ID that Keystone derives. `kind` is `user` or `group`.
    pub fn id_of(&self, kind: &str, local_id: &str) -> String {
        hex::encode(Sha256::digest(format!("{}{kind}{local_id}", self.id)))
    }

    /// Creates an application credential, and returns the request that logs in with it.
    pub async fn credential(&self, login: &Answer) -> Value {
        let user = login.body["token"]["user"]["id"].as_str().unwrap();
        let (path, token) = (format!("users/{user}/application_credentials"), login.token.as_ref().unwrap());
        let id = self
            .cloud
            .make(token, &path, "application_credential", json!({ "name": "c", "secret": "s" }))
            .await;
        let secret = json!({ "id": id, "secret": "s" });
        json!({ "auth": { "identity": { "methods": ["application_credential"], "application_credential": secret } } })
    }

    pub async fn accepts(&self, credential: &Value) -> bool {
        self.cloud.ask(Method::POST, "/v3/auth/tokens", "", credential.clone()).await.token.is_some()
    }

    /// Creates a project in which `actor` (`users/ID` or `groups/ID`) is a member, and returns its scope.
    pub async fn project_of(&self, actor: &str) -> Value {
        let project = self.cloud.make(&self.admin, "projects", "project", json!({ "name": "p" })).await;
        self.cloud.grant(&self.admin, &format!("projects/{project}/{actor}"), "member").await;
        json!({ "project": { "id": project } })
    }
}

pub async fn ann(cloud: &Cloud) -> Answer {
    login(cloud, "ann", "secret of ann", json!("unscoped")).await
}

#[tokio::test]
async fn a_stored_directory_applies_on_every_node_and_its_removal_destroys_nothing() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let (staff, other) = (Staff::create(&cloud).await, cloud.another_instance().await);
        assert_eq!(ann(&other).await.status, StatusCode::UNAUTHORIZED);
        staff.set(Method::PUT, slapd.config(&cloud)).await;
        assert_eq!(ann(&other).await.body["token"]["user"]["id"], staff.id_of("user", "ann"));
        assert_eq!(staff.list("users", "").await.body["users"].as_array().unwrap().len(), 50);
        let new = json!({ "user": { "name": "new", "domain_id": staff.id } });
        let create = async || other.ask(Method::POST, "/v3/users", &staff.admin, new.clone()).await.status;
        assert_eq!(create().await, StatusCode::FORBIDDEN);

        let scope = staff.project_of(&format!("groups/{}", staff.id_of("group", "team"))).await;
        let session = login(&cloud, "ann", "secret of ann", scope).await;
        let credential = staff.credential(&session).await;
        staff.set(Method::PATCH, json!({ "ldap": { "password": "wrong" } })).await;
        assert_eq!(ann(&other).await.status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(staff.accepts(&credential).await, "a failed sync changes nothing");

        staff.set(Method::DELETE, Value::Null).await;
        assert_eq!(ann(&other).await.status, StatusCode::UNAUTHORIZED);
        assert!(!staff.accepts(&credential).await);
        assert_eq!(staff.find("users", "ann").await["enabled"], false);
        assert_eq!(create().await, StatusCode::CREATED);

        staff.set(Method::PUT, slapd.config(&cloud)).await;
        assert_eq!(staff.find("users", "ann").await["enabled"], true);
        assert!(staff.accepts(&credential).await, "the group, its role and the credential were kept");
        let old_token = cloud.get("/v3/auth/projects", &session.token.unwrap()).await;
        assert_eq!(old_token.status, StatusCode::UNAUTHORIZED);
    })
    .await;
}

#[tokio::test]
async fn a_node_syncs_a_stored_directory_in_the_background_and_the_password_stays_secret() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let (staff, other) = (Staff::create(&cloud).await, cloud.another_instance().await);
        let stored = staff.configure(Method::PUT, slapd.config(&cloud)).await;
        let (stop, stopped) = watch::channel(false);
        let background = tokio::spawn(other.identity.clone().background(stopped));
        let user = format!("/v3/users/{}", staff.id_of("user", "ann"));
        until(async || cloud.get(&user, &staff.admin).await.status, StatusCode::is_success).await;
        stop.send(true).unwrap();
        background.await.unwrap();

        let password = format!("/v3/domains/{}/config/ldap/password", staff.id);
        assert_eq!(cloud.get(&password, &staff.admin).await.status, StatusCode::NOT_FOUND);
        assert!(!stored.body.to_string().contains("reads"));
        let mut db = cloud.db.read().await.unwrap();
        for row in rows(&mut db, "SELECT value FROM domain_options", values![]).await.unwrap() {
            assert!(!row.get::<String>("value").unwrap().contains("reads"));
        }
    })
    .await;
}

#[tokio::test]
async fn an_update_that_cannot_work_is_reported_when_the_domain_is_used() {
    let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        for (option, update) in [
            ("driver", json!({ "identity": { "driver": "other" } })),
            ("url", json!({ "ldap": { "url": "https://example.invalid" } })),
            ("user_tree_dn", json!({ "ldap": { "user_tree_dn": "ou=none,dc=example,dc=org" } })),
        ] {
            staff.set(Method::PUT, slapd.config(&cloud)).await;
            staff.set(Method::PATCH, update).await;
            let listed = staff.list("users", "").await;
            assert_eq!(listed.status, StatusCode::SERVICE_UNAVAILABLE);
            assert!(listed.body.to_string().contains(option), "{listed:?}");
            let refused = ann(&cloud).await;
            assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE);
            assert!(!refused.body.to_string().contains(option), "{refused:?}");
        }
        let config = json!({ "config": slapd.config(&cloud) });
        let default = cloud.ask(Method::PUT, "/v3/domains/default/config", &staff.admin, config).await;
        assert_eq!(default.status, StatusCode::FORBIDDEN);
    })
    .await;
}

#[tokio::test]
async fn the_configuration_file_takes_precedence_and_stored_options_supplement_it() {
    on_each_database(async |db| {
        let Some(slapd) = Slapd::start_or_skip(&entries()) else { return };
        let cloud = cloud(db, slapd.settings()).await;
        let staff = Staff { cloud: &cloud, admin: cloud.admin().await, id: "staff".into() };
        for config in
            [json!({ "ldap": { "url": slapd.plain_url() } }), json!({ "identity": { "driver": "sql" } })]
        {
            let refused = staff.configure(Method::PUT, config).await;
            assert_eq!(refused.status, StatusCode::CONFLICT);
            assert!(refused.body.to_string().contains("[identity.directories.staff]"));
        }
        let id = ann(&cloud).await.body["token"]["user"]["id"].as_str().unwrap().to_owned();
        let scope = staff.project_of(&format!("users/{id}")).await;
        let credential = staff.credential(&login(&cloud, "ann", "secret of ann", scope).await).await;

        // The values of Active Directory's userAccountControl, in an attribute that OpenLDAP has.
        let account_control = json!({
            "user_enabled_attribute": "employeeNumber", "user_enabled_mask": 2, "user_enabled_default": 512,
        });
        staff.set(Method::PUT, json!({ "ldap": account_control })).await;
        let mut ldap = slapd.admin().await;
        for (control, is_enabled) in [("514", false), ("66048", true)] {
            let change = vec![Mod::Replace("employeeNumber", HashSet::from([control]))];
            ldap.modify(ANN, change).await.unwrap().success().unwrap();
            assert_eq!(ann(&cloud).await.token.is_some(), is_enabled, "{control}");
            assert_eq!(staff.accepts(&credential).await, is_enabled, "{control}");
        }
        staff.set(Method::DELETE, Value::Null).await;
        assert!(staff.accepts(&credential).await, "the file still configures the directory");
        assert_eq!(ann(&cloud).await.body["token"]["user"]["id"], id);
    })
    .await;
}

#[tokio::test]
async fn list_limit_caps_each_page_of_users_and_groups() {
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        let mut ids = Vec::new();
        for name in ["a", "b", "c"] {
            let new = json!({ "name": name, "domain_id": staff.id });
            let user = cloud.make(&staff.admin, "users", "user", new.clone()).await;
            ids.push([user, cloud.make(&staff.admin, "groups", "group", new).await]);
        }
        let [first_user, first_group] = &ids[0];
        for [user, group] in &ids {
            for path in [
                format!("/v3/groups/{first_group}/users/{user}"),
                format!("/v3/groups/{group}/users/{first_user}"),
            ] {
                cloud.ask(Method::PUT, &path, &staff.admin, Value::Null).await;
            }
        }
        staff.set(Method::PUT, json!({ "identity": { "list_limit": 2 } })).await;
        for (path, plural, length) in [
            (format!("users?domain_id={}", staff.id), "users", 2),
            (format!("users?domain_id={}&limit=3", staff.id), "users", 2),
            (format!("users?domain_id={}&limit=1", staff.id), "users", 1),
            (format!("groups?domain_id={}", staff.id), "groups", 2),
            (format!("groups/{first_group}/users"), "users", 2),
            (format!("users/{first_user}/groups"), "groups", 2),
        ] {
            let page = cloud.get(&format!("/v3/{path}"), &staff.admin).await.body;
            assert_eq!(page[plural].as_array().unwrap().len(), length, "{path}");
            assert!(page["truncated"] == true && page["links"]["next"].is_string(), "{path}");
        }
        staff.set(Method::PATCH, json!({ "identity": { "list_limit": 0 } })).await;
        assert_eq!(staff.list("users", "").await.body["users"].as_array().unwrap().len(), 3);
    })
    .await;
}

//! Every documented query parameter, and the body fields that clients send, take effect or are refused.

use std::collections::BTreeMap;

use http::{Method, StatusCode};
use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::cloud::{Answer, Cloud, PASSWORD, on_each_cloud};

/// A request, the parameters under test, and the names that remain with them. The request alone must give another result.
/// `<name>` stands for an ID. An assignment is written `actor:place:role`.
const FILTERS: &[(&str, &str, &str)] = &[
    ("domains", "name=east", "east"),
    ("domains", "enabled=false", "west"),
    ("projects", "domain_id=<east>", "leaf top"),
    ("projects", "name=top", "top"),
    ("projects", "name__startswith=le", "leaf"),
    ("projects", "enabled=0", "off"),
    ("projects", "parent_id=<top>", "leaf"),
    ("projects", "is_domain=true", "Default east west"),
    ("projects", "tags=a,b", "top"),
    ("projects", "tags=a&tags=b", "top"),
    ("projects", "tags-any=b,c", "off top"),
    ("projects", "not-tags=a,b", "admin leaf off"),
    ("projects", "not-tags-any=a,c", "admin"),
    ("projects?domain_id=<east>&sort_key=name", "limit=1", "leaf"),
    ("projects?domain_id=<east>&sort_key=name", "marker=<leaf>", "top"),
    ("users", "domain_id=<east>", "ada bob"),
    ("users", "name=ada", "ada"),
    ("users", "enabled=false", "bob"),
    ("users", "password_expires_at=lt:2100-01-01T00:00:00Z", "bob"),
    ("users", "password_expires_at=gte:2100-01-01T00:00:00Z", "ada"),
    ("users", "idp_id=sso", "fed"),
    ("users", "unique_id=subject", "fed"),
    ("users?unique_id=subject", "protocol_id=other", ""),
    ("users?domain_id=<east>&sort_key=name", "sort_dir=desc&limit=1", "bob"),
    ("users/<ada>/groups", "name=ops", "ops"),
    ("users/<ada>/projects", "name=top", "top"),
    ("users/<ada>/projects", "enabled=false", "off"),
    ("users/<ada>/projects", "domain_id=default", "off"),
    ("users/<ada>/projects", "tags=a", "leaf top"),
    ("auth/projects", "tags=a", ""),
    ("groups", "name=ops", "ops"),
    ("groups", "domain_id=default", "guests"),
    ("groups/<ops>/users", "name=ada", "ada"),
    ("groups/<ops>/users", "enabled=false", "bob"),
    ("groups/<ops>/users", "domain_id=default", ""),
    ("groups/<ops>/users", "password_expires_at=lt:2100-01-01T00:00:00Z", "bob"),
    ("roles", "name=reader", "reader"),
    ("roles", "domain_id=<east>", "local"),
    ("role_assignments", "user.id=<bob>", "bob:east:reader"),
    ("role_assignments", "user.id=<ops>", ""),
    ("role_assignments", "group.id=<ops>", "ops:top:reader"),
    ("role_assignments", "role.id=<member>", "ada:top:member"),
    ("role_assignments", "scope.system=all", "admin:system:admin"),
    ("role_assignments", "scope.domain.id=<east>", "bob:east:reader"),
    ("role_assignments", "scope.project.id=<leaf>", "ada:leaf:service"),
    ("role_assignments", "scope.OS-INHERIT:inherited_to=projects", "ops:top:reader"),
    (
        "role_assignments?scope.project.id=<top>&user.id=<ada>",
        "include_subtree=true",
        "ada:leaf:service ada:top:member",
    ),
    ("role_assignments?scope.project.id=<top>", "effective", "ada:top:member ada:top:reader"),
    ("role_assignments?effective&user.id=<bob>", "scope.project.id=<leaf>", "bob:leaf:reader"),
    ("role_assignments?effective&scope.project.id=<top>&user.id=<bob>", "include_subtree", "bob:leaf:reader"),
    (
        "role_assignments?effective&scope.project.id=<leaf>&include_subtree",
        "user.id=<bob>",
        "bob:leaf:reader",
    ),
    (
        "role_assignments?effective",
        "scope.OS-INHERIT:inherited_to=projects",
        "ada:leaf:reader bob:leaf:reader",
    ),
    (
        "role_assignments?effective&user.id=<ada>",
        "role.id=<reader>",
        "ada:leaf:reader ada:off:reader ada:top:reader",
    ),
    ("credentials", "user_id=<ada>", "cert"),
    ("credentials", "type=note", "note"),
    ("users/<admin>/application_credentials", "name=first", "first"),
    ("users/<admin>/access_rules", "service=image", "rule-image"),
    ("users/<admin>/access_rules", "method=PUT", "rule-compute"),
    ("users/<admin>/access_rules", "path=/image", "rule-image"),
    ("OS-TRUST/trusts", "trustee_user_id=<ada>", "trust-ada"),
    ("OS-TRUST/trusts", "trustor_user_id=<ada>", ""),
    ("regions", "parent_region_id=here", "below"),
    ("services", "type=weather", "forecast"),
    ("services", "name=forecast", "forecast"),
    ("endpoints", "service_id=<forecast>", "private public"),
    ("endpoints", "region_id=below", "private"),
    ("endpoints?service_id=<forecast>", "interface=public", "public"),
    ("policies", "type=text/plain", ""),
    ("OS-EP-FILTER/endpoint_groups", "name=absent", ""),
    ("OS-FEDERATION/identity_providers", "id=sso", "sso"),
    ("OS-FEDERATION/identity_providers", "enabled=false", "retired"),
    ("registered_limits", "service_id=absent", ""),
    ("registered_limits", "region_id=below", ""),
    ("registered_limits", "resource_name=rain", ""),
    ("limits", "project_id=<top>", "of-top"),
    ("limits", "domain_id=<east>", ""),
    ("limits", "service_id=absent", ""),
    ("limits", "region_id=below", ""),
    ("limits", "resource_name=rain", ""),
];

/// A request, its body, and a JSON pointer into the response with the value there.
const FIELDS: &[(&str, &str, &str, &str)] = &[
    ("GET role_assignments?user.id=<bob>&include_names", "", "/role_assignments/0/user/domain/name", "east"),
    (
        "GET role_assignments?effective&user.id=<bob>&scope.project.id=<leaf>",
        "",
        "/role_assignments/0/links/membership",
        "http://cloud:5000/v3/groups/<ops>/users/<bob>",
    ),
    ("GET OS-FEDERATION/identity_providers/sso/protocols", "", "/protocols/0/idp_id", "sso"),
    ("GET projects/<leaf>?parents_as_ids", "", "/project/parents/<top>/<east>", "null"),
    ("GET projects/<top>?subtree_as_ids", "", "/project/subtree/<leaf>", "null"),
    (
        "POST domains",
        r#"{"domain": {"name": "x", "explicit_domain_id": "0123456789abcdef0123456789abcdef"}}"#,
        "/domain/id",
        "0123456789abcdef0123456789abcdef",
    ),
    (
        "POST users",
        r#"{"user": {"name": "x", "domain_id": null, "federated": []}}"#,
        "/user/domain_id",
        "default",
    ),
    ("POST roles", r#"{"role": {"name": "x", "options": {"immutable": null}}}"#, "/role/options", "{}"),
    ("PATCH users/<bob>", r#"{"user": {"enabled": null}}"#, "/user/enabled", "false"),
    ("PATCH projects/<leaf>", r#"{"project": {"options": {"immutable": true}}}"#, "/project/name", "leaf"),
    ("PATCH projects/<leaf>", r#"{"project": {"name": "x", "options": null}}"#, "/error/code", "403"),
    ("PUT projects/<leaf>/tags/new", "", "/error/code", "403"),
    ("PATCH domains/<west>", r#"{"domain": {"options": {"immutable": true}}}"#, "/domain/name", "west"),
    ("DELETE domains/<west>", "", "/error/code", "403"),
    ("PATCH roles/<local>", r#"{"role": {"options": {"immutable": true}}}"#, "/role/name", "local"),
    ("DELETE roles/<local>", "", "/error/code", "403"),
    ("PATCH users/<ada>", r#"{"user": {"options": {"lock_password": true}}}"#, "/user/name", "ada"),
    (
        "POST users/<ada>/password",
        r#"{"user": {"original_password": "correct horse", "password": "x"}}"#,
        "/error/message",
        "Only an administrator can change this password.",
    ),
    ("POST domains", r#"{"domain": {"name": "y", "explicit_domain_id": "<ada>"}}"#, "/error/code", "409"),
];

/// A request, its body, and the word that the 400 response names.
const REFUSED: &[(&str, &str, &str)] = &[
    ("GET users?protocol_id=openid", "", "protocol_id"),
    ("GET users?password_expires_at=soon", "", "password_expires_at"),
    ("GET users?sort_key=email", "", "email"),
    ("GET role_assignments?include_subtree", "", "include_subtree"),
    ("GET role_assignments?scope.OS-INHERIT:inherited_to=domains", "", "inherited_to"),
    ("GET role_assignments?user.id=<ada>&user.id=<bob>", "", "user.id"),
    ("DELETE auth/tokens?cascade=maybe", "", "cascade"),
    ("POST domains", r#"{"domain": {"name": "z", "explicit_domain_id": "system"}}"#, "explicit_domain_id"),
    ("POST projects", r#"{"project": {"name": "z", "is_domain": true, "domain_id": "<east>"}}"#, "domain_id"),
    ("POST projects", r#"{"project": {"name": "z", "options": {"frozen": true}}}"#, "frozen"),
    ("POST users", r#"{"user": {"name": "z", "federated": [{"idp_id": "sso"}]}}"#, "federated"),
    ("PATCH users/<bob>", r#"{"user": {"federated": [{"idp_id": "sso"}]}}"#, "federated"),
    ("PATCH users/<bob>", r#"{"user": {"default_project_id": "<east>"}}"#, "default_project_id"),
    ("PATCH users/<bob>", r#"{"user": {"options": {"immutable": true}}}"#, "immutable"),
    (
        "PATCH OS-FEDERATION/identity_providers/sso/protocols/openid",
        r#"{"protocol": {"remote_id_attribute": "Shib-Identity-Provider"}}"#,
        "remote_id_attribute",
    ),
];

/// A cloud whose records tests address by name.
pub struct Scene {
    pub cloud: Cloud,
    /// A cloud administrator's token for the project `admin`.
    pub admin: String,
    pub ids: BTreeMap<String, String>,
}

impl Scene {
    /// Knows the default roles and the user `admin`.
    pub async fn new(cloud: Cloud) -> Scene {
        let scope = json!({ "project": { "name": "admin", "domain": { "id": "default" } } });
        let login = cloud.login("admin", PASSWORD, scope).await;
        let mut scene = Scene { cloud, admin: login.token.unwrap(), ids: BTreeMap::new() };
        for role in scene.send("GET roles", "").await.body["roles"].as_array().unwrap() {
            let name = role["name"].as_str().unwrap();
            scene.note(if name == "admin" { "admin-role" } else { name }, &role["id"]);
        }
        scene.note("admin", &login.body["token"]["user"]["id"]);
        scene.note("admin-project", &login.body["token"]["project"]["id"]);
        scene
    }

    fn note(&mut self, name: &str, id: &Value) {
        self.ids.insert(name.into(), id.as_str().unwrap().into());
    }

    pub fn with_ids(&self, text: &str) -> String {
        self.ids.iter().fold(text.to_owned(), |text, (name, id)| text.replace(&format!("<{name}>"), id))
    }

    /// Sends `METHOD path` with a JSON body, which may be empty.
    pub async fn send_as(&self, token: &str, request: &str, body: &str) -> Answer {
        let (method, path) = request.split_once(' ').unwrap();
        let body =
            if body.is_empty() { Value::Null } else { serde_json::from_str(&self.with_ids(body)).unwrap() };
        let method: Method = method.parse().unwrap();
        self.cloud.ask(method, &self.with_ids(&format!("/v3/{path}")), token, body).await
    }

    async fn send(&self, request: &str, body: &str) -> Answer {
        self.send_as(&self.admin, request, body).await
    }

    /// Sends a PUT that must succeed.
    pub async fn put(&self, path: &str, body: &str) {
        let response = self.send(&format!("PUT {path}"), body).await;
        assert!(response.status.is_success(), "{path}: {response:?}");
    }

    /// Creates a record of this name in a collection.
    pub async fn create_as(&mut self, token: &str, path: &str, name: &str, mut fields: Value) {
        let kind = path.rsplit('/').next().unwrap().replace("ies", "y");
        let kind = kind.trim_end_matches('s');
        fields["name"] = name.into();
        let made = self.send_as(token, &format!("POST {path}"), &json!({ kind: fields }).to_string()).await;
        assert_eq!(made.status, StatusCode::CREATED, "{name}: {made:?}");
        self.note(name, &made.body[kind]["id"]);
    }

    pub async fn create(&mut self, path: &str, name: &str, fields: Value) {
        self.create_as(&self.admin.clone(), path, name, fields).await;
    }

    /// Creates a limit on a project. The service `forecast` must exist.
    pub async fn limit(&mut self, name: &str, project: &str) {
        let resource = json!({ "service_id": "<forecast>", "resource_name": "storms" });
        let (mut registered, mut limit) = (resource.clone(), resource);
        registered["default_limit"] = 1.into();
        limit["resource_limit"] = 2.into();
        limit["project_id"] = project.into();
        self.send("POST registered_limits", &json!({ "registered_limits": [registered] }).to_string()).await;
        let made = self.send("POST limits", &json!({ "limits": [limit] }).to_string()).await;
        self.note(name, &made.body["limits"][0]["id"]);
    }

    /// The sorted names in a list.
    pub async fn names(&self, token: &str, path: &str) -> String {
        let list = self.send_as(token, &format!("GET {path}"), "").await;
        assert_eq!(list.status, StatusCode::OK, "{path}: {list:?}");
        let name = |record: &Value| {
            let id = record["id"].as_str()?;
            let known = self.ids.iter().find(|(_, known)| *known == id).map(|(name, _)| name.as_str());
            let name = record["name"].as_str().or(known).unwrap_or(id);
            Some(name.trim_end_matches("-role").to_owned())
        };
        let entry = |entry: &Value| {
            name(entry).unwrap_or_else(|| {
                let actor = name(&entry["user"]).or(name(&entry["group"])).unwrap();
                let place = name(&entry["scope"]["project"]).or(name(&entry["scope"]["domain"]));
                format!("{actor}:{}:{}", place.as_deref().unwrap_or("system"), name(&entry["role"]).unwrap())
            })
        };
        let entries = list.body.as_object().unwrap().values().find_map(Value::as_array).unwrap();
        let mut names: Vec<String> = entries.iter().map(entry).collect();
        names.sort();
        names.join(" ")
    }
}

async fn add_people(scene: &mut Scene) {
    for (path, name, fields) in [
        ("domains", "east", json!({})),
        ("domains", "west", json!({ "enabled": false })),
        ("projects", "top", json!({ "domain_id": "<east>", "tags": ["a", "b"] })),
        ("projects", "leaf", json!({ "parent_id": "<top>", "tags": ["a"] })),
        ("projects", "off", json!({ "enabled": false, "tags": ["c"] })),
        ("users", "ada", json!({ "domain_id": "<east>", "password": PASSWORD })),
        ("users", "bob", json!({ "domain_id": "<east>", "enabled": false })),
        ("groups", "ops", json!({ "domain_id": "<east>" })),
        ("groups", "guests", json!({})),
        ("roles", "local", json!({ "domain_id": "<east>" })),
    ] {
        scene.create(path, name, fields).await;
    }
    for path in [
        "groups/<ops>/users/<ada>",
        "groups/<ops>/users/<bob>",
        "groups/<guests>/users/<ada>",
        "projects/<top>/users/<ada>/roles/<member>",
        "projects/<leaf>/users/<ada>/roles/<service>",
        "projects/<off>/users/<ada>/roles/<reader>",
        "domains/<east>/users/<bob>/roles/<reader>",
        "OS-INHERIT/projects/<top>/groups/<ops>/roles/<reader>/inherited_to_projects",
    ] {
        scene.put(path, "").await;
    }
    let rules =
        r#"{"mapping": {"rules": [{"remote": [{"type": "sub"}], "local": [{"user": {"name": "{0}"}}]}]}}"#;
    scene.put("OS-FEDERATION/mappings/all", rules).await;
    for (id, enabled) in [("sso", true), ("retired", false)] {
        let provider = json!({ "identity_provider": { "enabled": enabled, "domain_id": "default" } });
        scene.put(&format!("OS-FEDERATION/identity_providers/{id}"), &provider.to_string()).await;
    }
    let protocol = r#"{"protocol": {"mapping_id": "all", "remote_id_attribute": "HTTP_OIDC_ISS"}}"#;
    scene.put("OS-FEDERATION/identity_providers/sso/protocols/openid", protocol).await;
    // The rows of a federated login, and password expiries in 2001 and 2128.
    let fed = hex::encode(Sha256::digest("sso\0openid\0subject"));
    let mut db = scene.cloud.db.write().await.unwrap();
    for (sql, id) in [
        (
            "INSERT INTO users (id, name, domain_id, enabled, options, extra) VALUES ($1, 'fed', 'default', 1, '{}', '{}')",
            &fed,
        ),
        ("INSERT INTO federated_users (user_id, idp_id) VALUES ($1, 'sso')", &fed),
        ("UPDATE users SET password_expires_at = 1000000000000000 WHERE id = $1", &scene.ids["bob"]),
        ("UPDATE users SET password_expires_at = 5000000000000000 WHERE id = $1", &scene.ids["ada"]),
    ] {
        execute(&mut db, sql, values![id]).await.unwrap();
    }
    db.commit().await.unwrap();
}

async fn add_the_rest(scene: &mut Scene) {
    scene.put("regions/below", r#"{"region": {"parent_region_id": "here"}}"#).await;
    let rule = |service: &str, method| json!({ "service": service, "method": method, "path": format!("/{service}") });
    let endpoint = |interface, region| json!({ "service_id": "<forecast>", "interface": interface, "region_id": region, "url": "http://x" });
    let trust = |trustee| {
        json!({
            "trustor_user_id": "<admin>", "trustee_user_id": trustee, "impersonation": false,
            "project_id": "<admin-project>", "roles": [{ "name": "reader" }],
        })
    };
    for (path, name, fields) in [
        ("credentials", "cert", json!({ "user_id": "<ada>", "type": "cert", "blob": "" })),
        ("credentials", "note", json!({ "user_id": "<bob>", "type": "note", "blob": "" })),
        ("users/<admin>/application_credentials", "first", json!({ "access_rules": [rule("image", "GET")] })),
        (
            "users/<admin>/application_credentials",
            "second",
            json!({ "access_rules": [rule("compute", "PUT")] }),
        ),
        ("OS-TRUST/trusts", "trust-ada", trust("<ada>")),
        ("OS-TRUST/trusts", "trust-bob", trust("<bob>")),
        ("services", "forecast", json!({ "type": "weather" })),
        ("endpoints", "public", endpoint("public", "here")),
        ("endpoints", "private", endpoint("internal", "below")),
        ("policies", "policy", json!({ "type": "application/json", "blob": "{}" })),
        ("OS-EP-FILTER/endpoint_groups", "near", json!({ "filters": { "region_id": "here" } })),
    ] {
        scene.create(path, name, fields).await;
    }
    for rule in
        scene.send("GET users/<admin>/access_rules", "").await.body["access_rules"].as_array().unwrap()
    {
        scene.note(&format!("rule-{}", rule["service"].as_str().unwrap()), &rule["id"]);
    }
    scene.limit("of-top", "<top>").await;
    scene.limit("of-leaf", "<leaf>").await;
}

#[tokio::test]
async fn each_input_takes_effect_or_is_refused() {
    on_each_cloud(async |cloud| {
        let mut scene = Scene::new(cloud).await;
        add_people(&mut scene).await;
        add_the_rest(&mut scene).await;
        for (list, parameters, expected) in FILTERS {
            let filtered = format!("{list}{}{parameters}", if list.contains('?') { '&' } else { '?' });
            assert_eq!(scene.names(&scene.admin, &filtered).await, *expected, "{filtered}");
            assert_ne!(scene.names(&scene.admin, list).await, *expected, "{filtered} proves nothing");
        }
        for (request, body, pointer, expected) in FIELDS {
            let response = scene.send(request, body).await.body;
            let found = response.pointer(&scene.with_ids(pointer));
            let found = found.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            assert_eq!(found, Some(scene.with_ids(expected)), "{request} {body}: {response}");
        }
        for (request, body, word) in REFUSED {
            let response = scene.send(request, body).await;
            assert_eq!(response.status, StatusCode::BAD_REQUEST, "{request} {body}: {response:?}");
            assert!(response.body["error"]["message"].as_str().unwrap().contains(word), "{response:?}");
        }
    })
    .await;
}

//! Domain boundaries: what a domain's reader sees, and what its manager can and cannot do.

use http::{Method, StatusCode};
use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::{Value, json};

use crate::cloud::{PASSWORD, on_each_cloud};
use crate::inputs::Scene;

async fn login(scene: &Scene, user: &str, kind: &str, place: &str) -> String {
    let identity =
        json!({ "methods": ["password"], "password": { "user": { "id": user, "password": PASSWORD } } });
    let body = json!({ "auth": { "identity": identity, "scope": { kind: { "id": place } } } });
    scene.send_as("", "POST auth/tokens", &body.to_string()).await.token.unwrap()
}

/// A domain with one record of each kind, all with names that start with `side`.
async fn add_domain(scene: &mut Scene, side: &str) {
    let id = |kind: &str| format!("<{side}-{kind}>");
    let in_domain = json!({ "domain_id": id("domain") });
    for (path, kind, fields) in [
        ("domains", "domain", json!({})),
        ("projects", "project", json!({ "domain_id": id("domain"), "tags": [format!("{side}-tag")] })),
        ("projects", "child", json!({ "parent_id": id("project") })),
        ("users", "user", json!({ "domain_id": id("domain"), "password": PASSWORD })),
        ("groups", "group", in_domain.clone()),
        ("roles", "custom", in_domain),
        ("credentials", "secret", json!({ "user_id": id("user"), "type": "cert", "blob": "" })),
    ] {
        scene.create(path, &format!("{side}-{kind}"), fields).await;
    }
    scene.put(&format!("roles/{}/implies/<reader>", id("custom")), "").await;
    scene.limit(&format!("{side}-limit"), &id("project")).await;
}

/// Every membership, assignment and delegation that can link a record of `from` with one of `to`.
async fn link(scene: &mut Scene, from: &str, to: &str) {
    let (user, group) = (format!("users/<{from}-user>"), format!("groups/<{from}-group>"));
    scene.put(&format!("groups/<{to}-group>/{user}"), "").await;
    for actor in [&user, &group] {
        scene.put(&format!("system/{actor}/roles/<reader>"), "").await;
        for place in [format!("projects/<{to}-project>"), format!("domains/<{to}-domain>")] {
            scene.put(&format!("{place}/{actor}/roles/<member>"), "").await;
            scene.put(&format!("OS-INHERIT/{place}/{actor}/roles/<member>/inherited_to_projects"), "").await;
        }
    }
    scene.put(&format!("domains/<{to}-domain>/users/<{to}-user>/roles/<{from}-custom>"), "").await;
    let (user, project) = (format!("<{from}-user>"), format!("<{to}-project>"));
    let token = login(scene, &user, "project", &project).await;
    let trust = json!({
        "trustor_user_id": user, "trustee_user_id": format!("<{to}-user>"), "project_id": project,
        "impersonation": false, "roles": [{ "name": "member" }],
    });
    scene.create_as(&token, "OS-TRUST/trusts", &format!("{from}-trust-{to}"), trust).await;
    let credentials = format!("users/{user}/application_credentials");
    scene.create_as(&token, &credentials, &format!("{from}-program-{to}"), json!({})).await;
}

/// The path with every combination of records in the places of its parameters.
fn paths(scene: &Scene, pattern: &str) -> Vec<String> {
    let mut paths = vec![String::new()];
    let mut collection = "";
    for segment in pattern.split('/').skip(1) {
        let kinds: &[&str] = match collection {
            _ if !segment.starts_with('{') => &[],
            "domains" => &["domain"],
            "projects" => &["project", "child", "domain"],
            "users" => &["user"],
            "groups" => &["group"],
            "roles" | "implies" => &["custom", "member"],
            "credentials" => &["secret"],
            "limits" => &["limit"],
            "trusts" => &["trust"],
            "application_credentials" => &["program"],
            _ => &["user"],
        };
        let ids = scene.ids.iter().filter(|(name, _)| name.split('-').any(|word| kinds.contains(&word)));
        let ids = ids.filter(|(name, _)| !name.starts_with("admin")).map(|(_, id)| id.as_str());
        let choices: Vec<&str> = if kinds.is_empty() { vec![segment] } else { ids.collect() };
        paths =
            paths.iter().flat_map(|path| choices.iter().map(move |one| format!("{path}/{one}"))).collect();
        collection = segment;
    }
    paths
}

/// Sent to every route that the reader may call.
const QUERIES: [&str; 14] = [
    "include_names&parents_as_ids&subtree_as_ids",
    "include_names&effective&parents_as_list&subtree_as_list&include_limits",
    "is_domain=true",
    "domain_id=<alien-domain>",
    "domain_id=<home-domain>&domain_id=<alien-domain>",
    "domain_id__startswith=<alien-domain>",
    "id=<alien-domain>",
    "parent_id=<alien-project>&project_id=<alien-project>",
    "user_id=<alien-user>&trustor_user_id=<alien-user>",
    "include_names&user.id=<home-user>",
    "include_names&effective&user.id=<alien-user>",
    "include_names&scope.system=all",
    "include_names&include_subtree&scope.project.id=<home-project>",
    "include_names&include_subtree&effective&scope.project.id=<alien-project>",
];

#[tokio::test]
async fn no_route_shows_a_domain_reader_anything_of_another_domain() {
    on_each_cloud(async |cloud| {
        let mut scene = Scene::new(cloud).await;
        scene.create("services", "forecast", json!({ "type": "weather" })).await;
        add_domain(&mut scene, "home").await;
        add_domain(&mut scene, "alien").await;
        for (from, to) in [("home", "home"), ("alien", "alien"), ("home", "alien"), ("alien", "home")] {
            link(&mut scene, from, to).await;
        }
        scene.create("users", "auditor", json!({ "domain_id": "<home-domain>", "password": PASSWORD })).await;
        scene.put("domains/<home-domain>/users/<auditor>/roles/<reader>", "").await;
        let reader = login(&scene, "<auditor>", "domain", "<home-domain>").await;
        let subject = login(&scene, "<alien-user>", "project", "<alien-project>").await;
        let foreign = scene.ids.iter().filter(|(name, _)| name.contains("alien"));
        let foreign: Vec<&str> = foreign.map(|(_, id)| id.as_str()).chain(["alien"]).collect();
        let is_shown = async |path: &str| {
            let path = scene.with_ids(path);
            let response = scene.cloud.ask_about(Method::GET, &path, (&reader, &subject), Value::Null).await;
            assert!(!response.status.is_server_error(), "{path}: {response:?}");
            let text = response.body.to_string();
            // An error may repeat an ID from the request.
            let is_echo = |word: &str| !response.status.is_success() && path.contains(word);
            let leak = foreign.iter().find(|word| text.contains(**word) && !is_echo(word));
            assert_eq!(leak, None, "{path}: {text}");
            response.status == StatusCode::OK
        };
        let routes = kodiak_identity::routes();
        for route in routes.table().iter().filter(|route| route.method == Method::GET) {
            // This one shows the cloud's password policy, and repeats the requested domain ID.
            for path in paths(&scene, route.path).iter().filter(|path| !path.contains("security_compliance"))
            {
                if is_shown(path).await {
                    for query in QUERIES {
                        is_shown(&format!("{path}?{query}")).await;
                    }
                }
            }
        }
        for (path, expected) in [
            ("domains", "home-domain"),
            ("groups/<home-group>/users", "home-user"),
            ("users/<home-user>/groups", "home-group"),
            ("users/<home-user>/projects", "home-child home-project"),
            ("roles?domain_id=<home-domain>", "home-custom"),
            ("role_assignments?role.id=<reader>", "auditor:home-domain:reader"),
            (
                "role_assignments?effective&role.id=<member>&scope.project.id=<home-child>",
                "home-user:home-child:member",
            ),
        ] {
            assert_eq!(scene.names(&reader, path).await, expected, "{path}");
        }
        for path in ["users?marker=<alien-user>", "groups/<home-group>/users?marker=<alien-user>"] {
            assert_eq!(
                scene.send_as(&reader, &format!("GET {path}"), "").await.status,
                StatusCode::BAD_REQUEST
            );
        }
    })
    .await;
}

const RESET: &str = r#"{"user": {"password": "taken"}}"#;
const DISABLE: &str = r#"{"user": {"enabled": false}}"#;

/// What the manager of `home` sends, in order, and the status of the response.
const MANAGER: &[(&str, &str, u16)] = &[
    ("GET domains?name=home", "", 200),
    ("GET roles/member", "", 404),
    ("PUT groups/<team>/users/<hire>", "", 204),
    ("PUT projects/<lab>/groups/<team>/roles/<member>", "", 204),
    ("PUT OS-INHERIT/domains/<home>/users/<hire>/roles/<manager>/inherited_to_projects", "", 204),
    ("GET role_assignments?scope.project.id=<lab>&include_subtree", "", 200),
    ("PATCH users/<hire>", RESET, 200),
    ("PATCH groups/<team>", r#"{"group": {"name": "crew"}}"#, 200),
    ("PATCH projects/<lab>", r#"{"project": {"description": "x"}}"#, 200),
    ("PUT projects/<lab>/tags/blue", "", 201),
    ("DELETE projects/<lab>/groups/<team>/roles/<member>", "", 204),
    ("DELETE groups/<team>/users/<hire>", "", 204),
    // Higher roles.
    ("PUT domains/<home>/users/<boss>/roles/<admin-role>", "", 403),
    ("PUT projects/<lab>/users/<boss>/roles/<service>", "", 403),
    ("PUT groups/<admins>/users/<boss>", "", 403),
    ("PATCH groups/<admins>", r#"{"group": {"name": "everyone"}}"#, 403),
    ("DELETE groups/<admins>/users/<chief>", "", 403),
    ("DELETE groups/<admins>", "", 403),
    ("PATCH users/<chief>", RESET, 403),
    ("PATCH users/<chief>", DISABLE, 403),
    ("PATCH users/<operator>", RESET, 403),
    ("DELETE users/<operator>", "", 403),
    // Access elsewhere can be ended, but not taken over.
    ("PATCH users/<guest>", RESET, 403),
    ("PATCH users/<deputy>", RESET, 403),
    ("PATCH users/<delegate>", RESET, 403),
    ("PATCH users/<federated>", RESET, 403),
    ("PATCH users/<former>", RESET, 200),
    ("PATCH users/<federated>", DISABLE, 200),
    ("PATCH users/<guest>", DISABLE, 200),
    ("DELETE users/<deputy>", "", 204),
    // The domain itself, and other domains.
    ("PATCH domains/<home>", r#"{"domain": {"name": "x"}}"#, 403),
    ("PATCH projects/<home>", r#"{"project": {"name": "x"}}"#, 403),
    ("PUT projects/<home>/tags/x", "", 403),
    ("POST projects", r#"{"project": {"name": "x", "is_domain": true}}"#, 403),
    ("POST projects", r#"{"project": {"name": "x", "domain_id": "<home>", "parent_id": "<far>"}}"#, 403),
    ("PUT projects/<far>/users/<boss>/roles/<member>", "", 403),
    ("PUT groups/<team>/users/<admin>", "", 403),
    ("DELETE users/<hire>", "", 204),
    ("DELETE groups/<team>", "", 204),
    ("DELETE projects/<lab>", "", 204),
];

/// The same for an administrator of the domain that holds the cloud's administrators.
const DEFAULT_DOMAIN_ADMIN: &[(&str, &str, u16)] = &[
    ("PUT projects/<far>/users/<local>/roles/<admin-role>", "", 204),
    ("PUT projects/<admin-project>/users/<local>/roles/<admin-role>", "", 403),
    ("PUT projects/<admin-project>/users/<local>/roles/<member>", "", 403),
    ("PUT OS-INHERIT/domains/default/users/<local>/roles/<admin-role>/inherited_to_projects", "", 403),
    ("DELETE projects/<admin-project>/users/<admin>/roles/<admin-role>", "", 403),
    ("PATCH projects/<admin-project>", r#"{"project": {"name": "former"}}"#, 403),
    ("PATCH projects/<far>", r#"{"project": {"name": "admin"}}"#, 403),
    ("DELETE projects/<admin-project>", "", 403),
    ("PUT projects/<admin-project>/tags", r#"{"tags": ["x"]}"#, 403),
    ("PUT projects/<admin-project>/tags/x", "", 403),
    ("DELETE projects/<admin-project>/tags/x", "", 403),
    ("DELETE projects/<admin-project>/tags", "", 403),
    ("PATCH users/<admin>", RESET, 403),
    ("PATCH users/<second>", RESET, 403),
];

/// As in Keystone, the ID is an attribute of the user.
#[tokio::test]
async fn a_domain_reader_sees_only_the_id_of_a_default_project_in_another_domain() {
    on_each_cloud(async |cloud| {
        let mut scene = Scene::new(cloud).await;
        scene.create("domains", "home", json!({})).await;
        scene.create("projects", "far", json!({})).await;
        scene
            .create("users", "visitor", json!({ "domain_id": "<home>", "default_project_id": "<far>" }))
            .await;
        scene.create("users", "auditor", json!({ "domain_id": "<home>", "password": PASSWORD })).await;
        scene.put("domains/<home>/users/<auditor>/roles/<reader>", "").await;
        let reader = login(&scene, "<auditor>", "domain", "<home>").await;
        let shown = scene.send_as(&reader, "GET users/<visitor>", "").await;
        assert_eq!(shown.body["user"]["default_project_id"], scene.with_ids("<far>"));
        assert_eq!(scene.send_as(&reader, "GET projects/<far>", "").await.status, StatusCode::FORBIDDEN);
    })
    .await;
}

#[tokio::test]
async fn a_domain_manager_runs_the_domain_and_gains_nothing_more() {
    on_each_cloud(async |cloud| {
        let mut scene = Scene::new(cloud).await;
        scene.create("domains", "home", json!({})).await;
        scene.create("projects", "far", json!({})).await;
        scene.create("groups", "admins", json!({ "domain_id": "<home>" })).await;
        for user in ["boss", "chief", "operator", "guest", "deputy", "delegate", "former", "federated"] {
            scene.create("users", user, json!({ "domain_id": "<home>", "password": PASSWORD })).await;
        }
        for user in ["local", "second"] {
            scene.create("users", user, json!({ "password": PASSWORD })).await;
        }
        let trust = |trustor: &str, trustee: &str| {
            json!({
                "trustor_user_id": trustor, "trustee_user_id": trustee, "project_id": "<admin-project>",
                "impersonation": false, "allow_redelegation": true, "roles": [{ "name": "admin" }],
            })
        };
        scene.create("OS-TRUST/trusts", "trust", trust("<admin>", "<deputy>")).await;
        scene.create("OS-TRUST/trusts", "expired", trust("<admin>", "<former>")).await;
        let deputy = login(&scene, "<deputy>", "OS-TRUST:trust", "<trust>").await;
        scene.create_as(&deputy, "OS-TRUST/trusts", "redelegated", trust("<deputy>", "<delegate>")).await;
        let mut db = scene.cloud.db.write().await.unwrap();
        for (sql, name) in [
            ("UPDATE trusts SET expires_at = 1 WHERE id = $1", "expired"),
            ("INSERT INTO federated_users (user_id, idp_id) VALUES ($1, 'sso')", "federated"),
        ] {
            assert_eq!(execute(&mut db, sql, values![scene.ids[name]]).await.unwrap(), 1);
        }
        db.commit().await.unwrap();
        for path in [
            "domains/<home>/users/<boss>/roles/<manager>",
            "domains/<home>/groups/<admins>/roles/<admin-role>",
            "groups/<admins>/users/<chief>",
            "system/users/<operator>/roles/<reader>",
            "projects/<far>/users/<guest>/roles/<member>",
            "domains/default/users/<local>/roles/<admin-role>",
            "projects/<admin-project>/users/<second>/roles/<admin-role>",
        ] {
            scene.put(path, "").await;
        }
        let manager = login(&scene, "<boss>", "domain", "<home>").await;
        scene.create_as(&manager, "users", "hire", json!({})).await;
        scene.create_as(&manager, "groups", "team", json!({})).await;
        scene.create_as(&manager, "projects", "lab", json!({ "parent_id": "<home>" })).await;
        let local = login(&scene, "<local>", "domain", "default").await;
        for (token, requests) in [(&manager, MANAGER), (&local, DEFAULT_DOMAIN_ADMIN)] {
            for (request, body, status) in requests {
                let response = scene.send_as(token, request, body).await;
                assert_eq!(response.status.as_u16(), *status, "{request} {body}: {response:?}");
            }
        }
    })
    .await;
}

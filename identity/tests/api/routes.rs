//! Every route, tried by everybody who has no right to it.

use crate::cloud::{Cloud, PASSWORD, on_each_cloud};
use http::StatusCode;
use kodiak_service::routes::Route;
use serde_json::{Value, json};

/// Served without a token.
const OPEN: [&str; 9] = [
    "GET /",
    "GET /v3",
    "GET /v3/OS-FEDERATION/identity_providers/{id}/protocols/{protocol}/auth",
    "POST /v3/OS-FEDERATION/identity_providers/{id}/protocols/{protocol}/auth",
    "POST /v3/OS-OAUTH1/access_token",
    "POST /v3/OS-OAUTH1/request_token",
    "POST /v3/OS-OAUTH2/token",
    "POST /v3/auth/tokens",
    "POST /v3/users/{id}/password",
];
/// For everybody who is logged in. Whatever is added here says something to all users of the cloud.
const FOR_ALL: [&str; 18] = [
    "GET /v3/auth/catalog",
    "GET /v3/auth/projects",
    "GET /v3/auth/domains",
    "GET /v3/auth/system",
    // That of their token.
    "GET /v3/domains",
    "GET /v3/roles",
    "GET /v3/roles/{id}",
    // Those within their token's domain.
    "GET /v3/role_assignments",
    "GET /v3/regions",
    "GET /v3/regions/{id}",
    "GET /v3/registered_limits",
    "GET /v3/registered_limits/{id}",
    "GET /v3/limits/model",
    // Those of what they act on.
    "GET /v3/limits",
    "GET /v3/domains/{id}/config/security_compliance",
    "GET /v3/domains/{id}/config/security_compliance/{option}",
    // Their own.
    "GET /v3/credentials",
    "PUT /v3/OS-OAUTH1/authorize/{request_token}",
];

fn name(route: &Route) -> String {
    format!("{} {}", route.method, route.path)
}

/// The route's path with things of somebody else in the places of its names.
async fn path(cloud: &Cloud, admin: &str, route: &Route, made: &[(&str, String)]) -> String {
    let first = async |plural: &str, filter: &str| {
        let found = cloud.get(&format!("/v3/{plural}{filter}"), admin).await.body;
        found[plural][0]["id"].as_str().unwrap_or("none").to_owned()
    };
    let plural = route.path.split('/').nth(2).unwrap_or_default();
    let filter = match plural {
        "users" | "projects" => "?name=admin",
        "domains" => "?name=Default",
        _ => "",
    };
    let mut path = route.path.to_owned();
    for (name, id) in made {
        path = path.replace(name, id);
    }
    if !path.contains('{') && plural != "roles" {
        path.push_str("?domain_id=default");
    }
    for (name, plural, filter) in [
        ("{id}", plural, filter),
        ("{user}", "users", "?name=admin"),
        ("{group}", "groups", ""),
        ("{project}", "projects", "?name=admin"),
        ("{domain}", "domains", "?name=Default"),
        ("{role}", "roles", "?name=reader"),
        ("{access}", "credentials", ""),
    ] {
        if path.contains(name) {
            path = path.replace(name, &first(plural, filter).await);
        }
    }
    path
}

#[tokio::test]
async fn no_route_lets_anybody_in_who_has_no_right() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        cloud.make(&admin, "groups", "group", json!({ "name": "others" })).await;
        let users = cloud.get("/v3/users?name=admin", &admin).await.body;
        let secret = json!({ "type": "t", "blob": "", "user_id": users["users"][0]["id"] });
        cloud.make(&admin, "credentials", "credential", secret).await;
        let domain = cloud.make(&admin, "domains", "domain", json!({ "name": "d" })).await;
        let project = json!({ "name": "p", "domain_id": domain });
        let project = cloud.make(&admin, "projects", "project", project).await;
        let delegations = delegations(&cloud).await;
        let mut askers = Vec::new();
        for (user, role) in [("member", "member"), ("boss", "admin")] {
            let user_id = json!({ "name": user, "password": PASSWORD });
            let user_id = cloud.make(&admin, "users", "user", user_id).await;
            cloud.grant(&admin, &format!("projects/{project}/users/{user_id}"), role).await;
            cloud.grant(&admin, &format!("domains/{domain}/users/{user_id}"), role).await;
            for scope in [
                json!({ "project": { "id": project } }),
                json!({ "domain": { "id": domain } }),
                json!("unscoped"),
            ] {
                let token = cloud.login(user, PASSWORD, scope.clone()).await.token.unwrap();
                askers.push((format!("{role} of {scope}"), token));
            }
        }
        // One bit of the seal is another one; the last character alone may say nothing.
        let (head, tail) = admin.split_at(admin.len() - 8);
        let other = if tail.starts_with('A') { 'B' } else { 'A' };
        let forged = format!("{head}{other}{}", &tail[1..]);
        let mut open = Vec::new();
        let mut for_all = Vec::new();
        for route in kodiak_identity::routes().table() {
            let path = path(&cloud, &admin, route, &delegations).await;
            if route.rule.is_none() {
                open.push(name(route));
                continue;
            }
            for nobody in ["", "x", &forged] {
                let answer = cloud.ask(route.method.clone(), &path, nobody, Value::Null).await;
                assert_eq!(answer.status, StatusCode::UNAUTHORIZED, "{} with {nobody:?}", name(route));
            }
            let mut passed = 0;
            for (who, token) in &askers {
                let subject = (token.as_str(), admin.as_str());
                let answer = cloud.ask_about(route.method.clone(), &path, subject, body(route)).await;
                passed += usize::from(answer.status != StatusCode::FORBIDDEN);
                let all = FOR_ALL.contains(&name(route).as_str());
                assert!(
                    all || answer.status == StatusCode::FORBIDDEN,
                    "{who}: {} {path} {answer:?}",
                    route.method
                );
            }
            if passed > 0 {
                for_all.push(name(route));
            }
        }
        open.sort();
        assert_eq!(open, OPEN);
        assert_eq!(for_all, FOR_ALL);
    })
    .await;
}

/// What the administrator has given away.
async fn delegations(cloud: &Cloud) -> Vec<(&'static str, String)> {
    let login = cloud.login(
        "admin",
        PASSWORD,
        json!({ "project": { "name": "admin", "domain": { "id": "default" } } }),
    );
    let login = login.await;
    let (token, says) = (login.token.unwrap(), &login.body["token"]);
    let user = says["user"]["id"].as_str().unwrap();
    let rule = json!({ "service": "identity", "method": "GET", "path": "/v3/users" });
    let credential = json!({ "name": "c", "access_rules": [rule] });
    let credentials = format!("users/{user}/application_credentials");
    let credential = cloud.make(&token, &credentials, "application_credential", credential).await;
    let rules = cloud.get(&format!("/v3/users/{user}/access_rules"), &token).await.body;
    let trust = json!({
        "trustor_user_id": user, "trustee_user_id": user, "impersonation": true,
        "project_id": says["project"]["id"], "roles": [{ "name": "reader" }],
    });
    let trust = cloud.make(&token, "OS-TRUST/trusts", "trust", trust).await;
    let rule = rules["access_rules"][0]["id"].as_str().unwrap().to_owned();
    vec![("{credential}", credential), ("{access_rule}", rule), ("{trust}", trust)]
}

/// Enough of a body for a handler to look at rights: things of the default domain, where none of them has any.
fn body(route: &Route) -> Value {
    let kind = route.path.split('/').nth(2).unwrap_or_default().trim_end_matches('s');
    let attributes = json!({
        "name": "n", "domain_id": "default", "type": "t", "interface": "public", "url": "http://x", "service_id": "s",
        "user_id": "somebody", "blob": "",
    });
    match route.method.as_str() {
        "POST" | "PATCH" => json!({
            kind: attributes,
            "tenant_id": "t",
            "application_credential": { "name": "n" },
            "trust": { "trustor_user_id": "x", "trustee_user_id": "x", "impersonation": true },
        }),
        "PUT" => json!({ "tags": [] }),
        _ => Value::Null,
    }
}

#[test]
fn every_rule_that_a_route_names_exists_and_each_rule_is_used() {
    let policy = kodiak_identity::policy(&Default::default()).unwrap();
    let rules: Vec<&str> = policy.names().filter(|name| name.starts_with("identity:")).collect();
    let routes = kodiak_identity::routes();
    let mut named: Vec<&str> = routes.table().iter().filter_map(|route| route.rule).collect();
    named.sort_unstable();
    named.dedup();
    assert_eq!(named, rules);
}

//! Pages and filters over many users. `bench/identity/timing` measures the same queries.

use std::collections::BTreeSet;

use http::{Method, StatusCode};
use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::{Value, json};

use crate::cloud::{Cloud, on_each_cloud};

const USERS: i64 = 100_000;
const PAGE: i64 = 1_000;

async fn fill(cloud: &Cloud, admin: &str, (name, users): (&str, i64)) -> String {
    let domain = cloud.make(admin, "domains", "domain", json!({ "name": name })).await;
    let mut db = cloud.db.write().await.unwrap();
    let many = "WITH RECURSIVE numbers (number) AS (
            SELECT $1 UNION ALL SELECT number - 1 FROM numbers WHERE number > 1)
        INSERT INTO users (id, name, domain_id, enabled, options, extra)
        SELECT $3 || '-' || number, 'user-' || number, $2, 1, '{}', '{}' FROM numbers";
    assert_eq!(execute(&mut db, many, values![users, domain, name]).await.unwrap(), users as u64);
    // PostgreSQL does that by itself, within a minute.
    execute(&mut db, "ANALYZE users", values![]).await.unwrap();
    db.commit().await.unwrap();
    domain
}

#[tokio::test]
async fn many_users_are_paged_and_filtered() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let few = fill(&cloud, &admin, ("few", PAGE)).await;
        let many = fill(&cloud, &admin, ("many", USERS)).await;
        for (query, expected) in [
            (format!("domain_id={few}"), PAGE),
            (format!("domain_id={many}&limit={PAGE}"), PAGE),
            (format!("domain_id={many}&limit={PAGE}&marker=many-50000"), PAGE),
            (format!("limit={PAGE}&marker=many-50000"), PAGE),
            ("name=user-77777".to_owned(), 1),
            (format!("domain_id={many}&name=user-77777"), 1),
        ] {
            let page = cloud.get(&format!("/v3/users?{query}"), &admin).await;
            assert_eq!(page.status, StatusCode::OK);
            assert_eq!(page.body["users"].as_array().unwrap().len() as i64, expected, "{query}");
        }
    })
    .await;
}

#[tokio::test]
async fn a_long_list_of_role_assignments_is_complete() {
    const COUNT: i64 = 10_050;
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let domain = fill(&cloud, &admin, ("many", COUNT)).await;
        let project =
            cloud.make(&admin, "projects", "project", json!({ "name": "p", "domain_id": domain })).await;
        let role = cloud.make(&admin, "roles", "role", json!({ "name": "r" })).await;
        let mut db = cloud.db.write().await.unwrap();
        let grant = "INSERT INTO assignments (actor, is_group, place, role_id, inherited)
            SELECT id, 0, $1, $2, 0 FROM users WHERE domain_id = $3";
        execute(&mut db, grant, values![project, role, domain]).await.unwrap();
        // One user inherits the role on more projects than one batch holds.
        let projects = "INSERT INTO projects
            (id, name, domain_id, parent_id, description, enabled, is_domain, tags, options, extra)
            SELECT 'p' || id, name, $1, $1, '', 1, 0, '[]', '{}', '{}' FROM users WHERE domain_id = $1";
        execute(&mut db, projects, values![domain]).await.unwrap();
        db.commit().await.unwrap();
        let inherited =
            format!("/v3/OS-INHERIT/domains/{domain}/users/many-1/roles/{role}/inherited_to_projects");
        assert!(cloud.ask(Method::PUT, &inherited, &admin, Value::Null).await.status.is_success());
        for (query, expected) in [
            (String::new(), COUNT + 3),
            (format!("role.id={role}"), COUNT + 1),
            (format!("scope.project.id={project}"), COUNT),
            ("effective&user.id=many-1".to_owned(), COUNT + 1),
        ] {
            let list = cloud.get(&format!("/v3/role_assignments?{query}"), &admin).await.body;
            let entries = list["role_assignments"].as_array().unwrap();
            let distinct: BTreeSet<String> = entries.iter().map(Value::to_string).collect();
            assert_eq!((entries.len() as i64, distinct.len() as i64), (expected, expected), "{query}");
        }
    })
    .await;
}

#[tokio::test]
async fn effective_assignments_cover_every_member_of_a_large_group() {
    const COUNT: i64 = 1_050;
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let domain = fill(&cloud, &admin, ("many", COUNT)).await;
        let group = cloud.make(&admin, "groups", "group", json!({ "name": "g" })).await;
        cloud.grant(&admin, &format!("domains/{domain}/groups/{group}"), "member").await;
        let mut db = cloud.db.write().await.unwrap();
        let join =
            "INSERT INTO memberships (user_id, group_id) SELECT id, $1 FROM users WHERE domain_id = $2";
        execute(&mut db, join, values![group, domain]).await.unwrap();
        db.commit().await.unwrap();
        let list =
            cloud.get(&format!("/v3/role_assignments?effective&scope.domain.id={domain}"), &admin).await;
        // Each member has the role and the one that it implies.
        assert_eq!(list.body["role_assignments"].as_array().unwrap().len() as i64, 2 * COUNT);
    })
    .await;
}

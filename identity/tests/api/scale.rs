//! Pages and filters over many users. `bench/identity/timing` measures the same queries.

use http::StatusCode;
use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::json;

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

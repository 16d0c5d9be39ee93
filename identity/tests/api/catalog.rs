//! What projects see of the catalog, and what they may have of it.

use http::{Method, StatusCode};
use kodiak_service::quota::{self, Quotas, Resource};
use serde_json::{Value, json};

use crate::cloud::{PASSWORD, on_each_cloud};

#[tokio::test]
async fn a_project_with_endpoints_of_its_own_sees_no_others() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let project = cloud.get("/v3/projects?name=admin", &admin).await.body["projects"][0]["id"].clone();
        let project = project.as_str().unwrap();
        let scope = json!({ "project": { "id": project } });
        let seen = async || {
            let login = cloud.login("admin", PASSWORD, scope.clone()).await.body;
            let services = login["token"]["catalog"].as_array().unwrap();
            services.iter().map(|service| service["endpoints"].as_array().unwrap().len()).sum::<usize>()
        };
        assert_eq!(seen().await, 6);
        let endpoints = cloud.get("/v3/endpoints?interface=public", &admin).await.body;
        let endpoint = endpoints["endpoints"][0]["id"].as_str().unwrap();
        let group = json!({ "name": "g", "filters": { "interface": "internal" } });
        let group = cloud.make(&admin, "OS-EP-FILTER/endpoint_groups", "endpoint_group", group).await;
        let one = format!("/v3/OS-EP-FILTER/projects/{project}/endpoints/{endpoint}");
        let some = format!("/v3/OS-EP-FILTER/endpoint_groups/{group}/projects/{project}");
        for (path, expected) in [(&one, 1), (&some, 3)] {
            assert_eq!(cloud.get(path, &admin).await.status, StatusCode::NOT_FOUND);
            let given = cloud.ask(Method::PUT, path, &admin, Value::Null).await;
            assert_eq!((given.status, seen().await), (StatusCode::NO_CONTENT, expected));
            assert!(cloud.get(path, &admin).await.status.is_success());
        }
        let listed = cloud.get(&format!("/v3/OS-EP-FILTER/projects/{project}/endpoints"), &admin).await.body;
        assert_eq!(listed["endpoints"].as_array().unwrap().len(), 3);
        for path in [&one, &some] {
            cloud.ask(Method::DELETE, path, &admin, Value::Null).await;
        }
        assert_eq!(seen().await, 6);
        let empty = json!({ "endpoint_group": { "name": "all", "filters": {} } });
        let refused = cloud.ask(Method::POST, "/v3/OS-EP-FILTER/endpoint_groups", &admin, empty).await;
        assert_eq!(refused.status, StatusCode::BAD_REQUEST);
    })
    .await;
}

#[tokio::test]
async fn a_limit_takes_the_place_of_a_registered_one() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let service = cloud.get("/v3/services", &admin).await.body["services"][0]["id"].clone();
        let project = cloud.make(&admin, "projects", "project", json!({ "name": "p" })).await;
        let limit = json!({
            "limits": [{
                "project_id": project, "service_id": service, "resource_name": "volumes", "resource_limit": 5,
            }],
        });
        let post = async |path: &str, body: &Value| cloud.ask(Method::POST, path, &admin, body.clone()).await;
        assert_eq!(post("/v3/limits", &limit).await.status, StatusCode::BAD_REQUEST);
        let registered =
            |name: &str| json!({ "service_id": service, "resource_name": name, "default_limit": 10 });
        let two = json!({ "registered_limits": [registered("volumes"), registered("volumes")] });
        assert_eq!(post("/v3/registered_limits", &two).await.status, StatusCode::CONFLICT);
        let one = json!({ "registered_limits": [registered("volumes")] });
        let one = post("/v3/registered_limits", &one).await;
        assert_eq!(one.status, StatusCode::CREATED, "none of the two was stored: {:?}", one.body);
        let one =
            format!("/v3/registered_limits/{}", one.body["registered_limits"][0]["id"].as_str().unwrap());
        assert_eq!(post("/v3/limits", &limit).await.status, StatusCode::CREATED);
        assert_eq!(post("/v3/limits", &limit).await.status, StatusCode::CONFLICT);
        assert_eq!(cloud.ask(Method::DELETE, &one, &admin, Value::Null).await.status, StatusCode::FORBIDDEN);
        let found = cloud.get(&format!("/v3/limits?project_id={project}"), &admin).await.body;
        assert_eq!(found["limits"][0]["resource_limit"], 5);
        cloud.ask(Method::DELETE, &format!("/v3/projects/{project}"), &admin, Value::Null).await;
        assert_eq!(cloud.get("/v3/limits", &admin).await.body["limits"], json!([]));
        assert_eq!(cloud.ask(Method::DELETE, &one, &admin, Value::Null).await.status, StatusCode::NO_CONTENT);
    })
    .await;
}

#[tokio::test]
async fn options_of_a_domain_are_kept_and_its_password_is_not_shown() {
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let path = "/v3/domains/default/config";
        let ask = async |method: Method, path: &str, config: Value| {
            cloud.ask(method, path, &admin, json!({ "config": config })).await
        };
        assert_eq!(cloud.get(path, &admin).await.status, StatusCode::NOT_FOUND);
        let config = json!({ "ldap": { "url": "ldaps://d", "password": "secret" } });
        let set = ask(Method::PUT, path, config.clone()).await;
        assert_eq!(
            (set.status, &set.body["config"]),
            (StatusCode::CREATED, &json!({ "ldap": { "url": "ldaps://d" } }))
        );
        assert_eq!(ask(Method::PUT, path, config).await.status, StatusCode::OK);
        let other = json!({ "url": "ldaps://e" });
        let changed = ask(Method::PATCH, &format!("{path}/ldap/url"), other.clone()).await;
        assert_eq!(changed.body["config"]["ldap"], other);
        assert_eq!(cloud.get(&format!("{path}/ldap/url"), &admin).await.body["config"], other);
        for (path, config) in [
            (path.to_owned(), json!({ "ldap": { "unknown": 1 } })),
            (path.to_owned(), json!({})),
            (format!("{path}/ldap"), json!({ "identity": { "driver": "sql" } })),
        ] {
            assert_eq!(ask(Method::PATCH, &path, config).await.status, StatusCode::FORBIDDEN, "{path}");
        }
        assert_eq!(ask(Method::DELETE, path, Value::Null).await.status, StatusCode::NO_CONTENT);
        assert_eq!(ask(Method::DELETE, path, Value::Null).await.status, StatusCode::NOT_FOUND);
    })
    .await;
}

#[tokio::test]
async fn the_service_that_counts_heeds_a_projects_limit() {
    const VOLUMES: Quotas = Quotas {
        service: "volume",
        resources: &[Resource {
            name: "volumes",
            limit: 10,
            used: "SELECT CAST(0 AS BIGINT) AS used WHERE $1 <> ''",
        }],
        kinds: None,
        refusal: quota::cinder,
    };
    on_each_cloud(async |cloud| {
        let admin = cloud.admin().await;
        let service = json!({ "type": "block-storage", "name": "cinder" });
        let service = cloud.make(&admin, "services", "service", service).await;
        let project = cloud.make(&admin, "projects", "project", json!({ "name": "p" })).await;
        let of = json!({ "service_id": service, "resource_name": "volumes" });
        let post = async |plural: &str, more: Value| {
            let mut new = of.clone();
            new.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            let made =
                cloud.ask(Method::POST, &format!("/v3/{plural}"), &admin, json!({ plural: [new] })).await;
            made.body[plural][0]["id"].as_str().unwrap().to_owned()
        };
        let limit =
            async || VOLUMES.usage(&mut cloud.db.read().await.unwrap(), &project).await.unwrap()[0].limit;
        post("registered_limits", json!({ "default_limit": 7 })).await;
        let made = post("limits", json!({ "project_id": project, "resource_limit": 5 })).await;
        assert_eq!(limit().await, 5);
        let made = format!("/v3/limits/{made}");
        let more = json!({ "limit": { "resource_limit": 6 } });
        assert_eq!(cloud.ask(Method::PATCH, &made, &admin, more).await.status, StatusCode::OK);
        assert_eq!(limit().await, 6);
        assert!(cloud.ask(Method::DELETE, &made, &admin, Value::Null).await.status.is_success());
        assert_eq!(limit().await, 7);
    })
    .await;
}

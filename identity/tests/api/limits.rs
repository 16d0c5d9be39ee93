//! Unified limits as the quotas of the services that share the database.

use http::{Method, StatusCode};
use kodiak_service::db::Migration;
use kodiak_service::quota::{self, Quotas, Resource};
use serde_json::{Value, json};

use crate::cloud::{Answer, Cloud, on_each_cloud};

const COMPUTE: Quotas = Quotas {
    service: "compute",
    resources: &[Resource {
        name: "cores",
        limit: 20,
        used: "SELECT CAST(2 AS BIGINT) AS used WHERE $1 <> '-'",
    }],
    kinds: None,
    refusal: quota::nova,
};

struct Limits {
    cloud: Cloud,
    admin: String,
    compute: String,
    project: String,
}

impl Limits {
    /// A cloud whose database the compute and volume services have opened.
    async fn new(cloud: Cloud) -> Limits {
        let servers = Migration { version: 1, sql: "CREATE TABLE compute_servers (id TEXT)" };
        cloud.db.migrate("compute", &[servers]).await.unwrap();
        let sql =
            "CREATE TABLE volume_types (id TEXT, name TEXT); INSERT INTO volume_types VALUES ('1', 'fast')";
        cloud.db.migrate("volume", &[Migration { version: 1, sql }]).await.unwrap();
        let admin = cloud.admin().await;
        let compute = cloud.make(&admin, "services", "service", json!({ "type": "compute" })).await;
        let project = cloud.make(&admin, "projects", "project", json!({ "name": "p" })).await;
        let limits = Limits { cloud, admin, compute, project };
        limits.add_endpoint(quota::unified::REGION).await;
        limits
    }

    async fn add_endpoint(&self, region: &str) {
        let endpoint = json!({
            "service_id": self.compute, "region_id": region, "interface": "public", "url": "http://compute.invalid",
        });
        self.cloud.make(&self.admin, "endpoints", "endpoint", endpoint).await;
    }

    /// Creates a limit, by default for the compute service's vCPUs.
    async fn post(&self, plural: &str, fields: Value) -> Answer {
        let mut limit = json!({ "service_id": self.compute, "resource_name": "class:VCPU" });
        limit.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.cloud.ask(Method::POST, &format!("/v3/{plural}"), &self.admin, json!({ plural: [limit] })).await
    }

    /// Returns the path of the new limit.
    async fn create(&self, plural: &str, fields: Value) -> String {
        let created = self.post(plural, fields).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
        format!("/v3/{plural}/{}", created.body[plural][0]["id"].as_str().unwrap())
    }

    async fn delete(&self, path: &str) {
        let deleted = self.cloud.ask(Method::DELETE, path, &self.admin, Value::Null).await;
        assert_eq!(deleted.status, StatusCode::NO_CONTENT, "{}", deleted.body);
    }

    async fn set_quota(&self, project: &str, limit: i64) -> kodiak_service::Result<()> {
        let mut db = self.cloud.db.write().await?;
        COMPUTE.update(&mut db, project, "cores", limit).await?;
        Ok(db.commit().await?)
    }

    /// Asserts the limit that is shown, and that it is the one that is enforced.
    async fn expect(&self, project: &str, limit: i64) {
        let mut db = self.cloud.db.write().await.unwrap();
        assert_eq!(COMPUTE.usage(&mut db, project).await.unwrap()[0].limit, limit);
        COMPUTE.check(&mut db, project, &[("cores", limit - 2)]).await.unwrap();
        COMPUTE.check(&mut db, project, &[("cores", limit - 1)]).await.unwrap_err();
    }
}

#[tokio::test]
async fn the_most_specific_limit_is_shown_and_enforced() {
    on_each_cloud(async |cloud| {
        let limits = Limits::new(cloud).await;
        let project = limits.project.as_str();
        limits.expect(project, 20).await;
        limits.set_quota("", 30).await.unwrap();
        limits.expect(project, 30).await;
        let registered = limits.create("registered_limits", json!({ "default_limit": 40 })).await;
        limits.expect(project, 40).await;
        limits.set_quota(project, 50).await.unwrap();
        limits.expect(project, 50).await;
        let own = limits.create("limits", json!({ "project_id": project, "resource_limit": 60 })).await;
        limits.expect(project, 60).await;
        limits.expect("other", 40).await;

        for (owner, current, path) in [(project, 60, &own), ("", 40, &registered)] {
            limits.set_quota(owner, current).await.unwrap();
            let error = limits.set_quota(owner, 70).await.unwrap_err();
            assert_eq!(error.status(), StatusCode::BAD_REQUEST);
            assert!(error.to_string().contains(path.rsplit('/').next().unwrap()), "{error}");
        }
        let mut db = limits.cloud.db.write().await.unwrap();
        COMPUTE.forget(&mut db, project).await.unwrap();
        db.commit().await.unwrap();
        limits.expect(project, 60).await;

        limits.delete(&own).await;
        limits.expect(project, 40).await;
        limits.delete(&registered).await;
        limits.expect(project, 30).await;
    })
    .await;
}

#[tokio::test]
async fn only_limits_of_this_region_apply() {
    on_each_cloud(async |cloud| {
        let limits = Limits::new(cloud).await;
        let project = limits.project.as_str();
        limits.add_endpoint("far").await;
        limits.create("registered_limits", json!({ "region_id": "far", "default_limit": 3 })).await;
        limits
            .create("limits", json!({ "region_id": "far", "project_id": project, "resource_limit": 4 }))
            .await;
        limits.expect(project, 20).await;
        limits.create("registered_limits", json!({ "default_limit": 5 })).await;
        limits.expect(project, 5).await;
        limits.create("registered_limits", json!({ "region_id": "RegionOne", "default_limit": 6 })).await;
        limits.expect(project, 6).await;
    })
    .await;
}

#[tokio::test]
async fn a_limit_that_would_have_no_effect_is_refused() {
    on_each_cloud(async |cloud| {
        let limits = Limits::new(cloud).await;
        let Limits { cloud, admin, .. } = &limits;
        cloud.make(admin, "regions", "region", json!({ "id": "empty" })).await;
        let volume = cloud.make(admin, "services", "service", json!({ "type": "volumev3" })).await;
        let network = cloud.make(admin, "services", "service", json!({ "type": "network" })).await;
        for (mut fields, named) in [
            (json!({ "resource_name": "class:DISK_GB" }), "class:DISK_GB"),
            (json!({ "resource_name": "cores" }), "class:VCPU"),
            (json!({ "region_id": "empty" }), "region_id"),
            (json!({ "service_id": volume, "resource_name": "volumes_slow" }), "no volume type 'slow'"),
        ] {
            fields["default_limit"] = 1.into();
            let refused = limits.post("registered_limits", fields).await;
            assert_eq!(refused.status, StatusCode::BAD_REQUEST, "{named}");
            assert!(refused.body.to_string().contains(named), "{}", refused.body);
        }
        // No network service uses this database, so the catalog's is an external one.
        for (service, name) in
            [(&volume, "volumes_fast"), (&network, "trunk"), (&limits.compute, "class:VCPU")]
        {
            let fields = json!({ "service_id": service, "resource_name": name, "default_limit": 1 });
            limits.create("registered_limits", fields).await;
        }
        let refused = limits.post("limits", json!({ "domain_id": "default", "resource_limit": 1 })).await;
        assert_eq!(refused.status, StatusCode::BAD_REQUEST);
        assert!(refused.body.to_string().contains("domain_id"), "{}", refused.body);
    })
    .await;
}

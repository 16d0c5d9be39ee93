//! Sharing a network with one project.

use serde_json::{Value, json};

use crate::cloud::*;

pub fn policy(network: &Value, project: &str) -> Value {
    json!({"object_type": "network", "object_id": id(network), "action": "access_as_shared", "target_tenant": project})
}

#[tokio::test]
async fn a_policy_shares_a_network_with_its_project_alone() {
    on_each_cloud(async |cloud| {
        let network = cloud.list(ADMIN, "networks?name=private").await.remove(0);
        let count = async |token, path: &str| cloud.list(token, path).await.len();
        cloud.port(ALICE, &network, json!({})).await.fails("404");
        cloud.post(ALICE, "rbac-policies", policy(&network, "alice")).await.fails("403");

        let granted = cloud.post(ADMIN, "rbac-policies", policy(&network, "alice")).await.ok();
        cloud.post(ADMIN, "rbac-policies", policy(&network, "alice")).await.fails("409 DuplicateRbacPolicy");
        assert_eq!(cloud.list(ALICE, "networks?shared=true").await[0]["shared"], true);
        assert_eq!(count(ALICE, "networks?name=private&shared=false").await, 0);
        assert_eq!(count(ALICE, "subnets?shared=true").await, 1);
        assert_eq!(count(ADMIN, "networks?shared=true").await, 0);
        assert_eq!(count(BOB, "networks?name=private").await + count(BOB, "subnets").await, 0);
        cloud.port(BOB, &network, json!({})).await.fails("404");

        let port = cloud.port(ALICE, &network, json!({})).await.ok();
        cloud.port(ALICE, &network, json!({"port_security_enabled": false})).await.fails("403");
        cloud.put(ALICE, "networks", &network, json!({"name": "mine"})).await.fails("403");
        for is_shared in [true, false] {
            cloud.put(ADMIN, "networks", &network, json!({"shared": is_shared})).await.ok();
        }

        let to_bob = json!({"target_tenant": "bob"});
        cloud.put(ADMIN, "rbac-policies", &granted, to_bob.clone()).await.fails("409 RbacPolicyInUse");
        cloud.delete(ADMIN, "rbac-policies", &granted).await.fails("409 RbacPolicyInUse");
        cloud.delete(ALICE, "ports", &port).await.ok();
        cloud.put(ADMIN, "rbac-policies", &granted, to_bob).await.ok();
        assert_eq!((count(ALICE, "subnets").await, count(BOB, "subnets").await), (0, 1));
        cloud.delete(ADMIN, "rbac-policies", &granted).await.ok();
        assert_eq!(count(BOB, "subnets").await, 0);
    })
    .await;
}

#[tokio::test]
async fn other_policies_are_refused_and_a_policy_ends_with_its_network() {
    on_each_cloud(async |cloud| {
        let network = cloud.post(ADMIN, "networks", json!({})).await.ok();
        for (name, value) in
            [("target_tenant", "*"), ("action", "access_as_external"), ("object_type", "qos_policy")]
        {
            let mut request = policy(&network, "alice");
            request[name] = value.into();
            cloud.post(ADMIN, "rbac-policies", request).await.fails("400");
        }

        cloud.post(ADMIN, "rbac-policies", policy(&network, "alice")).await.ok();
        assert_eq!(cloud.list(ADMIN, "rbac-policies?object_type=network&target_tenant=alice").await.len(), 1);
        cloud.delete(ADMIN, "networks", &network).await.ok();
        assert_eq!(cloud.list(ADMIN, "rbac-policies").await.len(), 0);
    })
    .await;
}

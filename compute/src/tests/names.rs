//! The DNS names that servers give their ports.

use serde_json::{Value, json};

use super::cloud::{ALICE, Cloud, on_cloud};

async fn name_of(cloud: &Cloud, port: &str) -> Value {
    cloud.get(ALICE, &format!("/v2.0/ports/{port}")).await.ok()["port"]["dns_name"].take()
}

async fn rename(cloud: &Cloud, port: &str, name: &str) {
    cloud.send(ALICE, &format!("PUT /v2.0/ports/{port}"), json!({ "port": { "dns_name": name } })).await.ok();
}

#[tokio::test]
async fn a_port_has_the_name_of_its_server_unless_its_owner_has_chosen_one() {
    on_cloud(async |cloud| {
        let (plain, chosen) = (cloud.new_port().await, cloud.new_port().await);
        rename(cloud, &chosen, "database").await;
        let networks = json!([{ "port": plain }, { "port": chosen }]);
        let id = cloud.boot(json!({ "name": "Web Server_1", "networks": networks })).await;
        assert_eq!(name_of(cloud, &plain).await, "web-server-1");
        assert_eq!(name_of(cloud, &chosen).await, "database");

        // An earlier release has set no name.
        rename(cloud, &plain, "").await;
        cloud.act(&id, json!({ "reboot": { "type": "HARD" } })).await;
        assert_eq!(name_of(cloud, &plain).await, "web-server-1");

        cloud.delete(ALICE, &format!("/v2.1/servers/{id}")).await.ok();
        cloud.settled(&id).await;
        assert_eq!(name_of(cloud, &plain).await, "");
        assert_eq!(name_of(cloud, &chosen).await, "database");
    })
    .await;
}

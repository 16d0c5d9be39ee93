//! Servers whose size is in no flavor, and installations from an ISO image into the object store.

use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, Cloud, Reply, merged, on_cloud, run_on, sqlite};
use super::recovery::marked;
use crate::Settings;
use crate::model::state::VmState;

fn sized(name: &str) -> Value {
    json!({ "flavorRef": name })
}

async fn launch(cloud: &Cloud, token: &str, fields: Value) -> Reply {
    cloud.post(token, "/v2.1/servers", cloud.order(fields)).await
}

async fn resize(cloud: &Cloud, id: &str, name: &str) -> Reply {
    cloud.post(ALICE, &format!("/v2.1/servers/{id}/action"), json!({ "resize": sized(name) })).await
}

#[track_caller]
fn assert_forbidden(reply: Reply, reason: &str) {
    assert!(reply.status == 403 && reply.body.to_string().contains(reason), "{reason}: {reply:?}");
}

#[tokio::test]
async fn a_member_gets_any_size_within_the_quotas() {
    on_cloud(async |cloud| {
        let id = cloud.boot(sized("custom.3c.700m.2g")).await;
        let flavor = cloud.show(&id).await["flavor"].take();
        assert_eq!(json!([flavor["vcpus"], flavor["ram"], flavor["disk"]]), json!([3, 700, 2]));
        assert_eq!(cloud.get(ALICE, "/v2.1/flavors/custom.3c.700m.2g").await.ok()["flavor"]["ram"], 700);
        assert_eq!(cloud.delete(ADMIN, "/v2.1/flavors/custom.3c.700m.2g").await.status, 404);

        assert_forbidden(launch(cloud, ALICE, sized("custom.18c.512m.1g")).await, "cores");
        assert_forbidden(launch(cloud, ALICE, sized("custom.1c.51200m.1g")).await, "ram");
        assert_forbidden(
            launch(cloud, ALICE, merged(sized("custom.1c.512m.5000g"), marked("True"))).await,
            "gigabytes",
        );
        assert_forbidden(launch(cloud, ALICE, sized("custom.1c.512m.161g")).await, "at most 160 GiB");
        assert_forbidden(launch(cloud, ALICE, sized("custom.1c.512m.0g")).await, "must boot from a volume");
        for sizes in ["0c.512m.1g", "1c.0m.1g", "1c.512m.-1g", "01c.512m.1g", "1c.9999999999m.1g", "1c.512m"]
        {
            launch(cloud, ALICE, sized(&format!("custom.{sizes}"))).await.refused("Could not find flavor");
        }

        assert_forbidden(resize(cloud, &id, "custom.3c.700m.161g").await, "at most 160 GiB");
        assert_forbidden(resize(cloud, &id, "custom.21c.700m.2g").await, "cores");
        resize(cloud, &id, "custom.4c.700m.2g").await.ok();
        let server = cloud.settled(&id).await;
        assert_eq!((server.vm_state, server.vcpus), (VmState::Resized, 4));
    })
    .await;
}

#[tokio::test]
async fn a_policy_confines_members_to_the_listed_flavors() {
    let (_folder, db) = sqlite().await;
    let rule = ("os_compute_api:servers:create:custom_flavor".into(), "rule:cloud_admin".into());
    run_on(db, Settings { policy: [rule].into(), ..Settings::default() }, async |cloud| {
        assert_forbidden(launch(cloud, ALICE, sized("custom.2c.512m.1g")).await, "allows no other sizes");
        let id = cloud.boot(json!({})).await;
        assert_forbidden(resize(cloud, &id, "custom.2c.512m.1g").await, "allows no other sizes");
    })
    .await;
}

#[tokio::test]
async fn a_custom_flavor_is_no_way_around_the_extra_specs_of_all_others() {
    on_cloud(async |cloud| {
        for flavor in cloud.list(ADMIN, "/v2.1/flavors").await {
            let path = format!("/v2.1/flavors/{}/os-extra_specs", flavor["id"].as_str().unwrap());
            let specs = json!({ "extra_specs": { "aggregate_instance_extra_specs:tier": "shared" } });
            cloud.post(ADMIN, &path, specs).await.ok();
        }
        assert_forbidden(launch(cloud, ALICE, sized("custom.2c.512m.1g")).await, "without extra specs");
    })
    .await;
}

#[tokio::test]
async fn an_iso_image_becomes_a_cd_behind_an_empty_disk_in_the_store() {
    on_cloud(async |cloud| {
        let iso = cloud.new_iso_image().await;
        for place in [marked("True"), json!({ "kodiak:root_disk": "store" })] {
            let id =
                cloud.boot(merged(json!({ "imageRef": iso, "flavorRef": "custom.1c.512m.3g" }), place)).await;
            let server = cloud.settled(&id).await;
            let [disk, cd] = &server.details.volumes[..] else { panic!("{:?}", server.details.volumes) };
            let [new_disk, new_cd] = [disk, cd].map(|mapping| mapping.new.clone().unwrap());
            assert_eq!((disk.device.as_str(), new_disk.size, new_disk.image), ("vda", 3, None));
            assert_eq!((cd.disc.unwrap().boot_index, new_cd.image.as_deref()), (Some(1), Some(&*iso)));
            assert_eq!(new_disk.volume_type, new_cd.volume_type);

            cloud.post(ALICE, &format!("/v2.1/servers/{id}/metadata"), marked("true")).await.ok();
            assert!(server.details.root.is_none() && cd.delete_on_termination);
        }
    })
    .await;
}

//! DeleteObjects of many versions of one key: its cost, and that sharing a commit changes no result.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::cluster::{Cluster, Cost};
use crate::data::{put_versions, series, version_entries};

fn delete_request(bucket: &str, entries: &str) -> String {
    format!("POST /{bucket}?delete\n<Delete>{entries}</Delete>")
}

async fn cost_of_emptying(cluster: &Cluster, bucket: &str, entries: &str) -> Cost {
    let (_, cost) = cluster.measure(&[delete_request(bucket, entries)]).await;
    cluster.ok(&format!("DELETE /{bucket}")).await;
    cost
}

#[tokio::test(start_paused = true)]
async fn deleting_the_versions_of_a_key_costs_at_most_twice_as_much_as_deleting_keys() {
    const COUNT: usize = 250;
    let cluster = Cluster::new().await;
    cluster.ok("PUT /plain").await;
    for request in series("PUT /plain/#", COUNT) {
        cluster.ok(&request).await;
    }
    let keys =
        cost_of_emptying(&cluster, "plain", &series("<Object><Key>#</Key></Object>", COUNT).concat()).await;

    for order in ["newest-first", "oldest-first"] {
        cluster.create_versioned(order).await;
        let mut ids = put_versions(&cluster, &format!("/{order}/key"), COUNT).await;
        if order == "oldest-first" {
            ids.reverse();
        }

        let versions = cost_of_emptying(&cluster, order, &version_entries("key", &ids)).await;

        println!("{order}: {versions:?}, keys: {keys:?}");
        assert!(versions.calls <= 2 * keys.calls && versions.time <= 2 * keys.time);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_spares_locked_versions_and_makes_the_newest_remaining_one_current() {
    const PUT: &str = "PUT /locked/#";
    const HOLD: &str = "PUT /locked/#\n> x-amz-object-lock-legal-hold: ON\n<data/>";
    const MARK: &str = "DELETE /locked/#";
    let cluster = Cluster::new().await;
    cluster.ok("PUT /locked\n> x-amz-bucket-object-lock-enabled: true").await;

    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let key = format!("{seed:02}");
        let mut named = Vec::new();
        let mut remaining = Vec::new();
        for _ in 0..6 {
            let kind = [PUT, PUT, PUT, MARK, MARK, HOLD][random.random_range(0..6)];
            let id = cluster.ok(&kind.replace('#', &key)).await.header("x-amz-version-id");
            let is_named = random.random_bool(0.7);
            if is_named {
                named.push((id.clone(), kind));
            }
            if !is_named || kind == HOLD {
                remaining.insert(0, (id, kind));
            }
        }
        // A version that does not exist, and one that is named twice.
        named.push(("1000000000.00000".into(), PUT));
        named.push(named.iter().find(|(_, kind)| *kind != MARK).unwrap().clone());
        named.shuffle(&mut random);
        let ids = |versions: &[(String, &str)]| versions.iter().map(|(id, _)| id.clone()).collect::<Vec<_>>();
        let count = |wanted: &str| named.iter().filter(|(_, kind)| *kind == wanted).count();

        let response = cluster.ok(&delete_request("locked", &version_entries(&key, &ids(&named)))).await;

        assert_eq!(response.elements("VersionId"), ids(&named), "seed {seed}");
        assert_eq!(response.elements("Code"), vec!["AccessDenied"; count(HOLD)], "seed {seed}");
        assert_eq!(response.elements("DeleteMarker").len(), count(MARK), "seed {seed}");
        let listing = cluster.ok(&format!("GET /locked?versions&prefix={key}")).await;
        assert_eq!(listing.elements("VersionId"), ids(&remaining), "seed {seed}");
        let read = cluster.request(&format!("GET /locked/{key}")).await;
        let current = remaining.first().filter(|(_, kind)| *kind != MARK).map(|(id, _)| id.clone());
        assert_eq!((read.status == 200).then(|| read.header("x-amz-version-id")), current, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_spares_a_version_that_a_policy_or_a_condition_protects() {
    let cluster = Cluster::new().await;
    cluster.create_versioned("bucket").await;
    let ids = put_versions(&cluster, "/bucket/key", 4).await;
    let policy = serde_json::json!({"Statement": [{
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:DeleteObjectVersion",
        "Resource": "arn:aws:s3:::bucket/*",
        "Condition": {"StringEquals": {"s3:VersionId": ids[2]}},
    }]});
    cluster.ok(&format!("PUT /bucket?policy\n{policy}")).await;
    let conditional = version_entries("key", &ids[3..]).replace("</Object>", "<Size>99</Size></Object>");

    let response =
        cluster.ok(&delete_request("bucket", &(version_entries("key", &ids[..3]) + &conditional))).await;

    assert_eq!(response.elements("Code"), ["AccessDenied", "PreconditionFailed"]);
    assert_eq!(cluster.ok("GET /bucket?versions").await.elements("VersionId"), ids[2..]);
}

#[tokio::test(start_paused = true)]
async fn freeing_deleted_versions_and_aborted_parts_lists_their_key_once_for_all() {
    const COUNT: usize = 40;
    let cluster = Cluster::new().await;
    cluster.create_versioned("bucket").await;
    let upload = cluster.ok("POST /bucket/key?uploads").await.elements("UploadId").remove(0);
    let data = "x".repeat(kodiak_storage_api::INLINE_MAX + 1);
    let mut ids = Vec::new();
    for part in 1..=COUNT {
        ids.push(cluster.ok(&format!("PUT /bucket/key\n{data}")).await.header("x-amz-version-id"));
        cluster.ok(&format!("PUT /bucket/key?uploadId={upload}&partNumber={part}\ndata")).await;
    }
    cluster.ok(&delete_request("bucket", &version_entries("key", &ids[1..]))).await;
    cluster.ok(&format!("DELETE /bucket/key?uploadId={upload}")).await;

    let cost = cluster.measure_freeing().await;

    assert!(cost.rows < 20 * COUNT, "{cost:?}");
    assert_eq!(cost.deleted_blocks, 3 * (2 * COUNT - 1));
    assert_eq!(cluster.ok("GET /bucket/key").await.body, data);
}

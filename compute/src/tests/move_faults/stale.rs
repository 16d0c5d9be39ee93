//! The local disks on a host that returns after its servers were evacuated.

use std::fs;
use std::time::Duration;

use kodiak_service::brake::{confirm, held};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::json;

use super::lab::{Lab, in_lab};
use crate::agent::Guests;
use crate::model::guest::PowerState;
use crate::tests::cloud::ALICE;
use crate::tests::moves::admin;

const DISK: &str = "disks/0.root.qcow2";

impl Lab {
    /// Servers that were evacuated from `h1`, where their guests still run. Each has a disk there that holds its id.
    async fn evacuated(&self, count: usize) -> Vec<String> {
        let mut ids = Vec::new();
        for _ in 0..count {
            let id = self.cloud.boot_on("h1", json!({})).await;
            let folder = self.servers_folder("h1").join(&id);
            fs::create_dir(folder.join("disks")).unwrap();
            fs::write(folder.join(DISK), &id).unwrap();
            ids.push(id);
        }
        self.cloud.set_service("h1", json!({ "forced_down": true })).await;
        for id in &ids {
            admin(&self.cloud, id, json!({ "evacuate": { "host": "h2" } })).await;
            assert_eq!(self.copies(id).await["h1"], PowerState::Running);
        }
        self.cloud.set_service("h1", json!({ "forced_down": false })).await;
        ids
    }

    /// Reviews the stale copies on `h1` so many days from now. Returns the contents of the disks that remain.
    async fn disks_after(&self, days: u64) -> Vec<String> {
        let agent = self.agent("h1");
        let mut guests = Guests::default();
        agent.link.survey(&mut guests, Duration::ZERO).await.unwrap();
        let mut stale = guests.stale.unwrap();
        // The test's own disk may be full.
        stale.is_full = false;
        let now = Timestamp::now().after(Duration::from_secs(days * 24 * 3600));
        self.cloud.compute.review_stale_disks(&agent, &stale, now).await.unwrap();
        let disks = stale.copies.iter().map(|copy| self.servers_folder("h1").join(copy.name()).join(DISK));
        disks.filter_map(|disk| fs::read_to_string(disk).ok()).collect()
    }
}

#[tokio::test]
async fn a_stale_guest_goes_at_once_and_its_disks_after_three_days_or_with_its_server() {
    in_lab(async |lab| {
        let ids = lab.evacuated(2).await;
        lab.heal(&ids[0]).await;
        for id in &ids {
            assert_eq!(Vec::from_iter(lab.copies(id).await.into_keys()), ["h2"]);
        }
        assert_eq!(lab.disks_after(0).await.len(), 2);

        lab.cloud.delete(ALICE, &format!("/v2.1/servers/{}", ids[0])).await.ok();
        assert!(lab.cloud.settled(&ids[0]).await.deleted);
        assert_eq!(lab.disks_after(0).await, ids[1..]);

        // The server's return to the host does not replace them.
        admin(&lab.cloud, &ids[1], json!({ "migrate": { "host": "h1" } })).await;
        assert_eq!(lab.disks_after(2).await, ids[1..]);
        assert!(lab.disks_after(4).await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn an_older_database_deletes_no_stale_disk() {
    in_lab(async |lab| {
        let (ids, db) = (lab.evacuated(1).await, &lab.cloud.compute.db);
        lab.heal(&ids[0]).await;
        assert_eq!(lab.disks_after(0).await, ids);

        let mut edit = lab.cloud.compute.edit(&ids[0].as_str().into()).await.unwrap();
        edit.server.details.epoch -= 1;
        edit.save().await.unwrap();
        assert_eq!(lab.disks_after(30).await, ids);
        assert!(held(db).await.unwrap()[0].contains("the database is older than the move"));

        let mut change = db.write().await.unwrap();
        let sql = "UPDATE compute_servers SET deleted = 1, terminated_at = 1";
        execute(&mut change, sql, values![]).await.unwrap();
        crate::store::servers::purge(&mut change, Timestamp(i64::MAX)).await.unwrap();
        change.commit().await.unwrap();
        assert_eq!(lab.disks_after(60).await, ids);
        assert!(held(db).await.unwrap()[0].contains("the database does not know server"));
    })
    .await;
}

#[tokio::test]
async fn the_disks_of_most_servers_go_only_after_a_confirmation() {
    in_lab(async |lab| {
        let ids = lab.evacuated(3).await;
        lab.heal(&ids[0]).await;
        for days in [0, 4, 30] {
            assert_eq!(lab.disks_after(days).await.len(), 3);
        }
        assert!(confirm(&lab.cloud.compute.db).await.unwrap()[0].ends_with("host h1, but they are 3 of 3"));
        assert!(lab.disks_after(30).await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_host_that_cannot_write_still_removes_a_stale_guest_and_keeps_its_disks() {
    in_lab(async |lab| {
        let ids = lab.evacuated(1).await;
        // It takes the name of the epoch's next version.
        fs::create_dir(lab.servers_folder("h1").join(format!("epochs/.{}.new", ids[0]))).unwrap();
        lab.heal(&ids[0]).await;
        assert_eq!(Vec::from_iter(lab.copies(&ids[0]).await.into_keys()), ["h2"]);
        assert_eq!(lab.disks_after(0).await, ids);
    })
    .await;
}

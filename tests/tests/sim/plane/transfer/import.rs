//! Clients move from the source to the importing cluster. Their histories must be valid as if it were one store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::Request;
use kodiak_tests::Answer;
use kodiak_tests::workload::{Api, Lost, Report, Round, Session, Size, Transport};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::sleep;

use super::site::{Site, text};
use super::wan::Wan;
use super::{check_seeds, choose, elements};
use crate::plane::histories::Cluster;

const SIZE: Size = Size { lanes: 3, keys: 1, large_objects: false };
const KINDS: [&str; 7] = ["plain", "versioned", "plain", "locked", "suspended", "encrypted", "plain"];
/// Objects besides the workload's, three in each folder. They sort first, so they delay the copy of the others.
const FILES: usize = 12;

/// The endpoint that the clients are configured with.
struct Endpoint(Mutex<Arc<Cluster>>);

#[async_trait]
impl Transport for Endpoint {
    fn nodes(&self) -> usize {
        self.0.lock().nodes()
    }

    async fn send(&self, place: usize, api: Api, request: Request<Bytes>) -> Result<Answer, Lost> {
        let cluster = self.0.lock().clone();
        let is_listing = request.uri().query().is_some_and(|query| query.starts_with("format=json"));
        let answer = cluster.send(place, api, request).await?;
        // The checker identifies writes by their content type, which Swift cannot list for a key that is only at the source.
        if is_listing && text(&answer).contains("application/octet-stream") {
            Err(Lost::NoResponse)
        } else {
            Ok(answer)
        }
    }
}

fn file(number: usize) -> String {
    format!("files/{}/{}", number / 3, number % 3)
}

/// A client that deletes files, and checks reads and paged listings against those that are left.
struct Browser<'a> {
    site: &'a Site,
    bucket: &'a str,
    files: BTreeSet<String>,
    has_faults: bool,
}

impl Browser<'_> {
    async fn run(&mut self) -> Result<(), String> {
        // This empties the last folder.
        for number in [FILES - 1, self.site.below(FILES), FILES - 3, FILES - 2] {
            self.site.call("DELETE", &format!("{}/{}", self.bucket, file(number)), "").await?;
            self.files.remove(&file(number));
            self.read(self.site.below(FILES)).await?;
            self.list(self.site.below(2) == 0).await?;
        }
        Ok(())
    }

    async fn read(&self, number: usize) -> Result<(), String> {
        let name = file(number);
        let answer = self.site.send("GET", &format!("{}/{name}", self.bucket), "").await?;
        let is_right = if self.files.contains(&name) { answer.body == name } else { answer.status == 404 };
        if is_right { Ok(()) } else { Err(format!("{name} of {:?} reads as {}", self.files, text(&answer))) }
    }

    async fn list(&self, folders: bool) -> Result<(), String> {
        let (delimiter, element) = if folders { ("/", "CommonPrefixes") } else { ("", "Contents") };
        let (mut found, limit) = (Vec::<String>::new(), 2 + self.site.below(6));
        loop {
            let marker = found.last().map_or("", String::as_str);
            let target = format!(
                "{}?prefix=files/&delimiter={delimiter}&max-keys={limit}&marker={marker}",
                self.bucket
            );
            let page = self.site.call("GET", &target, "").await?;
            let name = |entry| elements(entry, if folders { "Prefix" } else { "Key" }).concat();
            found.extend(elements(&page, element).into_iter().map(name));
            if elements(&page, "IsTruncated") == ["false"] {
                break;
            }
        }
        let expected: BTreeSet<_> =
            self.files.iter().map(|name| &name[..name.len() - usize::from(folders)]).collect();
        // As in any bucket, a replica that has missed a deletion can list an empty folder until it is repaired.
        if folders && self.has_faults {
            found.retain(|folder| expected.contains(folder.as_str()));
        }
        if found.iter().eq(&expected) {
            Ok(())
        } else {
            Err(format!("listed {found:?} instead of {expected:?}"))
        }
    }
}

/// Three of four seeds have faults at the importing site and on the network, and one of four at the source too.
async fn simulate(seed: u64) -> Result<Report, String> {
    let source = Site::start(seed + 1_000_000, None).await;
    let wan = Arc::new(Wan::to(&source));
    let site = Site::start(seed, Some(wan.clone())).await;
    let endpoint = Arc::new(Endpoint(Mutex::new(source.cluster.clone())));
    let session = Session::log_in(endpoint.clone(), "test:tester", "testing").await?;
    let (kind, bucket) = choose(&KINDS, seed);
    let round = Round::prepare(&session, &[kind], SIZE, seed).await?;
    let has_faults = !seed.is_multiple_of(4);
    let mut browser =
        Browser { site: &site, bucket: &bucket, files: (0..FILES).map(file).collect(), has_faults };
    for name in &browser.files {
        source.call("PUT", &format!("{bucket}/{name}"), name).await?;
    }
    round.run().await;
    // A version gets a new id if its time is after the start by the importing site's clock.
    sleep(Duration::from_secs(3)).await;
    let starts_in_faults = site.below(4) == 0;
    if has_faults && starts_in_faults {
        site.start_faults();
    }
    let rate = [0, 30, 300][site.below(3)];
    site.manage("start", json!({"remote": "other", "source": bucket, "bucket": bucket, "rate": rate}))
        .await?;
    *endpoint.0.lock() = site.cluster.clone();
    let finish = async || site.manage("finish", json!({"bucket": bucket})).await;
    let finishes_early = site.below(2) == 0;
    if finishes_early {
        finish().await?;
    }
    if has_faults && !starts_in_faults {
        site.start_faults();
    }
    if seed % 4 == 3 {
        source.start_faults();
    }
    let workload = async {
        sleep(Duration::from_millis(site.below(2_000) as u64)).await;
        tokio::join!(biased; round.run(), wan.interrupt(&site));
        tokio::join!(biased; source.heal(), site.heal());
    };
    tokio::join!(biased; workload, browser.run()).1?;
    if !finishes_early {
        finish().await?;
    }
    let status =
        site.until(&bucket, |report| report["state"] == "finished" || report["state"] == "copied").await?;
    if status["state"] != "finished" {
        return Err(format!("the finish failed: {status}"));
    }
    wan.is_down.store(true, Relaxed);
    sleep(Duration::from_secs(5)).await;
    browser.list(false).await?;
    for number in 0..FILES {
        browser.read(number).await?;
    }
    round.finish().await
}

#[test]
fn clients_do_not_notice_an_import() {
    check_seeds(200, simulate);
}

//! Once the queues are empty, the target has every version of the source, and the same current objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kodiak_tests::workload::{Report, Round, Session, Size};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::site::{Site, text};
use super::wan::Wan;
use super::{check_seeds, choose, elements};

const SIZE: Size = Size { lanes: 3, keys: 1, large_objects: false };
const KINDS: [&str; 5] = ["versioned", "locked", "encrypted", "versioned-expiry", "noncurrent-expiry"];
const TARGET: &str = "copy";
/// Time in which late requests arrive and are corrected, and devices pass on the changes of a process that crashed.
const QUIET: Duration = Duration::from_secs(30);
const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const LOCK: &str =
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
const RULE: &str = "<ReplicationConfiguration><Role>arn:aws:iam:::role/other</Role><Rule><ID>all</ID><Filter/>\
    <Status>Enabled</Status><Destination><Bucket>arn:aws:s3:::copy</Bucket></Destination>\
    <DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication>\
    <ExistingObjectReplication><Status>Enabled</Status></ExistingObjectReplication></Rule></ReplicationConfiguration>";

/// What a client sees of a version or a delete marker.
#[derive(Debug)]
struct Version {
    key: String,
    id: String,
    is_latest: bool,
    retained_until: String,
    /// The ETag and `Last-Modified`. The time in a listing moves when an interrupted write is completed.
    identity: String,
    /// Content, metadata, tags and legal hold. Empty for a delete marker.
    object: BTreeMap<&'static str, String>,
}

impl Version {
    /// Retention is never shortened at the target.
    fn has_object_of(&self, original: &Version) -> bool {
        self.key == original.key
            && self.object == original.object
            && self.retained_until >= original.retained_until
    }

    fn is_exact_copy_of(&self, original: &Version) -> bool {
        self.has_object_of(original) && self.identity == original.identity && self.id == original.id
    }
}

async fn versions(site: &Site, bucket: &str) -> Result<Vec<Version>, String> {
    let listing = site.call("GET", &format!("{bucket}?versions"), "").await?;
    let mut all = Vec::new();
    for entry in [elements(&listing, "Version"), elements(&listing, "DeleteMarker")].concat() {
        let field = |name| elements(entry, name).concat();
        let mut version = Version {
            key: field("Key"),
            id: field("VersionId"),
            is_latest: field("IsLatest") == "true",
            retained_until: String::new(),
            identity: field("ETag"),
            object: BTreeMap::new(),
        };
        let target = format!("{bucket}/{}?versionId={}", version.key, version.id);
        let answer = site.send("GET", &target, "").await?;
        let header =
            |name| answer.headers.get(name).map_or("", |value| value.to_str().expect("text")).to_owned();
        version.identity += &header("last-modified");
        if !field("ETag").is_empty() {
            let tags = site.call("GET", &format!("{target}&tagging"), "").await?;
            version.retained_until = header("x-amz-object-lock-retain-until-date");
            version.object = BTreeMap::from([
                ("content", text(&answer)),
                ("type", header("content-type")),
                ("metadata", header("x-amz-meta-value")),
                ("tags", elements(&tags, "Value").join(" ")),
                ("hold", (header("x-amz-object-lock-legal-hold") == "ON").to_string()),
            ]);
        }
        all.push(version);
    }
    Ok(all)
}

fn compare(source: &[Version], target: &[Version], is_generic: bool) -> Result<(), String> {
    for key in source.iter().map(|version| &version.key).collect::<BTreeSet<_>>() {
        let [originals, copies] =
            [source, target].map(|all| all.iter().filter(|it| it.key == *key).collect::<Vec<_>>());
        let is_copied = |original: &Version| match is_generic {
            true => original.object.is_empty() || copies.iter().any(|copy| copy.has_object_of(original)),
            false => copies.iter().any(|copy| copy.is_exact_copy_of(original)),
        };
        let current = |all: &[&Version]| {
            all.iter().find(|it| it.is_latest).map(|it| it.object.clone()).unwrap_or_default()
        };
        let problem = match originals.iter().find(|original| !is_copied(original)) {
            Some(missing) => format!("the target lacks version {}", missing.id),
            None if current(&originals) != current(&copies) => "the current objects differ".into(),
            None => continue,
        };
        let [originals, copies] =
            [originals, copies].map(|all| all.iter().map(|it| format!("  {it:?}\n")).collect::<String>());
        return Err(format!("{key}: {problem}\nsource:\n{originals}target:\n{copies}"));
    }
    Ok(())
}

fn has_caught_up(report: &Value) -> bool {
    report["backlog"] == 0 && report["pass"]["done"] != false
}

/// Three of four seeds have faults at the source and on the network, and one of four at the target too.
async fn simulate(seed: u64, is_generic: bool) -> Result<Report, String> {
    let target = Site::start(seed + 1_000_000, None).await;
    let max_backlog = [2, 1_000, 1_000][target.below(3)];
    let wan = Arc::new(Wan { is_generic, max_backlog, ..Wan::to(&target) });
    let source = Site::start(seed, Some(wan.clone())).await;
    let session = Session::log_in(source.cluster.clone(), "test:tester", "testing").await?;
    let (kind, bucket) = choose(&KINDS, seed);
    let round = Round::prepare(&session, &[kind], SIZE, seed).await?;
    for (query, body) in [("", ""), ("?versioning", VERSIONING), ("?object-lock", LOCK)] {
        target.call("PUT", &format!("{TARGET}{query}"), body).await?;
    }
    // The rule is stored while the clients write.
    let rule = format!("{bucket}?replication");
    tokio::join!(biased; round.run(), source.call("PUT", &rule, RULE)).1?;
    if !seed.is_multiple_of(4) {
        source.start_faults();
    }
    if seed % 4 == 3 {
        target.start_faults();
    }
    tokio::join!(biased; round.run(), wan.interrupt(&source));
    tokio::join!(biased; source.heal(), target.heal());
    let report = round.finish().await?;
    sleep(QUIET).await;
    source.until(&bucket, has_caught_up).await?;
    compare(&versions(&source, &bucket).await?, &versions(&target, TARGET).await?, is_generic)?;
    source.manage("verify", json!({"bucket": bucket})).await?;
    let status = source.until(&bucket, |report| report["verification"]["done"] == true).await?;
    if status["verification"]["problem_count"] == 0 {
        Ok(report)
    } else {
        Err(format!("the verification failed: {status}"))
    }
}

#[test]
fn a_kodiak_target_catches_up() {
    check_seeds(200, async |seed| simulate(seed, false).await);
}

#[test]
fn another_s3_target_catches_up() {
    check_seeds(100, async |seed| simulate(seed, true).await);
}

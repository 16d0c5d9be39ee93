//! `kodiak import scan`: imports the keys that no listing of MinIO shows.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use kodiak_node::output::{complain, say, with_causes};
use kodiak_node::text::{count, printable};
use kodiak_node::transfers::{Client, Kind};
use serde::Deserialize;
use serde_json::{Value, json};

use super::drive::Drive;
use super::xl_meta::Version;

/// Keeps a request within the server's limits on size and time.
const VERSIONS_PER_REQUEST: usize = 100;
const DRIVES_PER_REQUEST: usize = 256;

/// See `kodiak import scan --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak import scan minio /mnt/minio/data
MinIO does not list a/b while any version of a exists. Run this between `start` and `finish`. It only reads the drives.")]
pub struct Scan {
    /// The remote of kodiak.toml that is being imported.
    remote: String,
    /// MinIO's data directory. With several drives, give all of this host, and repeat that on each host.
    #[arg(value_name = "DRIVE", required = true)]
    drives: Vec<PathBuf>,
    /// Scan only for this bucket of this store. Default: all that are imported from the remote.
    #[arg(long)]
    bucket: Option<String>,
    #[command(flatten)]
    client: Client,
}

#[derive(Default)]
struct Tally {
    found: usize,
    failed: usize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    /// What the key or the bucket lacks, although the server has recorded the request.
    problem: Option<String>,
    /// The number of the request's versions that the source no longer has.
    deleted: usize,
}

/// The scan of one bucket.
struct Bucket<'a> {
    client: &'a Client,
    drives: &'a [Drive],
    account: Option<String>,
    name: String,
    source: String,
}

pub(super) fn run(Scan { remote, drives, bucket, client }: Scan) -> Result<()> {
    let drives = drives.iter().map(|path| Drive::open(path)).collect::<Result<Vec<_>>>()?;
    let deployments: BTreeSet<_> = drives.iter().map(|drive| &drive.deployment).collect();
    ensure!(
        deployments.len() == 1,
        "the drives belong to several MinIO deployments. Give only those of {remote}"
    );
    let mut buckets = buckets(&client, &drives, &remote)?;
    if let Some(name) = bucket {
        buckets.retain(|bucket| bucket.name == name);
        ensure!(!buckets.is_empty(), "{name:?} is not imported from {remote}. See `kodiak import status`");
    }
    ensure!(
        !buckets.is_empty(),
        "no bucket is being imported from {remote}. Run `kodiak import start` first"
    );

    let mut tally = Tally::default();
    let mut errors = Vec::new();
    for bucket in &buckets {
        if let Err(error) = bucket.scan(&mut tally) {
            errors.push(printable(&format!(
                "the scan of {} is incomplete: {}",
                bucket.name,
                with_causes(&error)
            )));
        }
    }
    let found = count(tally.found, "hidden key");
    if tally.failed > 0 {
        errors.push(format!("cannot fully import {} of {found}: see the reasons above", tally.failed));
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    client.advise(&format!("Found {found} in {}.", count(buckets.len(), "bucket")));
    Ok(())
}

fn buckets<'a>(client: &'a Client, drives: &'a [Drive], remote: &str) -> Result<Vec<Bucket<'a>>> {
    let mut unreported = BTreeSet::new();
    for drive in drives {
        unreported.extend(drive.buckets()?);
    }

    let mut buckets = Vec::new();
    for report in client.reports(Kind::Import, None)? {
        unreported.remove(&report.bucket);
        if report.remote.as_deref() == Some(remote) {
            unreported.remove(&report.remote_bucket);
            buckets.push(Bucket {
                client,
                drives,
                account: Some(report.account),
                name: report.bucket,
                source: report.remote_bucket,
            });
        }
    }

    // A finished import is reported for only a day. After that, the bucket is assumed to have its source's name.
    for name in unreported {
        match client.call::<Value>("status", json!({ "bucket": name })) {
            Ok(_) => buckets.push(Bucket { client, drives, account: None, source: name.clone(), name }),
            Err(error) => {
                complain(format_args!("Note: skipping {name:?}: {}", printable(&with_causes(&error))))
            }
        }
    }
    Ok(buckets)
}

impl Bucket<'_> {
    fn send(&self, mut request: Value) -> Result<Response> {
        request["account"] = json!(self.account);
        request["bucket"] = json!(self.name);
        self.client.call("scan", request)
    }

    fn scan(&self, tally: &mut Tally) -> Result<()> {
        // From here on, the import cannot finish before every drive is scanned.
        let mut gap = self.send(json!({}))?.problem;

        let began = Instant::now();
        let mut keys = BTreeSet::new();
        let mut scanned = Vec::new();
        for drive in self.drives {
            let mut summary = json!(drive);
            summary["keys"] = json!(drive.find_hidden(&self.source, &mut keys)?);
            scanned.push(summary);
        }

        for key in &keys {
            let outcome = match self.import_key(key) {
                Ok((0, None)) => continue,
                Ok((versions, None)) => Ok(versions),
                Ok((_, Some(problem))) => Err(anyhow!(problem)),
                Err(error) => {
                    scanned.clear();
                    Err(error)
                }
            };
            tally.found += 1;
            tally.failed += usize::from(outcome.is_err());
            print_key(self.client, &self.name, key, &outcome);
        }

        if scanned.is_empty() {
            // The drives do not count, but the other keys are copied.
            return self.send(json!({})).map(drop);
        }
        for drives in scanned.chunks_mut(DRIVES_PER_REQUEST) {
            for drive in &mut *drives {
                drive["elapsed"] = json!(began.elapsed().as_micros() as u64);
            }
            gap = self.send(json!({ "drives": drives }))?.problem;
        }
        gap.map_or(Ok(()), |gap| Err(anyhow!("{gap}. Scan every drive, on each of MinIO's hosts")))
    }

    /// Returns the number of the key's versions, and any [`Response::problem`].
    fn import_key(&self, key: &str) -> Result<(usize, Option<String>)> {
        let mut known: Option<BTreeSet<Version>> = None;
        for drive in self.drives {
            if let Some(versions) = drive.versions(&self.source, key)? {
                known.get_or_insert_with(BTreeSet::new).extend(versions);
            }
        }
        let Some(known) = known else {
            // With the name alone, the server copies the current version and verifies the key.
            return Ok((1, self.send(json!({ "found": { "key": key } }))?.problem));
        };

        let newest_first: Vec<_> = known.iter().rev().collect();
        let mut served = known.len();
        let mut problem = None;
        for versions in newest_first.chunks(VERSIONS_PER_REQUEST) {
            let response = self.send(json!({ "found": { "key": key, "versions": versions } }))?;
            served = served.saturating_sub(response.deleted);
            problem = response.problem.or(problem);
        }
        Ok((served, problem))
    }
}

fn print_key(client: &Client, bucket: &str, key: &str, outcome: &Result<usize>) {
    let outcome = outcome.as_ref().map_err(with_causes);
    if client.json {
        say!(
            "{}",
            json!({ "bucket": bucket, "key": key, "versions": outcome.as_ref().ok(), "error": outcome.as_ref().err() })
        );
    } else {
        let text = outcome.map_or_else(|error| printable(&error), |versions| count(*versions, "version"));
        say!("{}: {key:?}: {text}", printable(bucket));
    }
}

//! `kodiak import scan`: imports the keys that no listing of MinIO shows.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use kodiak_node::layout::count;
use kodiak_node::output::{complain, say, with_causes};
use kodiak_node::transfers::{Client, Kind, Report, State, printable};
use serde::Deserialize;
use serde_json::{Value, json};

use super::drive::Drive;
use super::xl_meta;

/// See `kodiak import scan --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak import scan minio /mnt/minio/data
MinIO does not list a/b while any version of a exists. Run this between `start` and `finish`. It only reads the drives.")]
pub struct Scan {
    /// The remote of kodiak.toml that is being imported.
    remote: String,
    /// MinIO's data directory. With several drives, give one of each erasure set.
    #[arg(value_name = "DRIVE", required = true)]
    drives: Vec<PathBuf>,
    #[command(flatten)]
    client: Client,
}

#[derive(Default)]
struct Tally {
    found: usize,
    failed: usize,
}

#[derive(Default, Deserialize)]
struct Response {
    /// The source's id of a version that a client's delete keeps out.
    left_out: Option<String>,
}

pub(super) fn run(Scan { remote, drives, client }: Scan) -> Result<()> {
    let drives = drives.iter().map(|path| Drive::open(path)).collect::<Result<Vec<_>>>()?;
    let mut reports = client.reports(Kind::Import, None)?;
    reports.retain(|report| report.remote.as_ref() == Some(&remote));
    ensure!(
        !reports.is_empty(),
        "no bucket is being imported from {remote}. Run `kodiak import start` first"
    );

    let mut tally = Tally::default();
    let mut errors = Vec::new();
    for drive in &drives {
        for report in &reports {
            if let Err(error) = scan_bucket(&client, drive, report, &mut tally) {
                errors.push(printable(&format!("cannot scan {}: {}", report.bucket, with_causes(&error))));
            }
        }
    }
    let found = count(tally.found, "hidden key");
    if tally.failed > 0 {
        errors.push(format!("cannot fully import {} of {found}: see the reasons above", tally.failed));
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    client.advise(&format!("Found {found} in {}.", count(reports.len(), "bucket")));

    let scanned: BTreeSet<_> = drives.iter().map(|drive| &drive.set).collect();
    let all: BTreeSet<_> = drives.iter().flat_map(|drive| &drive.sets).collect();
    if scanned != all {
        complain(format_args!(
            "This covers {} of {} erasure sets. Scan one drive of each.",
            scanned.len(),
            all.len()
        ));
    }
    Ok(())
}

fn send(client: &Client, report: &Report, mut request: Value) -> Result<Response> {
    request["account"] = json!(report.account);
    request["bucket"] = json!(report.bucket);
    client.call("scan", request)
}

fn scan_bucket(client: &Client, drive: &Drive, report: &Report, tally: &mut Tally) -> Result<()> {
    let is_running = report.state != State::Finished;
    let mut is_complete = true;
    let searched = drive.find_hidden(&report.remote_bucket, &mut |key, metadata| {
        let outcome = match import_key(client, report, key, metadata) {
            Ok((versions, Response { left_out: None })) => Ok(versions),
            // No other scan would do better.
            Ok((_, Response { left_out: Some(id) })) => Err(anyhow!(
                "A client has deleted this key or one of its versions here, so the source's version {id} is not \
                 imported. Download it if you need it."
            )),
            Err(error) => {
                is_complete = false;
                // With the name alone, the server copies the current version and verifies the key.
                let name = json!({ "found": { "key": key, "versions": [] } });
                if is_running && send(client, report, name).is_err() {
                    Err(error.context("not even the current version is imported"))
                } else {
                    Err(error)
                }
            }
        };
        tally.found += 1;
        tally.failed += usize::from(outcome.is_err());
        print_key(client, &report.bucket, key, &outcome);
    });

    if is_running {
        let drive = (is_complete && searched.is_ok()).then_some(drive);
        send(client, report, json!({ "drive": drive }))?;
    }
    searched
}

/// Also returns the number of the key's versions.
fn import_key(client: &Client, report: &Report, key: &str, metadata: &Path) -> Result<(usize, Response)> {
    ensure!(
        report.state != State::Finished,
        "the import has finished. If the key is missing, copy it with `mc cp`"
    );
    let bytes = std::fs::read(metadata).with_context(|| format!("cannot read {}", metadata.display()))?;
    let versions = xl_meta::versions(&bytes).with_context(|| {
        format!("{} is damaged or has an unknown format. Scan another drive", metadata.display())
    })?;

    if versions.is_empty() {
        return Ok((0, Response::default()));
    }
    let response = send(client, report, json!({ "found": { "key": key, "versions": versions } }))?;
    Ok((versions.len(), response))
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

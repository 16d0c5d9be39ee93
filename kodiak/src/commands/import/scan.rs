//! `kodiak import scan`: imports the keys that no listing of MinIO shows.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_node::layout::count;
use kodiak_node::output::{complain, say, with_causes};
use kodiak_node::transfers::{Client, Kind, Report, State, printable};
use serde::de::IgnoredAny;
use serde_json::json;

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

pub(super) fn run(Scan { remote, drives, client }: Scan) -> Result<()> {
    let drives = drives.iter().map(|path| Drive::open(path)).collect::<Result<Vec<_>>>()?;
    let mut reports = client.reports(Kind::Import, None)?;
    reports.retain(|report| report.remote.as_ref() == Some(&remote));
    ensure!(
        !reports.is_empty(),
        "no bucket is being imported from {remote}. Run `kodiak import start` first"
    );

    let mut found = 0;
    let mut failed = 0;
    for drive in &drives {
        for report in &reports {
            drive.find_hidden(&report.remote_bucket, &mut |key, metadata| {
                found += 1;
                let outcome = import_key(&client, report, key, metadata);
                failed += usize::from(outcome.is_err());
                print_key(&client, &report.bucket, key, &outcome);
            })?;
        }
    }
    ensure!(failed == 0, "cannot import {failed} of {}: see the reasons above", count(found, "hidden key"));

    for drive in &drives {
        for report in reports.iter().filter(|report| report.state != State::Finished) {
            let request = json!({ "account": report.account, "bucket": report.bucket, "drive": drive });
            client.call::<IgnoredAny>("scan", request)?;
        }
    }
    client.advise(&format!("Found {} in {}.", count(found, "hidden key"), count(reports.len(), "bucket")));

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

/// Returns the number of the key's versions.
fn import_key(client: &Client, report: &Report, key: &str, metadata: &Path) -> Result<usize> {
    ensure!(
        report.state != State::Finished,
        "the import has finished. If the key is missing, copy it with `mc cp`"
    );
    let bytes = std::fs::read(metadata).with_context(|| format!("cannot read {}", metadata.display()))?;
    let versions = xl_meta::versions(&bytes).with_context(|| {
        format!("{} is damaged or has an unknown format. Copy the key with `mc cp`", metadata.display())
    })?;

    if !versions.is_empty() {
        let found = json!({ "key": key, "versions": versions });
        client.call::<IgnoredAny>(
            "scan",
            json!({ "account": report.account, "bucket": report.bucket, "found": found }),
        )?;
    }
    Ok(versions.len())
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

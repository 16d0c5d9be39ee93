//! `kodiak import start`.

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use kodiak_node::output::{complain, with_causes};
use kodiak_node::text::printable;
use kodiak_node::transfers::{Client, Kind, Report, State};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::warnings::Warnings;

const EXAMPLES: &str = "Examples:
  kodiak import start minio --dry-run       what cannot be carried over from [proxy.remote.minio]
  kodiak import start minio                 all of its buckets
  kodiak import start minio/photos --rate 50MiB
  kodiak import start --local photos --to photos-cold --storage-policy cold
Stop all writes to the source first. Run the command again to change the rate, or to retry keys that failed.";

/// See `kodiak import start --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Start {
    /// A remote of kodiak.toml, and one of its buckets. Default: all of them.
    #[arg(value_name = "REMOTE[/BUCKET]", required_unless_present = "local")]
    source: Option<String>,
    /// Import a bucket of this store instead.
    #[arg(long, value_name = "BUCKET", conflicts_with = "source", requires = "to")]
    local: Option<String>,
    /// The bucket to fill, which must be new or empty. Default: the source's name.
    #[arg(long, value_name = "BUCKET")]
    to: Option<String>,
    /// The storage policy of the new bucket.
    #[arg(long, value_name = "NAME")]
    storage_policy: Option<String>,
    /// Copy at most this much each second for each bucket, such as 50MiB. Default: no limit.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<ByteSize>,
    /// Leave out a bucket setting, by its name in the dry run. Can be repeated.
    #[arg(long, value_name = "SETTING", value_delimiter = ',')]
    skip_setting: Vec<String>,
    /// Let the source's setting replace that of an existing bucket. Can be repeated. Default: the bucket keeps its own.
    #[arg(long, value_name = "SETTING", value_delimiter = ',')]
    replace_setting: Vec<String>,
    /// Accept content that does not match its ETag or checksum, as from a source whose ETags are not MD5 digests.
    #[arg(long)]
    ignore_checksum: bool,
    /// Change nothing. Count the objects, and say what cannot be carried over.
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    /// Do not wait for the copy.
    #[arg(long, short)]
    detach: bool,
    #[command(flatten)]
    client: Client,
}

/// The part of a request that the dry run and the start share.
#[derive(Serialize)]
pub(super) struct Job<'a> {
    remote: Option<&'a str>,
    source: String,
    pub bucket: String,
    storage_policy: Option<&'a str>,
    skip_settings: &'a [String],
    /// Earlier releases refuse the field.
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    replace_settings: &'a [String],
}

#[derive(Deserialize)]
struct Started {
    report: Report,
    warnings: Vec<String>,
    /// Whether the source can have hidden keys. Release 0.3.0 does not say.
    #[serde(default)]
    needs_scan: bool,
}

fn parse_rate(text: &str) -> Result<ByteSize, String> {
    text.strip_suffix("/s").unwrap_or(text).parse()
}

impl Start {
    fn jobs(&self) -> Result<Vec<Job<'_>>> {
        let job = |remote, source: &str| Job {
            remote,
            source: source.to_owned(),
            bucket: self.to.as_deref().unwrap_or(source).to_owned(),
            storage_policy: self.storage_policy.as_deref(),
            skip_settings: &self.skip_setting,
            replace_settings: &self.replace_setting,
        };
        let Some(source) = self.source.as_deref().map(|source| source.trim_end_matches('/')) else {
            return Ok(self.local.iter().map(|bucket| job(None, bucket)).collect());
        };
        if let Some((remote, bucket)) = source.split_once('/') {
            ensure!(
                !remote.is_empty() && !bucket.contains('/'),
                "the source must be REMOTE or REMOTE/BUCKET, without a URL or a prefix. Define the remote in kodiak.toml"
            );
            return Ok(vec![job(Some(remote), bucket)]);
        }
        ensure!(self.to.is_none(), "--to needs one bucket: give the source as {source}/BUCKET");
        let mut names: Vec<String> = self.client.call("buckets", json!({ "remote": source }))?;
        ensure!(!names.is_empty(), "the remote {source} lists no buckets. Check its key, or name a bucket");
        for report in self.client.reports(Kind::Import, None)? {
            if report.state == State::Finished
                && report.remote.as_deref() == Some(source)
                && report.bucket == report.remote_bucket
            {
                complain(format_args!("Skipping {:?}: its import has finished.", report.bucket));
                names.retain(|name| *name != report.bucket);
            }
        }
        Ok(names.iter().map(|bucket| job(Some(source), bucket)).collect())
    }

    fn start(&self, job: &Job) -> Result<Started> {
        let mut request = json!(job);
        request["rate"] = json!(self.rate.map_or(0, |rate| rate.as_u64()));
        request["ignore_checksum"] = json!(self.ignore_checksum);
        if self.source.as_deref().is_some_and(|source| !source.trim_end_matches('/').contains('/')) {
            let mut of_all = request.clone();
            of_all["of_all"] = json!(true);
            match self.client.call::<Started>("start", of_all) {
                // Release 0.3.0 refuses the field before it changes anything.
                Err(error) if with_causes(&error).contains("unknown field `of_all`") => {}
                started => return started,
            }
        }
        self.client.call("start", request)
    }
}

pub(super) fn run(arguments: Start) -> Result<()> {
    let (jobs, client) = (arguments.jobs()?, &arguments.client);
    if arguments.dry_run {
        return super::plan::run(client, &jobs);
    }
    let (mut reports, mut refused) = (Vec::new(), Vec::new());
    let mut warnings = Warnings::default();
    let mut needs_scan = false;
    for job in &jobs {
        match arguments.start(job).with_context(|| format!("cannot import {}", job.source)) {
            Ok(started) => {
                warnings.add(&job.bucket, &started.warnings);
                needs_scan |= started.needs_scan;
                reports.push(started.report);
            }
            Err(error) => refused.push(printable(&with_causes(&error))),
        }
    }
    warnings.lines().for_each(|line| complain(format_args!("{line}")));
    // Applications are stopped at this point, so a refusal must not wait for the other buckets' copies.
    let wait = refused.is_empty() && !arguments.detach;
    if refused.is_empty() && !reports.is_empty() {
        let when = if needs_scan { "after `kodiak import scan`" } else { "now" };
        client.advise(&format!(
            "Started. Applications can switch {when}. The server keeps copying if this command is interrupted."
        ));
    }
    let outcome = if refused.is_empty() || !reports.is_empty() {
        super::conclude(client, &mut reports, wait)
    } else {
        Ok(())
    };
    ensure!(refused.is_empty(), "{}", refused.join("\n"));
    outcome
}

//! `kodiak import finish`.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_node::output::{complain, with_causes};
use kodiak_node::transfers::{Client, Kind, Report, State, printable};
use serde_json::json;

/// See `kodiak import finish --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  kodiak import finish photos\n  kodiak import finish --all")]
pub struct Finish {
    /// The bucket in this store.
    #[arg(required_unless_present = "all")]
    bucket: Option<String>,
    /// Finish every import.
    #[arg(long, conflicts_with_all = ["bucket", "force"])]
    all: bool,
    /// End the import at once, unverified. Objects that were not copied stay missing or unreadable.
    #[arg(long)]
    force: bool,
    /// Buckets of the source that you do not want to import.
    #[arg(long, value_name = "BUCKET", value_delimiter = ',', conflicts_with = "bucket")]
    leave_behind: Vec<String>,
    /// Also read every version on both sides, and compare the bytes.
    #[arg(long, conflicts_with = "force")]
    deep: bool,
    /// Do not wait for the verification.
    #[arg(long, short)]
    detach: bool,
    #[command(flatten)]
    client: Client,
}

pub(super) fn run(Finish { bucket, all, force, leave_behind, deep, detach, client }: Finish) -> Result<()> {
    let mut reports = client.reports(Kind::Import, bucket.as_deref())?;
    ensure!(
        !reports.is_empty(),
        "no bucket is being imported, so nothing was verified. Run `kodiak import start`"
    );
    for report in reports.iter_mut().filter(|report| report.state != State::Finished) {
        let mut request = json!({ "account": report.account, "bucket": report.bucket, "force": force });
        if deep {
            request["deep"] = json!(true);
        }
        *report = client.call("finish", request)?;
    }
    if force {
        complain(format_args!("Warning: objects that were not copied stay missing or unreadable."));
    } else if reports.iter().any(|report| report.state == State::Copying) {
        client.advise("The finish is queued. The verification starts when the copy ends.");
    }

    super::conclude(&client, &mut reports, !detach)?;
    name_unscanned(&reports);
    if all {
        require_all_buckets(&client, &reports, &leave_behind)?;
    }
    if detach {
        return Ok(());
    }
    let is_finished = reports.iter().all(|report| report.state == State::Finished);
    ensure!(is_finished, "the verification was interrupted. Run this command again");
    if deep { reports.iter().try_for_each(Report::require_deep) } else { Ok(()) }
}

fn name_unscanned(reports: &[Report]) {
    let unscanned =
        reports.iter().filter(|report| report.pass.as_ref().is_some_and(|pass| pass.may_hide_keys));
    let names: Vec<_> = unscanned.map(|report| printable(&report.bucket)).collect();
    if !names.is_empty() {
        complain(format_args!(
            "Not checked in {}: MinIO does not list a/b while any version of a exists. Run `kodiak import scan` \
             before you erase its drives.",
            names.join(", ")
        ));
    }
}

/// Names each remote's buckets without an import. That is an error if the operator has asked for all of them.
fn require_all_buckets(client: &Client, reports: &[Report], leave_behind: &[String]) -> Result<()> {
    let mut remotes: BTreeMap<&str, &Report> = BTreeMap::new();
    for report in reports {
        if let Some(remote) = report.remote.as_deref()
            && (report.of_all || !remotes.contains_key(remote))
        {
            remotes.insert(remote, report);
        }
    }

    let mut errors = Vec::new();
    for (remote, report) in remotes {
        let request = json!({ "account": report.account, "remote": remote });
        let text = match client.call::<Vec<String>>("missing-buckets", request) {
            Ok(mut names) => {
                names.retain(|name| !leave_behind.contains(name));
                if names.is_empty() {
                    continue;
                }
                format!(
                    "{remote} has buckets that were not imported: {}. Run `kodiak import start {remote}/BUCKET`, or \
                     add --leave-behind BUCKET",
                    names.join(", ")
                )
            }
            Err(error) => format!("cannot tell whether {remote} has other buckets: {}", with_causes(&error)),
        };
        if report.of_all {
            errors.push(printable(&text));
        } else {
            complain(format_args!("Note: {}", printable(&text)));
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

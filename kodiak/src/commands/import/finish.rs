//! `kodiak import finish`.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_node::output::{complain, with_causes};
use kodiak_node::text::printable;
use kodiak_node::transfers::{Client, Kind, Report, State};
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
    if reports.is_empty() {
        // Not an error: a finished import is reported for only a day, and a script may repeat the command.
        complain(format_args!("Note: there is no import to finish, so nothing was verified."));
    }
    let remotes = if all { remotes(&client, &reports)? } else { BTreeMap::new() };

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
    require_all_buckets(&client, &remotes, &leave_behind)?;
    if detach {
        return Ok(());
    }
    let is_finished = reports.iter().all(|report| report.state == State::Finished);
    ensure!(is_finished, "the verification was interrupted. Run this command again");
    if deep { reports.iter().try_for_each(Report::require_deep) } else { Ok(()) }
}

fn name_unscanned(reports: &[Report]) {
    let unscanned = reports.iter().filter(|report| report.may_hide_keys());
    let names: Vec<_> = unscanned.map(|report| printable(&report.bucket)).collect();
    if !names.is_empty() {
        complain(format_args!(
            "Not checked in {}: MinIO does not list a/b while any version of a exists. Only its drives show \
             whether it has such keys.",
            names.join(", ")
        ));
    }
}

#[derive(Default)]
struct Remote {
    account: String,
    /// Whether the operator has asked for all its buckets.
    wants_all: bool,
    /// Whether an import from it was still running. Otherwise the operator may have turned it off.
    is_in_use: bool,
}

fn remotes(client: &Client, reports: &[Report]) -> Result<BTreeMap<String, Remote>> {
    let refused = match client.call::<Vec<(String, String)>>("refused-remotes", json!({})) {
        // Release 0.3.0 keeps no such record.
        Err(error) if with_causes(&error).contains("kodiak-transfer has no") => Vec::new(),
        refused => refused?,
    };
    let mut remotes: BTreeMap<String, Remote> = BTreeMap::new();
    for (account, name) in refused {
        remotes.insert(name, Remote { account, wants_all: true, is_in_use: false });
    }

    for report in reports {
        let Some(name) = &report.remote else { continue };
        let remote = remotes.entry(name.clone()).or_default();
        if !remote.wants_all {
            remote.account.clone_from(&report.account);
        }
        remote.wants_all |= report.of_all;
        remote.is_in_use |= report.state != State::Finished;
    }
    Ok(remotes)
}

/// Names each remote's buckets without an import. That is an error if the operator has asked for all of them.
fn require_all_buckets(
    client: &Client,
    remotes: &BTreeMap<String, Remote>,
    leave_behind: &[String],
) -> Result<()> {
    let mut errors = Vec::new();
    for (remote, Remote { account, wants_all, is_in_use }) in remotes {
        let missing =
            client.call::<Vec<String>>("missing-buckets", json!({ "account": account, "remote": remote }));
        let is_error = *wants_all && (missing.is_ok() || *is_in_use);
        let text = match missing {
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
        if is_error {
            errors.push(printable(&text));
        } else {
            complain(format_args!("Note: {}", printable(&text)));
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

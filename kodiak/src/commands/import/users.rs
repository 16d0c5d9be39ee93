//! `kodiak import users`: unpacks MinIO's IAM export, and prints what the server makes of it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::Method;
use kodiak_node::output::say;
use kodiak_node::s3_client::Target;
use kodiak_proxy::s3::IMPORT_USERS_ROUTE;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Packed or unpacked. It leaves space for the rest of a request.
const MAX_BYTES: usize = 7 << 20;
/// The server looks up every access key in the identity service.
const TIMEOUT: Duration = Duration::from_secs(600);

/// See `kodiak import users --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  mc admin cluster iam export old
  kodiak import users old-iam-info.zip --dry-run
They become IAM users of the caller's account. The exit status is 1 if anything is skipped.")]
pub struct Users {
    /// The zip file from `mc admin cluster iam export`.
    file: PathBuf,
    /// Only report what would be imported.
    #[arg(long)]
    dry_run: bool,
    /// Overwrite users, groups and policies of an earlier import that differ from the file.
    #[arg(long)]
    replace: bool,
    /// Overwrite only policies and groups. Unlike --replace, this brings back no key that was deleted or deactivated.
    #[arg(long)]
    replace_policies: bool,
    /// The root user of the old store. Its service accounts become keys of the user minio-root, which reaches every bucket.
    #[arg(long, value_name = "NAME")]
    root_user: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    action: String,
    kind: String,
    name: String,
    notes: Vec<String>,
    #[serde(default)]
    newly_denied: Vec<String>,
}

/// Runs the command.
pub fn run(Users { file, dry_run, replace, replace_policies, root_user, json, target }: Users) -> Result<()> {
    let files = unpack(&file).with_context(|| {
        format!("cannot read {} as the zip file of `mc admin cluster iam export`", file.display())
    })?;
    let mut request = json!({"files": files, "dry_run": dry_run, "replace": replace, "root_user": root_user});
    // An earlier release refuses the field.
    if replace_policies {
        request["replace_policies"] = true.into();
    }
    let body = target.send_within(TIMEOUT, |client| {
        client.request(Method::POST, IMPORT_USERS_ROUTE, "", request.to_string().into())
    })?;
    let entries: Vec<Entry> =
        serde_json::from_slice(&body).context("unexpected response: upgrade the server")?;
    let [created, replaced, kept, dropped, skipped] = ["create", "replace", "keep", "drop", "skip"]
        .map(|action| entries.iter().filter(|entry| entry.action == action).count());
    if json {
        say!("{:#}", json!({"dry_run": dry_run, "entries": entries}));
    } else {
        for Entry { action, kind, name, notes, newly_denied } in &entries {
            let line = format!("{action:7}  {kind:7}  {name:20}  {}", notes.join("; "));
            say!("{}", line.trim_end().replace(char::is_control, "\u{fffd}"));
            if !newly_denied.is_empty() {
                say!("{:18}newly denied: {}", "", newly_denied.join(", "));
            }
        }
        let lead = if dry_run { "Dry run, so nothing is stored" } else { "Imported" };
        say!("{lead}: {created} new, {replaced} replaced, {kept} unchanged, {dropped} dropped.");
    }
    ensure!(skipped == 0, "{skipped} skipped: see the reasons above");
    Ok(())
}

fn read_up_to(source: impl Read, limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= limit, "it holds more than {} MiB", MAX_BYTES >> 20);
    Ok(bytes)
}

/// The files by their last names, so that an export may be unpacked, edited and packed again.
fn unpack(path: &Path) -> Result<BTreeMap<String, Value>> {
    let mut archive = zip::ZipArchive::new(Cursor::new(read_up_to(File::open(path)?, MAX_BYTES)?))?;
    let (mut files, mut left) = (BTreeMap::new(), MAX_BYTES);
    for index in 0..archive.len() {
        let member = archive.by_index(index)?;
        let name =
            String::from_utf8_lossy(member.name_raw()).rsplit(['/', '\\']).next().unwrap_or("").to_owned();
        // Folders, and what file managers add.
        if name.starts_with('.') || ["", "Thumbs.db", "desktop.ini"].contains(&name.as_str()) {
            continue;
        }
        let bytes = read_up_to(member, left)?;
        left -= bytes.len();
        let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
        ensure!(!is_malformed, "{name:?} is not UTF-8");
        let entries: Value = serde_json::from_str(&text).with_context(|| format!("{name:?} is not JSON"))?;
        ensure!(entries.is_object(), "{name:?} is not a JSON object");
        ensure!(files.insert(name.clone(), entries).is_none(), "it holds {name:?} twice");
    }
    Ok(files)
}

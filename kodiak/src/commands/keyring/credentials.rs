//! `kodiak keyring credentials`: the key behind limited keys, IAM keys and session tokens.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Subcommand;
use hyper::Method;
use kodiak_node::output::say;
use kodiak_proxy::s3::CREDENTIALS_ROUTE;
use serde::{Deserialize, Serialize};

use crate::commands::key::Common;

/// The server reads every access key of every account.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// See `kodiak keyring credentials --help`.
#[derive(Subcommand, Debug)]
pub enum CredentialsCommand {
    /// List the versions, and the access keys that still use an earlier one.
    #[command(after_help = "Example: kodiak keyring credentials status")]
    Status(Common),
    /// Add a version for new access keys and sessions. Existing ones keep working.
    #[command(after_help = "Example: kodiak keyring credentials rotate")]
    Rotate(Common),
    /// Stop accepting the earlier versions. Fails while an access key or a session could need one.
    #[command(after_help = "Example: kodiak keyring credentials retire")]
    Retire {
        /// Delete the access keys of the earlier versions in all accounts, and end their sessions.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Serialize, Deserialize)]
struct Status {
    versions: Vec<Version>,
    old_keys: Vec<Key>,
    deleted_keys: Vec<Key>,
}

#[derive(Serialize, Deserialize)]
struct Version {
    id: String,
    created: Option<String>,
    state: String,
}

#[derive(Serialize, Deserialize)]
struct Key {
    access_key: String,
    account: String,
    holder: String,
}

pub(super) fn run(command: CredentialsCommand) -> Result<()> {
    let (method, action, common) = match command {
        CredentialsCommand::Status(common) => (Method::GET, "", common),
        CredentialsCommand::Rotate(common) => (Method::POST, "rotate", common),
        CredentialsCommand::Retire { force: false, common } => (Method::POST, "retire", common),
        CredentialsCommand::Retire { force: true, common } => (Method::POST, "force-retire", common),
    };
    let body = common
        .target
        .send_within(TIMEOUT, |client| client.request(method, CREDENTIALS_ROUTE, action, Vec::new()))?;
    let status: Status = serde_json::from_slice(&body).context("unexpected response: upgrade the server")?;
    if common.json {
        say!("{}", serde_json::to_string_pretty(&status)?);
        return Ok(());
    }

    say!("{:<16}  {:<20}  STATE", "VERSION", "CREATED");
    for Version { id, created, state } in &status.versions {
        say!("{id:<16}  {:<20}  {state}", created.as_deref().unwrap_or("-"));
    }
    if !status.deleted_keys.is_empty() {
        print_keys("Deleted access keys", &status.deleted_keys);
    }
    print_keys("Access keys that use an earlier version", &status.old_keys);
    if action == "rotate" {
        say!("{}", super::BACK_UP);
    }
    Ok(())
}

fn print_keys(title: &str, keys: &[Key]) {
    say!("{title}: {}", keys.len());
    for Key { access_key, account, holder } in keys {
        say!("  {access_key:<32}  {account}  {}", holder.escape_debug());
    }
}

//! `kodiak key`: S3 access keys that are limited to one bucket or prefix, and access checks for any key.

mod check;
mod explain;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use hyper::Method;
use kodiak_node::command::root_key::{Root, parse_time};
use kodiak_node::output::say;
use kodiak_node::s3_client::Target;
use kodiak_proxy::s3::{KEYS_ROUTE, KeyLimits, LimitedKey};
use serde::{Deserialize, Serialize};
use serde_json::json;
use time::format_description::well_known::Rfc3339;

use crate::invocation::Invocation;

const CREATE: &str = "Examples:
  kodiak key create --bucket backups --name restic --expires 90d
  kodiak key create --bucket photos --prefix 2026/ --read-only --json
The secret is shown only once.";
const REVOKE: &str = "Example: kodiak key revoke KDLK5D41402ABC4B2A76B9719D911017";
const UNEXPECTED: &str = "unexpected response: the server may be too old to support limited keys";

/// See `kodiak key --help`.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Create a key for one bucket or prefix.
    #[command(after_help = CREATE)]
    Create(Create),
    /// List the account's limited keys, oldest first. `aws iam list-access-keys` lists those of an IAM user.
    #[command(after_help = "Example: kodiak key list --json")]
    List(Common),
    /// Revoke a key on every node. Its presigned URLs stop working too.
    #[command(after_help = REVOKE)]
    Revoke {
        /// The access key ID.
        access_key: String,
        #[command(flatten)]
        common: Common,
    },
    /// Say why a request would be allowed or denied, without performing it.
    #[command(after_help = explain::HELP)]
    Explain(explain::Explain),
    /// List the Deny statements that match nobody, and the imported keys that a configured key hides.
    #[command(after_help = check::HELP)]
    Check(Common),
    Root(Invocation<Root>),
}

/// The options of every `kodiak key` and `kodiak keyring credentials` command.
#[derive(Args, Debug)]
pub struct Common {
    #[command(flatten)]
    pub(super) target: Target,
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
}

/// See [`KeyCommand::Create`].
#[derive(Args, Debug)]
pub struct Create {
    /// The bucket, which must exist.
    #[arg(long)]
    bucket: String,
    /// Allow only object keys that start with this text. End it with a slash to mean a folder.
    #[arg(long)]
    prefix: Option<String>,
    /// Forbid uploads and deletions.
    #[arg(long)]
    read_only: bool,
    /// The key's name in `kodiak key list` and in the dashboard.
    #[arg(long, visible_alias = "name")]
    description: Option<String>,
    /// When the key stops working: a duration (90d, 12h), a date (at 00:00 UTC) or an RFC 3339 time. Default: never.
    #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
    expires: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// A request or a key, with its expiry in RFC 3339.
#[derive(Serialize, Deserialize)]
struct Expiring<T> {
    #[serde(flatten)]
    key: T,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// The access key that created this one no longer works.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    ended: bool,
}

fn parse_expiry(text: &str) -> Result<String> {
    Ok(parse_time(text)?.format(&Rfc3339)?)
}

/// Runs the command.
pub fn run(command: KeyCommand) -> Result<()> {
    match command {
        KeyCommand::Create(arguments) => create(arguments),
        KeyCommand::List(common) => list(&common),
        KeyCommand::Explain(arguments) => explain::run(arguments),
        KeyCommand::Root(command) => command.run(),
        KeyCommand::Check(common) => check::run(&common),
        KeyCommand::Revoke { access_key, common } => {
            common.target.call(Method::DELETE, KEYS_ROUTE, &access_key, Vec::new())?;
            if common.json {
                say!("{:#}", json!({ "revoked": access_key }));
            } else {
                say!("Revoked {access_key}.");
            }
            Ok(())
        }
    }
}

fn create(Create { bucket, prefix, read_only, description, expires, common }: Create) -> Result<()> {
    // An unset shell variable must not widen the key to the whole bucket.
    ensure!(prefix.as_deref() != Some(""), "--prefix is empty: omit it to allow the whole bucket");
    let limits = KeyLimits {
        bucket,
        prefix: prefix.unwrap_or_default(),
        read_only,
        description: description.unwrap_or_default(),
    };
    let request = serde_json::to_vec(&Expiring { key: limits, expires, ended: false })?;
    let body = common.target.call(Method::POST, KEYS_ROUTE, "", request)?;
    let created: Expiring<LimitedKey> = serde_json::from_slice(&body).context(UNEXPECTED)?;
    if common.json {
        say!("{}", serde_json::to_string_pretty(&created)?);
        return Ok(());
    }
    let client = common.target.client()?;
    say!("Created a key for {}. The secret is not shown again.", describe(&created));
    say!(
        "  export AWS_ENDPOINT_URL={} AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} AWS_DEFAULT_REGION={}",
        client.endpoint.to_string().trim_end_matches('/'),
        created.key.access_key,
        created.key.secret_key.as_ref().context(UNEXPECTED)?.expose(),
        client.region
    );
    Ok(())
}

fn list(common: &Common) -> Result<()> {
    let body = common.target.call(Method::GET, KEYS_ROUTE, "", Vec::new())?;
    let keys: Vec<Expiring<LimitedKey>> = serde_json::from_slice(&body).context(UNEXPECTED)?;
    if common.json {
        say!("{}", serde_json::to_string_pretty(&keys)?);
        return Ok(());
    }
    for entry in &keys {
        let LimitedKey { access_key, limits, user, created, .. } = &entry.key;
        let line = format!("{access_key}  {created}  {user}  {}  {}", describe(entry), limits.description);
        say!("{}", line.trim_end());
    }
    if keys.is_empty() {
        say!("No limited keys.");
    }
    Ok(())
}

fn describe(Expiring { key: LimitedKey { limits, .. }, expires, ended }: &Expiring<LimitedKey>) -> String {
    let until = expires.as_ref().map(|time| format!(" until {time}")).unwrap_or_default();
    let access = if limits.read_only { "read-only" } else { "read-write" };
    let end = if *ended { ", ended with its creator's access key" } else { "" };
    format!("s3://{}/{}* ({access}{until}{end})", limits.bucket, limits.prefix)
}

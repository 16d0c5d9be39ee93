//! `kodiak key`: S3 access keys that are limited to one bucket or prefix.

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use hyper::Method;
use kodiak_proxy::s3::{KEYS_ROUTE, KeyLimits, LimitedKey};
use serde_json::json;

use crate::output::say;
use crate::s3_client::Target;

const CREATE: &str = "Examples:
  kodiak key create --bucket backups
  kodiak key create --bucket photos --prefix 2026/ --read-only --description gallery --json
The secret is shown only once.";
const REVOKE: &str = "Example: kodiak key revoke KDLK5D41402ABC4B2A76B9719D911017";
const UNEXPECTED: &str = "unexpected response: the server may be too old to support limited keys";

/// See `kodiak key --help`.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Create a key for one bucket or prefix.
    #[command(after_help = CREATE)]
    Create(Create),
    /// List the account's limited keys, oldest first.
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
}

/// The options of every `kodiak key` command.
#[derive(Args, Debug)]
pub struct Common {
    #[command(flatten)]
    target: Target,
    /// Print JSON.
    #[arg(long)]
    json: bool,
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
    /// A note that `kodiak key list` shows.
    #[arg(long)]
    description: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// Runs the command.
pub fn run(command: KeyCommand) -> Result<()> {
    match command {
        KeyCommand::Create(arguments) => create(arguments),
        KeyCommand::List(common) => list(&common),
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

fn create(Create { bucket, prefix, read_only, description, common }: Create) -> Result<()> {
    // An unset shell variable must not widen the key to the whole bucket.
    anyhow::ensure!(prefix.as_deref() != Some(""), "--prefix is empty: omit it to allow the whole bucket");
    let limits = KeyLimits {
        bucket,
        prefix: prefix.unwrap_or_default(),
        read_only,
        description: description.unwrap_or_default(),
    };
    let body = common.target.call(Method::POST, KEYS_ROUTE, "", serde_json::to_vec(&limits)?)?;
    let key: LimitedKey = serde_json::from_slice(&body).context(UNEXPECTED)?;
    if common.json {
        say!("{}", serde_json::to_string_pretty(&key)?);
        return Ok(());
    }
    let client = common.target.client()?;
    say!("Created a key for {}. The secret is not shown again.", describe(&key.limits));
    say!(
        "  export AWS_ENDPOINT_URL={} AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} AWS_DEFAULT_REGION={}",
        client.endpoint.to_string().trim_end_matches('/'),
        key.access_key,
        key.secret_key.as_ref().context(UNEXPECTED)?.expose(),
        client.region
    );
    Ok(())
}

fn list(common: &Common) -> Result<()> {
    let body = common.target.call(Method::GET, KEYS_ROUTE, "", Vec::new())?;
    let keys: Vec<LimitedKey> = serde_json::from_slice(&body).context(UNEXPECTED)?;
    if common.json {
        say!("{}", serde_json::to_string_pretty(&keys)?);
        return Ok(());
    }
    for LimitedKey { access_key, limits, user, created, .. } in &keys {
        let line = format!("{access_key}  {created}  {user}  {}  {}", describe(limits), limits.description);
        say!("{}", line.trim_end());
    }
    if keys.is_empty() {
        say!("No limited keys.");
    }
    Ok(())
}

fn describe(limits: &KeyLimits) -> String {
    let access = if limits.read_only { "read-only" } else { "read-write" };
    format!("s3://{}/{}* ({access})", limits.bucket, limits.prefix)
}

//! `kodiak bucket`: enough to give an application a bucket without installing an S3 client.

mod moves;
mod rewind;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use hyper::Method;
use kodiak_node::command::bucket::Quota;
use kodiak_node::output::say;
use kodiak_node::s3_client::Target;
use kodiak_proxy::observe::printable;
use serde::{Deserialize, Serialize};

use crate::invocation::Invocation;

/// See `kodiak bucket --help`.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// Create a private bucket.
    #[command(after_help = "Example: kodiak bucket create backups && kodiak key create --bucket backups")]
    Create {
        /// 3 to 63 lowercase letters, digits, dots and hyphens.
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// List the account's buckets.
    #[command(after_help = "Example: kodiak bucket list --json")]
    List {
        #[command(flatten)]
        target: Target,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    Quota(Invocation<Quota>),
    /// Return a versioned bucket or prefix to how it was at a point in time. Without --apply, it is a dry run.
    Rewind(rewind::Rewind),
    /// Change a bucket's storage policy, and move its objects there while clients keep working.
    Move(moves::Move),
}

/// A response to ListBuckets.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    buckets: Buckets,
    continuation_token: Option<String>,
}

#[derive(Deserialize)]
struct Buckets {
    #[serde(rename = "Bucket", default)]
    entries: Vec<Bucket>,
}

#[derive(Serialize, Deserialize)]
struct Bucket {
    #[serde(alias = "Name")]
    name: String,
    #[serde(alias = "CreationDate")]
    created: String,
}

/// Runs the command.
pub fn run(command: BucketCommand) -> Result<()> {
    match command {
        BucketCommand::Quota(command) => command.run()?,
        BucketCommand::Rewind(arguments) => rewind::run(arguments)?,
        BucketCommand::Move(arguments) => moves::run(arguments)?,
        BucketCommand::Create { name, target } => {
            // With a slash, the request would overwrite an object.
            ensure!(
                !name.contains('/') && !name.trim_matches('.').is_empty(),
                "{name:?} is not a bucket name: give only the name, such as backups"
            );
            target.send(|client| client.create_bucket(&name))?;
            say!("Created the bucket {name}.");
        }
        BucketCommand::List { target, json: true } => {
            say!("{}", serde_json::to_string_pretty(&list(&target)?)?)
        }
        BucketCommand::List { target, json: false } => {
            list(&target)?.iter().for_each(|Bucket { name, created }| say!("{created}  {}", printable(name)));
        }
    }
    Ok(())
}

fn list(target: &Target) -> Result<Vec<Bucket>> {
    let (mut buckets, mut next) = (Vec::new(), Some(("max-buckets", "1000".to_owned())));
    while let Some((parameter, value)) = next {
        let body = target.call(Method::GET, parameter, &value, Vec::new())?;
        let page: Page = quick_xml::de::from_reader(&body[..]).context("cannot parse the list of buckets")?;
        buckets.extend(page.buckets.entries);
        next = page
            .continuation_token
            .filter(|token| !token.is_empty())
            .map(|token| ("continuation-token", token));
    }
    Ok(buckets)
}

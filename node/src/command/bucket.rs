//! `kodiak bucket quota`.

use anyhow::{Context as _, Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use serde_json::json;

use super::context::account;
use super::{Command, Context, Effect, Needs, Outcome};
use crate::audit;
use crate::config::settings::units;
use crate::output::say;

/// Swift's container quotas, which bind S3 too.
const BYTES: &str = "x-container-meta-quota-bytes";
const OBJECTS: &str = "x-container-meta-quota-count";

const EXAMPLES: &str = "Examples:
  kodiak bucket quota photos --bytes 100GiB
  kodiak bucket quota photos --objects none    remove that limit
  kodiak bucket quota photos                   show the limits
A limit below the bucket's present size deletes nothing, and refuses further uploads.";

/// Show or set how much a bucket may hold.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Quota {
    /// The bucket or Swift container.
    bucket: String,
    /// The most bytes, such as 100GiB, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bytes: Option<Limit>,
    /// The most objects, or `none`.
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    objects: Option<Limit>,
    /// Storage account, such as `AUTH_test`. Default: the root user's.
    #[arg(long)]
    account: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct Limit(Option<i64>);

fn parse_count(text: &str) -> Result<Limit> {
    if text == "none" {
        return Ok(Limit(None));
    }
    let count = text.parse().ok().filter(|count| *count >= 0);
    Ok(Limit(Some(count.context("expected a whole number, or `none`")?)))
}

fn parse_bytes(text: &str) -> Result<Limit> {
    parse_count(text).or_else(|_| Ok(Limit(Some(units::bytes(text)?))))
}

impl Quota {
    /// An empty value removes a header.
    fn changes(&self) -> Vec<(String, String)> {
        let header = |(name, limit): (&str, Option<Limit>)| {
            Some((name.to_owned(), limit?.0.map(|limit| limit.to_string()).unwrap_or_default()))
        };
        [(BYTES, self.bytes), (OBJECTS, self.objects)].into_iter().filter_map(header).collect()
    }
}

impl Command for Quota {
    const NAME: &'static str = "bucket quota";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        if self.changes().is_empty() { Effect::Reads } else { Effect::Changes }
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        let account = account(&settings, self.account.as_deref())?;
        let name = &self.bucket;
        ensure!(!name.is_empty() && !name.contains('/'), "{name:?} is not a bucket name");
        let store = context.runner()?.store()?;
        let find = || {
            let found = context.block_on(async { Ok(store.find_bucket(&account, name).await?) })?;
            found.with_context(|| {
                format!("the account {account} has no bucket {name}. For another one's, pass --account")
            })
        };

        let mut bucket = find()?;
        let changes = self.changes();
        if !changes.is_empty() {
            let changed =
                context.block_on(async { Ok(store.update_container(&account, name, changes).await?) });
            audit::report(&settings, "SetBucketQuota", &format!("{account}/{name}"), changed)?;
            bucket = find()?;
        }

        let limit = |header: &str| bucket.header(header).and_then(|value| value.parse::<u64>().ok());
        let bytes =
            limit(BYTES).map_or("no limit of bytes".into(), |bytes| format!("at most {}", ByteSize(bytes)));
        let objects =
            limit(OBJECTS).map_or("no limit of objects".into(), |count| format!("at most {count} objects"));
        say!("{name}: {bytes}, {objects}.");
        Outcome::of(
            json!({ "bucket": name, "account": account, "bytes": limit(BYTES), "objects": limit(OBJECTS) }),
        )
    }
}

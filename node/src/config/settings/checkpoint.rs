//! The `[checkpoint]` section.

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::Settings;

/// The section `[checkpoint]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckpointSettings {
    /// The name of a `[proxy.remote.NAME]`.
    pub remote: String,
    pub bucket: String,
    /// Seconds from the start of one checkpoint to the start of the next.
    #[serde(default = "hourly")]
    pub every: u64,
    #[serde(default = "for_a_day")]
    pub keep: usize,
    /// Seconds in which every chunk at the remote is read back once. 0 disables that.
    #[serde(default = "monthly")]
    pub verify_every: u64,
}

fn monthly() -> u64 {
    30 * 24 * 3600
}

fn hourly() -> u64 {
    3600
}

fn for_a_day() -> usize {
    24
}

impl CheckpointSettings {
    pub fn check(&self, all: &Settings) -> Result<()> {
        let CheckpointSettings { remote, bucket, every, keep, .. } = self;
        ensure!(
            all.identity.is_some(),
            "[checkpoint] requires [identity], whose key encrypts the checkpoints"
        );
        let Some(limits) = all.proxy.remotes.get(remote) else {
            bail!("checkpoint.remote is {remote:?}: add a section [proxy.remote.{remote}]");
        };
        // Checkpoints have a client of their own, which reaches only this bucket.
        ensure!(
            !limits.read_only,
            "checkpoint.remote is {remote:?}, which has read_only = true: use another remote"
        );
        ensure!(
            limits.buckets.as_ref().is_none_or(|allowed| allowed.contains(bucket)),
            "checkpoint.bucket is {bucket:?}: add it to proxy.remote.{remote}.buckets"
        );
        let is_plain = |it: char| it.is_ascii_alphanumeric();
        ensure!(
            bucket.starts_with(is_plain) && bucket.chars().all(|it| is_plain(it) || "-._".contains(it)),
            "checkpoint.bucket is {bucket:?}: use the name of a bucket, without a path"
        );
        ensure!(*every > 0, "checkpoint.every must be positive");
        ensure!((1..=1000).contains(keep), "checkpoint.keep is {keep}: use 1 to 1000");
        Ok(())
    }
}

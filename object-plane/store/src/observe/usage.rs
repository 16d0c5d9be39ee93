//! The space of every account, and of the largest buckets.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::cluster::{NodeState, Question};
use super::{Observer, Space};
use crate::boxed;
use crate::store::StoreError;

const MAX_BUCKETS: usize = 100_000;

/// The body of a request for a [`Usage`].
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UsageQuery {
    pub account: Option<String>,
    pub bucket: Option<String>,
    /// Buckets to name.
    pub limit: usize,
}

/// Who uses the space.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// Every member of the cluster. The figures come from a quorum, so they are complete without some of them.
    pub nodes: Vec<NodeState>,
    /// The accounts that could not be read, and why. No figure includes them.
    pub unreadable_accounts: BTreeMap<String, String>,
    /// All selected buckets. `None` if an account could not be read.
    pub total: Option<Space>,
    /// The accounts that have selected buckets, the largest first.
    pub accounts: Vec<UsageRow>,
    /// The largest buckets.
    pub buckets: Vec<UsageRow>,
    /// The number of buckets beyond the limit. Their accounts' figures include them.
    pub omitted_buckets: usize,
}

/// An account or a bucket.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UsageRow {
    /// The account.
    pub account: String,
    /// `None` for a whole account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// What it holds.
    #[serde(flatten)]
    pub space: Space,
}

/// Why there is no [`Usage`], in a sentence.
pub enum UsageError {
    Invalid(String),
    Unavailable(String),
}

/// Returns how many rows it removed.
fn keep_largest(rows: &mut Vec<UsageRow>, limit: usize) -> usize {
    rows.sort_by_key(|row| Reverse(row.space.disk_bytes));
    rows.drain(limit.min(rows.len())..).count()
}

impl Observer {
    #[doc(hidden)]
    pub async fn usage(&self, query: UsageQuery) -> Result<Usage, UsageError> {
        if query.limit > MAX_BUCKETS {
            return Err(UsageError::Invalid(format!("The limit must be at most {MAX_BUCKETS}.")));
        }
        let (usage, nodes) = tokio::join!(self.measure(&query), self.gather(&Question::Ping, Ok(())));
        let nodes: Vec<NodeState> = nodes.into_iter().map(|(node, _)| node).collect();

        let usage = usage.map_err(|error| {
            let problem =
                |node: &NodeState| Some(format!(" Node {}: {}.", node.name, node.problem.as_ref()?));
            let problems: String = nodes.iter().filter_map(problem).collect();
            UsageError::Unavailable(format!("Cannot read the usage: {error}.{problems}"))
        })?;
        if usage.accounts.is_empty()
            && usage.total.is_some()
            && (query.account.is_some() || query.bucket.is_some())
        {
            let name = query.bucket.map(|name| format!(" {name:?}")).unwrap_or_default();
            let place = query.account.map(|name| format!(" in the account {name:?}")).unwrap_or_default();
            return Err(UsageError::Invalid(format!("There is no bucket{name}{place}.")));
        }
        Ok(Usage { nodes, ..usage })
    }

    #[boxed]
    pub(super) async fn measure(&self, query: &UsageQuery) -> Result<Usage, StoreError> {
        // The other accounts hold uploads, which count for their owners, and small internal records.
        let is_shown = |account: &str| !account.starts_with('\0');
        let accounts = match &query.account {
            Some(account) if is_shown(account) => [account.clone()].into(),
            Some(_) => [].into(),
            None => self.store.accounts_where(is_shown).await?,
        };

        let mut usage = Usage::default();
        for account in accounts {
            if let Err(error) = self.add_account(&mut usage, &account, query).await {
                usage.unreadable_accounts.insert(account, error.to_string());
            }
            if usage.buckets.len() > 2 * query.limit {
                usage.omitted_buckets += keep_largest(&mut usage.buckets, query.limit);
            }
        }
        usage.omitted_buckets += keep_largest(&mut usage.buckets, query.limit);
        keep_largest(&mut usage.accounts, usize::MAX);

        if usage.unreadable_accounts.is_empty() {
            usage.total = Some(usage.accounts.iter().map(|row| row.space).fold(Space::EMPTY, Space::plus));
        }
        Ok(usage)
    }

    /// Changes nothing if it fails.
    async fn add_account(
        &self,
        usage: &mut Usage,
        account: &str,
        query: &UsageQuery,
    ) -> Result<(), StoreError> {
        let row = |bucket, space| UsageRow { account: account.to_owned(), bucket, space };
        let mut total = None;
        let mut largest = Vec::new();
        let mut omitted = 0;

        let mut buckets = self.store.bucket_totals(account, query.bucket.as_deref());
        while let Some(bucket) = buckets.next().await? {
            let space = self.store.space_of(&bucket)?;
            total = Some(total.unwrap_or(Space::EMPTY).plus(space));
            largest.push(row(Some(bucket.name), space));
            if largest.len() > 2 * query.limit {
                omitted += keep_largest(&mut largest, query.limit);
            }
        }

        usage.accounts.extend(total.map(|space| row(None, space)));
        usage.buckets.extend(largest);
        usage.omitted_buckets += omitted;
        Ok(())
    }
}

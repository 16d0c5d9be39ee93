//! Counts which volumes, images and backups use the chunks in the store.
//!
//! Owners share chunks, so no total can be kept for each. A count reads every reference instead. It runs in the
//! background, in short statements, and only when somebody asks. Its result is reused for ten times as long as it took.

mod owners;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use kodiak_dashboard::status::ChunkUsage;
use kodiak_service::db::{Database, row, rows};
use kodiak_service::values;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::output::with_causes;
use owners::Owners;

/// The path below `/_admin/` on the S3 port.
pub const ROUTE: &str = "chunks";

/// The references that one statement reads. It adds the others of its last chunk.
const PAGE: i64 = 20_000;
const REUSE_FACTOR: u32 = 10;
/// After this, a caller gets the previous result.
const WAIT: Duration = Duration::from_secs(2);
/// The highest `--limit` of `kodiak usage`.
const MAX_OWNERS: usize = 100_000;

const PAGE_END: &str = "SELECT chunk FROM manifest_chunks WHERE chunk > $1 ORDER BY chunk LIMIT 1 OFFSET $2";
/// One row for each set of manifests, with the size of the chunks that exactly these have.
const SHARES: &str = "
    SELECT holders, CAST(SUM(size) AS BIGINT) AS bytes FROM (
        SELECT chunk, string_agg(manifest, ' ') AS holders
        FROM (SELECT DISTINCT chunk, manifest FROM manifest_chunks WHERE chunk > $1 AND chunk <= $2) uses
        GROUP BY chunk
    ) held JOIN chunks ON id = chunk
    WHERE id > $1 AND id <= $2 AND stored > 0 AND (store = '' OR store LIKE 'policy:%')
    GROUP BY holders";

#[derive(Default)]
pub(crate) struct ChunkCounter {
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    is_counting: bool,
    last: Option<Count>,
}

struct Count {
    result: Result<Arc<ChunkUsage>, String>,
    begun: Instant,
    reuse_until: Instant,
}

impl ChunkCounter {
    /// The `limit` largest owners, or a clause that says why they are unknown.
    pub async fn largest(&self, database: Option<Database>, limit: usize) -> Result<ChunkUsage, String> {
        let database = database.ok_or("this node's control plane does not run")?;
        if !database.is_reachable() {
            return Err("the database is down".into());
        }
        self.refresh(database);
        let _ = timeout(WAIT, self.state.subscribe().wait_for(|state| !state.is_counting)).await;

        let state = self.state.borrow();
        let last = state.last.as_ref().ok_or("they are still being counted")?;
        let all = last.result.clone()?;

        let mut usage = ChunkUsage::default();
        usage.owners = all.owners.iter().take(limit).cloned().collect();
        usage.omitted_owners = all.omitted_owners + all.owners.len().saturating_sub(limit) as u64;
        usage.total_bytes = all.total_bytes;
        usage.other_bytes = all.other_bytes;
        usage.age_seconds = last.begun.elapsed().as_secs();
        Ok(usage)
    }

    /// The task ends with its count, or with an error once the database closes.
    fn refresh(&self, database: Database) {
        let begun = Instant::now();
        let is_due = self.state.send_if_modified(|state| {
            state.last.take_if(|last| last.result.is_err());
            let is_fresh = state.last.as_ref().is_some_and(|last| begun < last.reuse_until);
            !is_fresh && !std::mem::replace(&mut state.is_counting, true)
        });
        if !is_due {
            return;
        }

        let state = self.state.clone();
        tokio::spawn(async move {
            let result = count(&database, PAGE).await.map(Arc::new).map_err(|error| with_causes(&error));
            let reuse_until = Instant::now() + begun.elapsed() * REUSE_FACTOR;
            state
                .send_replace(State { is_counting: false, last: Some(Count { result, begun, reuse_until }) });
        });
    }
}

async fn count(database: &Database, page: i64) -> Result<ChunkUsage> {
    let mut owners = Owners::read(database).await?;
    let mut usage = ChunkUsage::default();

    let mut after = i64::MIN;
    while after < i64::MAX {
        let mut db = database.read().await?;
        let end = row(&mut db, PAGE_END, values![after, page]).await?;
        let last = end.map_or(Ok(i64::MAX), |row| row.get("chunk"))?;
        for share in rows(&mut db, SHARES, values![after, last]).await? {
            let bytes = share.get::<i64>("bytes")?.cast_unsigned();
            usage.total_bytes += bytes;
            if !owners.charge(share.get::<String>("holders")?.split(' '), bytes) {
                usage.other_bytes += bytes;
            }
        }
        after = last;
    }

    usage.owners = owners.into_list();
    usage.owners.retain(|owner| owner.bytes > 0);
    usage.owners.sort_by_key(|owner| Reverse((owner.bytes, owner.unshared_bytes)));
    usage.omitted_owners = usage.owners.len().saturating_sub(MAX_OWNERS) as u64;
    usage.owners.truncate(MAX_OWNERS);
    Ok(usage)
}

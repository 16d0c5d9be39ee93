//! Registers the names of existing buckets when the server starts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use kodiak_proxy::store::{AdoptError, BucketNames, Store};

const RETRY: Duration = Duration::from_secs(5);
/// Cluster nodes start in any order, so a node waits only this long for the others before it serves.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

fn refusal(collisions: &AdoptError) -> String {
    format!(
        "cannot set proxy.s3.bucket_names = \"global\": {collisions}. Start with \"per-account\", move or delete these \
         buckets, and try again"
    )
}

/// Applies `proxy.s3.bucket_names`. Fails if global names collide. While the store is unavailable, the work continues
/// in the background.
pub async fn start(store: &Arc<Store>, names: BucketNames, is_member: bool) -> Result<()> {
    store.set_bucket_names(names);
    let first = match (is_member, names) {
        (false, _) => Some(store.adopt_bucket_names().await),
        (true, BucketNames::Global) => {
            tokio::time::timeout(CLUSTER_TIMEOUT, store.adopt_bucket_names()).await.ok()
        }
        (true, BucketNames::PerAccount) => None,
    };
    match first {
        Some(Ok(())) => {}
        Some(Err(collisions @ AdoptError::Collisions(_))) => bail!(refusal(&collisions)),
        Some(Err(AdoptError::Store(_))) | None => drop(tokio::spawn(keep_trying(store.clone()))),
    }
    Ok(())
}

async fn keep_trying(store: Arc<Store>) {
    loop {
        match store.adopt_bucket_names().await {
            Ok(()) => return,
            Err(AdoptError::Store(error)) => tracing::debug!(%error, "cannot register bucket names yet"),
            Err(collisions) => {
                tracing::error!("{}. Until then this node uses per-account names", refusal(&collisions));
                store.set_bucket_names(BucketNames::PerAccount);
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

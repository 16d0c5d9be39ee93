//! Finds the other containers that a bucket's Swift large objects keep their segments in. They do not move with it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Directory, ObjectPath, PolicyIndex};

use super::job::names;
use super::{Moves, data_policy};
use crate::large;
use crate::store::{StoreError, VersionRow, WhichVersion};

const MANIFESTS_AT_ONCE: usize = 8;

/// Whether a listed version can be a manifest. That of a dynamic large object is listed like any empty object.
pub(super) fn may_be_manifest(version: &VersionRow) -> bool {
    !version.marker && (version.row.extra("slo_etag").is_some() || version.row.size() == 0)
}

impl Moves {
    /// The containers with segments of these versions whose blocks survive less than `to`, with their weakest policy.
    pub(super) async fn weaker_segments(
        &self,
        bucket: &Directory,
        manifests: &[VersionRow],
        to: PolicyIndex,
    ) -> Result<BTreeMap<String, String>, StoreError> {
        let (account, own) = names(&bucket.name);
        let reads: Vec<_> =
            manifests.iter().map(|version| self.segment_containers(bucket, version)).collect();
        let containers: Vec<_> =
            stream::iter(reads).buffer_unordered(MANIFESTS_AT_ONCE).try_collect().await?;

        let mut weaker = BTreeMap::new();
        for name in BTreeSet::from_iter(containers.into_iter().flatten()).into_iter().filter(|it| it != own) {
            let Some(container) = self.store.find_bucket(account, &name).await? else { continue };
            let moving = self.read_move(&container.name).await?.filter(|(state, _)| state.is_of(&container));
            let leaving = moving.into_iter().flat_map(|(state, _)| state.progress.from);
            let weakest = (leaving.chain([data_policy(&container)]))
                .min_by_key(|policy| self.store.map().equivalent_replicas(*policy).ok());
            if let Some(policy) = weakest.filter(|policy| self.is_weaker(*policy, to)) {
                weaker.insert(name, self.store.policies().name(policy).to_owned());
            }
        }
        Ok(weaker)
    }

    async fn segment_containers(
        &self,
        bucket: &Directory,
        version: &VersionRow,
    ) -> Result<BTreeSet<String>, StoreError> {
        let (account, container) = names(&bucket.name);
        let path = ObjectPath::new(account, container, &version.row.name);
        let which = version.id.map_or(WhichVersion::Null, WhichVersion::Id);
        let key = self.store.key_state(&path, bucket.policy, true).await?;
        let object = match Box::pin(self.store.open_found(key, which)).await {
            Err(StoreError::NoObject) => return Ok(BTreeSet::new()),
            opened => opened?,
        };

        let container_of = |path: &str| Some(path.trim_start_matches('/').split_once('/')?.0.to_owned());
        if object.record().header(large::STATIC).is_some() {
            return match large::read_manifest(&object).await {
                Ok(manifest) => {
                    Ok(manifest.entries.iter().filter_map(|entry| container_of(&entry.name)).collect())
                }
                // The move reports that object.
                Err(StoreError::Corrupt(_)) => Ok(BTreeSet::new()),
                Err(error) => Err(error),
            };
        }
        let prefix = object.record().header(large::DYNAMIC).unwrap_or_default();
        Ok(container_of(&percent_encoding::percent_decode_str(prefix).decode_utf8_lossy())
            .into_iter()
            .collect())
    }
}

//! The hidden containers that hold versions.

use std::collections::HashMap;

use kodiak_storage_api::{DirectoryInfo, Entry, ListQuery, Mode, NameRange, PolicyIndex};

use super::{ACCOUNT, Versioning, versions_container};
use crate::boxed;
use crate::store::transfer::is_importing;
use crate::store::{Store, StoreError};

/// Hidden containers that are read at once.
const PAGE: usize = 10_000;

impl Store {
    /// Makes a container that is there, or is about to be, one that can keep versions: the container of
    /// the versions comes before the header that says so.
    pub async fn prepare_versions(
        &self,
        account: &str,
        container: &str,
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        if self.map().mode(policy)? == Mode::Available {
            let why = "versioning requires a `strict` storage policy; this container's is `available`";
            return Err(StoreError::Refused(why.into()));
        }
        let bucket = self.find_bucket(account, container).await?;
        if bucket.is_some_and(|bucket| is_importing(&bucket) && Versioning::of(&bucket) == Versioning::Never)
        {
            return Err(StoreError::Refused(
                "Versioning cannot be enabled until the bucket's import is finished.".into(),
            ));
        }
        self.create_account(account, vec![(ACCOUNT.into(), "True".into())]).await?;
        self.create_hidden(account, &versions_container(container), policy).await.map(drop)
    }

    /// It is there but after a crash in the middle of a container's deletion. The caller holds no lock.
    #[boxed]
    pub(super) async fn make_versions_container(
        &self,
        account: &str,
        container: &str,
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        self.ensure_hidden((account, container), (account, &versions_container(container)), policy).await
    }

    /// Before a container goes, that of its versions does; it is made again if the container stays.
    pub(in crate::store) async fn delete_versions_container(
        &self,
        account: &str,
        container: &str,
    ) -> Result<(), StoreError> {
        let versions = versions_container(container);
        match self.container(account, &versions).await {
            Ok(_) => self.remove_container(account, &versions).await.map(drop),
            Err(StoreError::NoContainer) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// One page of the names of an account's containers that have, or have had, versions.
    pub(in crate::store) async fn versioned_containers(
        &self,
        account: &str,
        after: Option<&str>,
    ) -> Result<Vec<String>, StoreError> {
        let prefix = versions_container("");
        let query = ListQuery {
            prefix: prefix.clone(),
            marker: after.map(versions_container),
            limit: PAGE,
            ..ListQuery::default()
        };
        let page = self.list_all_containers(account, query).await?;
        Ok(page
            .entries
            .iter()
            .filter_map(|entry| entry.name().strip_prefix(&prefix))
            .map(str::to_owned)
            .collect())
    }

    /// Bytes of all versions of a container's objects, but those without an id.
    pub async fn version_bytes(&self, info: &DirectoryInfo) -> Result<u64, StoreError> {
        if Versioning::of(&info.directory) == Versioning::Never {
            return Ok(0);
        }
        let Some((account, container)) = info.directory.name.split_once('/') else { return Ok(0) };
        match self.container(account, &versions_container(container)).await {
            Ok(versions) => Ok(versions.stats.bytes),
            Err(StoreError::NoContainer) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Adds the bytes of versions to the containers of an account's page.
    pub async fn add_version_bytes(
        &self,
        account: &DirectoryInfo,
        page: &mut [Entry],
    ) -> Result<(), StoreError> {
        if account.directory.header(ACCOUNT).is_none() || page.is_empty() {
            return Ok(());
        }
        let mut names = page.iter().map(Entry::name);
        let Some(first) = names.next() else { return Ok(()) };
        let last = names.next_back().unwrap_or(first);
        let (low, high) = if first <= last { (first, last) } else { (last, first) };
        let (low, high) = (versions_container(low), format!("{}\0", versions_container(high)));
        let mut query = ListQuery {
            prefix: versions_container(""),
            names: NameRange { from: low, to: Some(high) },
            limit: PAGE,
            ..ListQuery::default()
        };
        let mut bytes: HashMap<String, u64> = HashMap::new();
        loop {
            let found = self.list_all_containers(&account.directory.name, query.clone()).await?;
            query.marker = found.entries.last().map(|entry| entry.name().to_owned());
            for entry in found.entries {
                let Entry::Row(row) = entry else { continue };
                if let Some(of) = row.name.strip_prefix(&query.prefix) {
                    bytes.insert(of.to_owned(), row.bytes);
                }
            }
            if !found.truncated {
                break;
            }
        }
        for entry in page {
            if let Entry::Row(row) = entry {
                row.bytes += bytes.get(&row.name).copied().unwrap_or(0);
            }
        }
        Ok(())
    }
}

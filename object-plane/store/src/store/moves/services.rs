//! Lets the containers of the services move: images, volumes, backups and the audit trail.
//!
//! A client's write reads its bucket before and after. A guest's flush cannot afford that, so these writes remember the
//! container's policy for [`LEASE`], and a move waits that long before it looks for objects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_storage_api::{ListQuery, Mode, ObjectPath, PolicyIndex};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{DataLocation, Moves};
use crate::store::upload::CUT_FROM;
use crate::store::{AUDIT_ACCOUNT, NewObject, Precondition, Store, StoreError, Upload};

/// The account of images, volumes and backups.
pub const SERVICES_ACCOUNT: &str = ".kodiak";
pub(super) const LEASE: Duration = Duration::from_secs(1);
const MAX_CONTAINERS: usize = 1000;

/// Where each container's new blocks go, and when the read of that began.
#[derive(Default)]
pub(super) struct Locations(Mutex<HashMap<String, (DataLocation, Instant)>>);

/// Whether a container belongs to the services, and can move. One whose name ends with a policy's index serves a volume type.
pub fn is_movable_service_container(account: &str, container: &str) -> bool {
    let has_own_policy = container.rsplit_once('-').is_some_and(|(_, end)| end.parse::<u16>().is_ok());
    [SERVICES_ACCOUNT, AUDIT_ACCOUNT].contains(&account) && !has_own_policy
}

impl Moves {
    /// The account and the name of each container of the services that can move.
    pub async fn service_containers(&self) -> Result<Vec<(String, String)>, StoreError> {
        let mut found = Vec::new();
        for account in [SERVICES_ACCOUNT, AUDIT_ACCOUNT] {
            let query = ListQuery { limit: MAX_CONTAINERS, ..ListQuery::default() };
            let entries = match self.store.list_containers(account, query).await {
                Err(StoreError::NoAccount) => continue,
                page => page?.entries,
            };
            let names = entries.iter().map(|entry| entry.name());
            let movable = names.filter(|name| is_movable_service_container(account, name));
            found.extend(movable.map(|name| (account.to_owned(), name.to_owned())));
        }
        Ok(found)
    }
}

impl Store {
    /// Stores an object of a service through a new upload. Its blocks go where its container has moved to.
    #[doc(hidden)]
    pub async fn put_internal(
        self: &Arc<Self>,
        upload: Upload,
        content: Bytes,
        object: NewObject,
        condition: Precondition,
    ) -> Result<(), StoreError> {
        let (path, policy) = upload.destination();
        let placed = match self.may_have_moved(policy, content.len()) {
            true => Some((path.clone(), Box::pin(self.service_location(path)).await?)),
            false => None,
        };
        let mut upload = upload.at(placed.as_ref().map(|(_, (location, _))| *location).unwrap_or_default());
        upload.write(content).await?;
        let record = self.commit(upload.finish().await?, object, condition).await?;

        match placed {
            Some((path, (_, read))) if read.elapsed() >= LEASE => self.recheck_written(&path, &record).await,
            _ => Ok(()),
        }
    }

    fn may_have_moved(&self, policy: PolicyIndex, size: usize) -> bool {
        let map = self.map();
        size > CUT_FROM && map.policies().count() > 1 && map.mode(policy) == Ok(Mode::Strict)
    }

    async fn service_location(&self, path: &ObjectPath) -> Result<(DataLocation, Instant), StoreError> {
        let known = self.moves.locations.0.lock().get(path.container_path()).copied();
        if let Some(known) = known.filter(|(_, read)| read.elapsed() < LEASE / 2) {
            return Ok(known);
        }

        let begun = Instant::now();
        let container = self.container_record(path.account(), path.container()).await?;
        let found = (DataLocation::for_write(&container, None), begun);
        self.moves.locations.0.lock().insert(path.container_path().to_owned(), found);
        Ok(found)
    }
}

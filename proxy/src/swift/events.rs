//! Swift requests cause the same event notifications as S3 requests.

use kodiak_storage_api::{Directory, ObjectPath};

use super::SwiftFront;
use super::call::Call;
use crate::store::{Announced, EventAction, EventOrigin, StoreError};

impl SwiftFront {
    /// Prepares the events of a change that this request is about to make.
    pub(super) async fn announce(
        &self,
        call: &Call,
        container: &Directory,
        path: &ObjectPath,
        action: EventAction,
    ) -> Result<Announced, StoreError> {
        let origin = || {
            let user = call.principal.as_ref().map_or("", |principal| &principal.user);
            EventOrigin::new(user, call.context.as_deref())
        };
        self.store.announce(container, path, action, origin).await
    }
}

//! An S3 request as the store's write path sees it.

use super::Check;
use super::facts::Facts;
use crate::access::{self, Resource, Verdict};
use crate::policy::Action;
use crate::s3::call::Call;
use crate::store::{Actor, Api, EventOrigin, Store};

impl Actor for Call {
    fn api(&self) -> Api {
        Api::S3
    }

    fn origin(&self) -> EventOrigin {
        EventOrigin::new(self.caller_name(), self.context.as_deref())
    }

    fn is_admin(&self) -> bool {
        self.principal.reseller_admin
    }

    fn is_denied(&self, store: &Store, action: Action, resource: &Resource<'_>) -> bool {
        let check = Check { action, key: resource.key, version: None, object: resource.object, prefix: None };
        let (requester, facts) = (self.requester(), Facts::new(store, self, check));
        // Identity and session policies usually forbid deletions by leaving them out.
        let needs_grant = action == Action::DeleteObject
            && requester
                .identity
                .is_some_and(|identity| identity.entity.is_some() || !identity.limits.is_empty());
        access::is_denied(&requester, action, resource, &facts)
            || needs_grant && access::authorize(&requester, action, resource, &facts) != Verdict::Allowed
    }
}

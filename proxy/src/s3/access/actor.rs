//! An S3 request as the store's write path sees it.

use super::Check;
use super::facts::Facts;
use crate::access::{self, Resource};
use crate::policy::Action;
use crate::s3::call::Call;
use crate::store::{Actor, Api, EventOrigin, Store};

impl Actor for Call {
    fn api(&self) -> Api {
        Api::S3
    }

    fn origin(&self) -> EventOrigin {
        EventOrigin::new(&self.principal.user, self.context.as_deref())
    }

    fn is_admin(&self) -> bool {
        self.principal.reseller_admin
    }

    fn is_denied(&self, store: &Store, action: Action, resource: &Resource<'_>) -> bool {
        let check = Check { action, key: resource.key, version: None, object: resource.object, prefix: None };
        access::is_denied(self.requester().principal, action, resource, &Facts::new(store, self, check))
    }
}

//! Kodiak's own routes on the S3 port. A query parameter of a request without a bucket selects one.

use super::call::Call;
use super::error::{Answer, S3Error};
use super::{S3Front, audit, observe};
use crate::http::RequestBody;
use crate::observe::{TOP_ROUTE, TRACE_ROUTE, USAGE_ROUTE};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdminRoute {
    Trace,
    Top,
    Usage,
    Audit,
    Keyring,
    Credentials,
    CheckAccess,
    Apply,
    Rewind,
    ImportUsers,
    Transfers,
    Moves,
    Explain,
    Keys,
}

/// Each route with its parameter. A request that has several of them gets the first.
const ROUTES: [(AdminRoute, &str); 14] = [
    (AdminRoute::Trace, TRACE_ROUTE),
    (AdminRoute::Top, TOP_ROUTE),
    (AdminRoute::Usage, USAGE_ROUTE),
    (AdminRoute::Audit, crate::audit::ROUTE),
    (AdminRoute::Keyring, super::KEYRING_ROUTE),
    (AdminRoute::Credentials, super::CREDENTIALS_ROUTE),
    (AdminRoute::CheckAccess, super::CHECK_ACCESS_ROUTE),
    (AdminRoute::Apply, super::APPLY_ROUTE),
    (AdminRoute::Rewind, super::REWIND_ROUTE),
    (AdminRoute::ImportUsers, super::IMPORT_USERS_ROUTE),
    (AdminRoute::Transfers, super::transfer::ROUTE),
    (AdminRoute::Moves, super::MOVE_ROUTE),
    (AdminRoute::Explain, super::EXPLAIN_ROUTE),
    (AdminRoute::Keys, super::KEYS_ROUTE),
];

impl AdminRoute {
    /// The route that a request selects, and its parameter.
    pub(super) fn of(call: &Call) -> Option<(AdminRoute, &'static str)> {
        if call.bucket.is_some() {
            return None;
        }
        ROUTES.into_iter().find(|(_, parameter)| call.has(parameter))
    }
}

impl S3Front {
    pub(super) async fn answer_admin(
        &self,
        route: AdminRoute,
        parameter: &str,
        call: &Call,
        body: &mut RequestBody,
    ) -> Answer {
        // Version 2 does not sign these parameters, so they could be appended to a presigned ListBuckets.
        if call.signature.is_some_and(|signature| !signature.v4) {
            return Err(S3Error::denied("This route requires signature version 4."));
        }
        observe::admin_route(parameter);
        if matches!(route, AdminRoute::Keyring | AdminRoute::Keys) {
            audit::key_route(call);
        }

        match route {
            AdminRoute::Trace | AdminRoute::Top | AdminRoute::Usage => {
                Box::pin(self.answer_observer(route, call, body)).await
            }
            AdminRoute::Keyring => Box::pin(self.manage_keyring(call, body)).await,
            AdminRoute::Keys => Box::pin(self.manage_keys(call, body)).await,
            AdminRoute::Audit => Box::pin(self.search_audit(call)).await,
            AdminRoute::Credentials => Box::pin(self.manage_credential_key(call)).await,
            AdminRoute::CheckAccess => Box::pin(self.check_access(call)).await,
            AdminRoute::Apply => Box::pin(self.answer_apply(call, body)).await,
            AdminRoute::Rewind => Box::pin(self.rewind(call, body)).await,
            AdminRoute::ImportUsers => Box::pin(self.import_users(call, body)).await,
            AdminRoute::Transfers => Box::pin(self.manage_transfers(call, body)).await,
            AdminRoute::Moves => Box::pin(self.manage_moves(call, body)).await,
            AdminRoute::Explain => Box::pin(self.explain(call, body)).await,
        }
    }
}

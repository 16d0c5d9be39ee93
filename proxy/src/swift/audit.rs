//! Describes Swift requests for the audit trail and for bucket logging.

use http::{Method, StatusCode};
use kodiak_listener::audit::{self, Origin};
use kodiak_storage_api::Directory;

use super::SwiftFront;
use super::call::Call;
use super::error::SwiftError;
use crate::logging::{self, Access};

/// Headers whose values are recorded. Any other may hold a secret, such as a temporary URL key.
const ACLS: [&str; 3] = ["x-container-read", "x-container-write", "x-account-access-control"];
const SETTINGS: [&str; 6] =
    ["x-account-", "x-container-", "x-remove-", "x-versions-", "x-history-", "x-storage-policy"];

/// Gives an entry to every change of an account or a container.
pub(super) fn describe(call: &Call) {
    if call.target.object.is_some() || call.method.is_safe() {
        return;
    }
    let verb = match call.method {
        Method::PUT => "Put",
        Method::DELETE => "Delete",
        _ => "Update",
    };
    let (kind, name) =
        call.target.container.as_deref().map_or(("Account", call.account()), |name| ("Container", name));
    audit::describe("swift", &format!("{verb}{kind}"), name);
    audit::set_owner(call.account());
    if let Some(principal) = &call.principal {
        crate::audit::set_caller(principal, &principal.user);
        let names = call.headers.keys().map(|name| name.as_str());
        let names: Vec<_> =
            names.filter(|name| SETTINGS.iter().any(|prefix| name.starts_with(prefix))).collect();
        audit::detail("fields", &names.join(" "));
        ACLS.into_iter().for_each(|name| audit::detail(name, call.header(name).unwrap_or("")));
    }
}

/// Records one item of a bulk delete, an archive or a form as a request of its own.
pub(super) async fn item<T>(
    call: &Call,
    work: impl Future<Output = Result<T, SwiftError>> + Unpin,
) -> Result<T, SwiftError> {
    let id = call.context.as_ref().map_or("", |context| &context.id);
    let origin = Origin::new(id, Some(call.client.address), &call.headers);
    let success = if call.method == Method::DELETE { StatusCode::NO_CONTENT } else { StatusCode::CREATED };
    let described = std::pin::pin!(async {
        describe(call);
        let (result, records) = logging::collect(work).await;
        let status = result.as_ref().map_or_else(SwiftError::code, |_| success);
        records.into_iter().for_each(|record| record.finish(status, ""));
        (result, status)
    });
    audit::record(origin, described, |(_, status)| status.as_u16()).await.0
}

impl SwiftFront {
    /// Logs the request if its container has bucket logging.
    pub(super) fn log_access(&self, call: &Call, container: &Directory) {
        let record = logging::begin(&self.store, container, || Access {
            operation: format!(
                "SWIFT.{}.{}",
                call.method,
                if call.target.object.is_some() { "OBJECT" } else { "BUCKET" }
            ),
            key: call.target.object.as_deref().unwrap_or(""),
            version: call.query.get("version-id").unwrap_or(""),
            requester: call.principal.as_ref().map_or("", |principal| &principal.user),
            signature: "",
            authentication: match (&call.principal, &call.preauthorized) {
                (_, Some(_)) => "QueryString",
                (Some(_), None) => "AuthHeader",
                (None, None) => "",
            },
            headers: &call.headers,
            context: call.context.as_deref(),
        });
        logging::attach(record);
    }
}

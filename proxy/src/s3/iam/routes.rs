//! Kodiak's own routes for IAM.

use http::Method;

use super::Result;
use crate::http::RequestBody;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::keys::json;

/// The query parameter of the route behind `kodiak keyring credentials`.
///
/// `GET` returns the status. `POST` takes the value `rotate`, `retire` or `force-retire`.
pub const CREDENTIALS_ROUTE: &str = "kodiak-credentials";
/// The query parameter of `POST /?kodiak-import-users`, which takes the files of MinIO's IAM export.
pub const IMPORT_USERS_ROUTE: &str = "kodiak-import-users";
/// The query parameter of the route behind `kodiak key check`.
pub const CHECK_ACCESS_ROUTE: &str = "kodiak-check-access";

impl S3Front {
    pub(in crate::s3) async fn manage_credential_key(&self, call: &Call) -> Answer {
        let action = call.query(CREDENTIALS_ROUTE).unwrap_or("");
        if !call.is_read() {
            let name = if action == "rotate" { "RotateCredentialKey" } else { "RetireCredentialKeys" };
            crate::s3::audit::describe(call, name, "");
        }
        if !call.principal.reseller_admin || call.is_restricted() {
            return Err(S3Error::denied("Only a reseller administrator can manage the credential key."));
        }

        let mut deleted_keys = Vec::new();
        match (&call.method, action) {
            (&Method::GET, "") => {}
            (&Method::POST, "rotate") => self.iam.rotate_credential_key().await?,
            (&Method::POST, "retire" | "force-retire") => {
                deleted_keys = self.iam.retire(action == "force-retire").await?
            }
            _ => return Err(S3Error::method_not_allowed()),
        }

        json(&self.iam.credential_key_status(deleted_keys).await?)
    }

    pub(in crate::s3) async fn import_users(&self, call: &Call, body: &mut RequestBody) -> Answer {
        crate::s3::audit::describe(call, "ImportUsers", "");
        self.authorize_chosen_keys(call, "import users").await?;
        let request = serde_json::from_slice(&self.receive_xml(call, body).await?).map_err(|_| {
            S3Error::invalid_argument("The body must be JSON with files, dry_run and replace.")
        })?;
        json(&self.iam.import_users(&call.principal, request).await?)
    }

    /// Access keys are unique in the whole store, so an account's owner cannot choose them.
    pub(in crate::s3) async fn authorize_chosen_keys(&self, call: &Call, action: &str) -> Result {
        let denied = || {
            S3Error::denied(format!(
                "Only an administrator of the store, with an unlimited key, can {action}."
            ))
        };
        if call.is_restricted() || !call.principal.reseller_admin {
            return Err(denied());
        }
        if call.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }
        if self.iam.is_delegated(&self.parent_key(call).await?).await? {
            return Err(denied());
        }
        self.require_iam_account(call).await
    }

    /// Fails unless the caller's account can get users and keys.
    pub(in crate::s3) async fn require_iam_account(&self, call: &Call) -> Result {
        if self.store.account_is_deleted(&call.principal.account).await? {
            return Err(S3Error::account_problem());
        }
        self.iam.require_iam_everywhere().await
    }

    pub(in crate::s3) async fn check_access(&self, call: &Call) -> Answer {
        let caller = &call.principal;
        if call.is_restricted() || !caller.owns(&caller.account) {
            return Err(S3Error::denied(
                "Only an owner of the account, with an unlimited key, can check its policies.",
            ));
        }
        if call.method != Method::GET {
            return Err(S3Error::method_not_allowed());
        }

        json(&self.iam.check_access(caller).await?)
    }
}

//! The route behind `kodiak keyring`. Responses hold master keys only in their wrapped form.

use http::{Method, Response, StatusCode};

use crate::http::{RequestBody, full};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::store::KeyError;

/// The query parameter of the keyring's route, on the path `/`. Its value names the action.
///
/// `GET` lists the key versions. `POST` takes `create` and `rotate` with a key name as the body, `import` with a JSON
/// array of versions, and `rewrap`. Each returns a JSON array of the versions that it concerns.
pub const KEYRING_ROUTE: &str = "kodiak-keyring";

impl S3Front {
    pub(in crate::s3) async fn manage_keyring(&self, call: &Call, body: &mut RequestBody) -> Answer {
        if !call.principal.reseller_admin || call.is_restricted() {
            return Err(S3Error::denied("Only a reseller administrator can manage the keyring."));
        }
        let body = match call.method {
            Method::POST => {
                self.store.require_upgraded("encryption").await?;
                self.receive_xml(call, body).await?
            }
            _ => Default::default(),
        };
        let name = || String::from_utf8_lossy(&body);
        let versions = match (&call.method, call.query(KEYRING_ROUTE).unwrap_or("")) {
            (&Method::GET, "") => self.store.list_keys().await,
            (&Method::POST, "create") => self.store.create_key(&name()).await.map(|version| vec![version]),
            (&Method::POST, "rotate") => self.store.rotate_key(&name()).await.map(|version| vec![version]),
            (&Method::POST, "rewrap") => self.store.rewrap_keys().await,
            (&Method::POST, "import") => {
                let invalid = |_| S3Error::invalid_request("The body is not a keyring backup.");
                self.store.import_keys(serde_json::from_slice(&body).map_err(invalid)?).await
            }
            _ => return Err(S3Error::method_not_allowed()),
        };
        let versions = versions.map_err(|error| match error {
            // Unlike other clients, an administrator is told the reason.
            KeyError::Unavailable(reason) => {
                S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", reason)
            }
            error => error.into(),
        })?;
        crate::s3::audit::resource(
            &versions.iter().map(|version| version.name.as_str()).collect::<Vec<_>>().join(" "),
        );
        let json = serde_json::to_string(&versions).map_err(|_| S3Error::internal())?;
        let builder = Response::builder()
            .header("content-type", "application/json")
            .header("cache-control", "no-store")
            .header("content-length", json.len());
        Ok(builder.body(full(json))?)
    }
}

//! Another token, to get one with another scope.

use std::time::Duration;

use kodiak_auth::Secret;
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::Proof;
use crate::Identity;

/// `{"id": …}`
#[derive(Deserialize)]
pub struct Given {
    id: Secret,
}

/// The new token ends with the old one: nobody stays logged in for ever. One that somebody has by another's leave gets them
/// nothing else.
pub async fn prove(identity: &Identity, given: Given) -> Result<Proof> {
    let claims = identity.claims(given.id.expose(), Duration::ZERO).await.map_err(unknown)?;
    identity.token(&claims).await.map_err(unknown)?;
    if claims.delegation.is_some() {
        return Err(Error::Forbidden(
            "a trust or application credential token cannot be exchanged for another token".into(),
        ));
    }
    Ok(Proof { user: claims.user.clone(), token: Some(claims), ..Default::default() })
}

/// Keystone looks for the token, and clients tell a token that has ended from a wrong password by that.
fn unknown(error: Error) -> Error {
    match error {
        Error::Unauthenticated => Error::not_found("token", "invalid or expired"),
        error => error,
    }
}

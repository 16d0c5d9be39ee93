//! An application credential: its id, or its name and its user, and its secret.

use kodiak_auth::Secret;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::{Proof, Reference};
use crate::Identity;
use crate::model::ApplicationCredential;

/// `{"id": …, "secret": …}`, or `{"name": …, "user": {…}, "secret": …}`
#[derive(Deserialize)]
pub struct Given {
    id: Option<String>,
    name: Option<String>,
    user: Option<Reference>,
    secret: Secret,
}

/// Says nothing of why not, as with passwords; nor after too many wrong secrets, which users may choose by themselves.
pub async fn prove(identity: &Identity, given: Given) -> Result<Proof> {
    let found = find(identity, &given).await?;
    let stored = found.as_ref().map(|found| found.secret_hash.as_str());
    let right = identity.passwords.is_right(&given.secret, stored).await?;
    let ended = |found: &ApplicationCredential| found.expires_at.is_some_and(|end| end <= Timestamp::now());
    let passes = |found: &ApplicationCredential| {
        identity.policy.passes(&format!("application credential {}", found.id), right)
    };
    let credential = found.filter(|found| passes(found) && !ended(found)).ok_or(Error::Unauthenticated)?;
    Ok(Proof { user: credential.user_id.clone(), credential: Some(credential), ..Default::default() })
}

async fn find(identity: &Identity, given: &Given) -> Result<Option<ApplicationCredential>> {
    match given {
        Given { id: Some(id), .. } => {
            Ok(ApplicationCredential::get(&mut *identity.db.read().await?, id).await?)
        }
        Given { name: Some(name), user: Some(user), .. } => {
            let Some(login) = identity.login_of(user).await? else { return Ok(None) };
            let found = Select::new().equal("user_id", login.user_id).equal("name", name);
            Ok(found.first(&mut *identity.db.read().await?).await?)
        }
        _ => Err(Error::invalid("Specify the application credential by ID, or by name and user.")),
    }
}

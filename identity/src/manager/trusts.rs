//! Trusts: one user lets another one act with some of their roles, who may pass that on if the first one says so.

use kodiak_service::clock::Timestamp;
use kodiak_service::context::{Asker, Named};
use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::delegation::Delegation;
use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result, values};
use serde::Deserialize;

use super::delegation::{RoleReference, check_end, check_unrestricted, chosen, project_of};
use super::resource::insert;
use super::{Change, Identity, Resource};
use crate::model::{Trust, User, new_id};
use crate::store::access;
use crate::tokens::Event;

/// How many times a trust may be passed on, one after the other: Keystone's default.
const MAX_REDELEGATIONS: i64 = 3;
/// Trusts that one user has given.
const MAX_TRUSTS: i64 = 10_000;

/// A trust that is asked for.
#[derive(Deserialize)]
pub struct NewTrust {
    /// Who gives.
    pub trustor_user_id: String,
    trustee_user_id: String,
    impersonation: bool,
    project_id: Option<String>,
    roles: Option<Vec<RoleReference>>,
    expires_at: Option<Timestamp>,
    remaining_uses: Option<i64>,
    allow_redelegation: Option<bool>,
    redelegation_count: Option<i64>,
}

impl Resource for Trust {
    const KIND: &'static str = "trust";
    const PLURAL: &'static str = "trusts";
    const FILTERS: &'static [Filter] = &[Filter::text("trustor_user_id"), Filter::text("trustee_user_id")];

    fn target(&self) -> Target {
        vec![
            ("target.trust.trustor_user_id", self.trustor_user_id.clone()),
            ("target.trust.trustee_user_id", self.trustee_user_id.clone()),
        ]
    }

    fn path(&self) -> String {
        format!("OS-TRUST/trusts/{}", self.id)
    }

    async fn check(&mut self, _before: Option<&Self>, db: &mut Change) -> Result<()> {
        let trustee = &self.trustee_user_id;
        User::get(db, trustee).await?.ok_or_else(|| Error::not_found("user", trustee))?;
        let given = Select::<Trust>::new().equal("trustor_user_id", &self.trustor_user_id).count(db).await?;
        if given >= MAX_TRUSTS {
            return Err(Error::Refused(format!("A user can be the trustor of at most {MAX_TRUSTS} trusts.")));
        }
        Ok(())
    }

    /// Those that were made of it end with it.
    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then(|| Event::User(self.trustor_user_id.clone()))
    }
}

impl Identity {
    /// Makes one, in which the asker gives away roles of theirs, or passes on what they were trusted with.
    pub async fn create_trust(&self, asker: &Asker, new: NewTrust) -> Result<Trust> {
        if new.trustor_user_id != asker.user.id {
            return Err(Error::Forbidden("The authenticated user should match the trustor".into()));
        }
        check_end(new.expires_at)?;
        let count = new.passes_on()?;
        let project_id =
            new.project_id.ok_or_else(|| Error::invalid("'project_id' is a required property"))?;
        let mut db = self.change().await?;
        let offered = offered(&mut db, asker, &project_id).await?;
        let roles = chosen(&new.roles.unwrap_or_default(), &offered)?;
        if roles.is_empty() {
            return Err(Error::Forbidden("At least one role should be specified".into()));
        }
        let trust = Trust {
            id: new_id(),
            trustor_user_id: new.trustor_user_id,
            trustee_user_id: new.trustee_user_id,
            project_id,
            impersonation: new.impersonation,
            roles,
            expires_at: new.expires_at,
            remaining_uses: new.remaining_uses,
            redelegated_trust_id: None,
            redelegation_count: count.unwrap_or(MAX_REDELEGATIONS),
        };
        let trust = match &asker.delegation {
            Some(Delegation::Trust { id, .. }) => {
                let before = Trust::get(&mut db, id).await?.ok_or(Error::Unauthenticated)?;
                passed_on(trust, before, count)?
            }
            _ => trust,
        };
        let trust = insert(trust, &mut db).await?;
        db.commit().await?;
        Ok(trust)
    }

    /// Ends one, and all that were made of it.
    pub async fn delete_trust(&self, asker: &Asker, id: &str) -> Result<()> {
        check_unrestricted(asker)?;
        self.delete::<Trust>(id).await
    }

    /// Counts a token that is about to be given for it.
    pub(super) async fn use_trust(&self, id: &str) -> Result<()> {
        let limited = Trust::get(&mut *self.db.read().await?, id).await?;
        if limited.is_none_or(|trust| trust.remaining_uses.is_none()) {
            return Ok(());
        }
        let mut db = self.db.write().await?;
        let sql =
            "UPDATE trusts SET remaining_uses = remaining_uses - 1 WHERE id = $1 AND remaining_uses > 0";
        if execute(&mut db, sql, values![id]).await? == 0 {
            return Err(Error::Forbidden("the trust has no remaining uses".into()));
        }
        Ok(db.commit().await?)
    }
}

impl NewTrust {
    /// How many times it may be passed on; none if that was not said.
    fn passes_on(&self) -> Result<Option<i64>> {
        let may = self.allow_redelegation == Some(true) && self.redelegation_count != Some(0);
        match (may, self.remaining_uses, self.redelegation_count) {
            (false, Some(uses), _) if uses <= 0 => {
                Err(Error::invalid("remaining_uses must be a positive integer or null."))
            }
            (false, ..) => Ok(Some(0)),
            (true, Some(_), _) => {
                Err(Error::invalid("remaining_uses must not be set if redelegation is allowed"))
            }
            (true, None, Some(count)) if !(0..=MAX_REDELEGATIONS).contains(&count) => {
                Err(Error::Forbidden(format!(
                    "Requested redelegation depth of {count} is greater than allowed {MAX_REDELEGATIONS}"
                )))
            }
            (true, None, count) => Ok(count),
        }
    }
}

/// What the asker can give away: a token that rests on a delegation gives nothing that it does not have itself.
async fn offered(db: &mut Connection, asker: &Asker, project: &str) -> Result<Vec<Named>> {
    match &asker.delegation {
        None => access::roles_at(db, &asker.user.id, project).await,
        Some(_) if project_of(asker) != Some(project) => {
            Err(Error::Forbidden("the token is scoped to a different project".into()))
        }
        Some(Delegation::Trust { .. }) => Ok(asker.roles.clone()),
        Some(Delegation::ApplicationCredential { .. }) => {
            check_unrestricted(asker)?;
            Ok(asker.roles.clone())
        }
    }
}

/// A trust that is made of another one is good for nothing that the other one is not good for.
fn passed_on(trust: Trust, before: Trust, count: Option<i64>) -> Result<Trust> {
    let refuse = |why: &str| Err(Error::Forbidden(why.to_owned()));
    if before.redelegation_count <= 0 {
        return refuse("the trust does not allow redelegation");
    }
    let left = before.redelegation_count - 1;
    if count.is_some_and(|count| count > left) {
        return refuse("redelegation_count exceeds the remaining depth of the redelegated trust");
    }
    if trust.impersonation && !before.impersonation {
        return refuse("impersonation is not allowed because the redelegated trust does not specify it");
    }
    let expires_at = match (trust.expires_at, before.expires_at) {
        (Some(wanted), Some(end)) if wanted > end => {
            return refuse("the requested expiration time is later than that of the redelegated trust");
        }
        (wanted, end) => wanted.or(end),
    };
    Ok(Trust {
        expires_at,
        redelegation_count: count.unwrap_or(left),
        redelegated_trust_id: Some(before.id),
        ..trust
    })
}

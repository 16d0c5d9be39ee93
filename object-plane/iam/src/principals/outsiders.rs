//! Looks up the accounts and the Keystone users that `Deny` statements name.
//!
//! These come and go while a policy stays the same. So only a name that a policy gains can be a reason to refuse it, and
//! a lookup that fails is only a warning: neither may hold up a change that revokes access.

use std::time::Duration;

use kodiak_auth::Principal;
use kodiak_store::policy::{
    Listed, MEMBER_PATH, Policy, PolicyKind, account_id, account_number, is_in, is_number, member_arn,
};
use tokio::time::{Instant, timeout_at};

use super::Name;
use crate::records::Records;
use crate::{Iam, Result};

/// For all lookups of one policy. The identity service's database may hang.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
#[non_exhaustive]
pub struct Review {
    /// A message for each new principal that matches nobody.
    pub unmatched: Vec<String>,
    /// A message for each principal that cannot be looked up, or that matches nobody but was stored before.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy)]
enum Presence {
    Found,
    Missing,
    Unknown,
}

impl Name<'_> {
    fn is_account(&self) -> bool {
        matches!(self.noun, "" | "root")
    }

    /// The user's ID, if this is the ARN that STS reports for a configured or Keystone user.
    fn member(&self) -> Option<&str> {
        self.path.strip_prefix(&MEMBER_PATH[1..]).filter(|_| is_number(self.account) && self.noun == "user")
    }

    /// The ID or name of the configured or Keystone user that this could be.
    fn user(&self) -> Option<&str> {
        self.member().or((self.noun == "user").then_some(self.path))
    }

    fn is_account_of(&self, caller: &Principal) -> bool {
        is_in(caller, self.account) || account_id(&caller.account) == self.account
    }

    fn is_user(&self, listed: &Listed, caller: &Principal) -> bool {
        match self.member() {
            Some(_) => member_arn(caller) == listed.name,
            None => self.noun == "user" && caller.is_named(&format!("{}:{}", self.account, self.path), ""),
        }
    }
}

impl Iam {
    /// Reviews the principals that pass [`Iam::unmatched_denials`]. `stored` is the policy that `policy` replaces,
    /// and `planned` takes the place of the stored records of the author's account.
    pub async fn review_outsiders(
        &self,
        planned: Option<&Records>,
        policy: &Policy,
        stored: Option<&Policy>,
        author: &Principal,
    ) -> Result<Review> {
        let deadline = Instant::now() + TIMEOUT;
        let earlier = stored.map(Policy::denied_principals).unwrap_or_default();
        let mut review = Review::default();
        for (statement, listed) in policy.denied_principals() {
            let is_provider = listed.kind == "Federated";
            if is_provider || self.why_unmatched(planned, listed, PolicyKind::Bucket, author).await?.is_some()
            {
                continue;
            }

            let denies = format!("Statement {statement} denies {:?}", listed.name);
            let is_new = earlier.iter().all(|(_, old)| old.name != listed.name);
            match Box::pin(self.presence(planned, listed, author, deadline)).await? {
                Presence::Found => {}
                Presence::Missing => {
                    let list = if is_new { &mut review.unmatched } else { &mut review.warnings };
                    list.push(format!(
                        "{denies}, which matches nobody. No such account or user exists. Create it first, or correct \
                         the name."
                    ));
                }
                Presence::Unknown => review.warnings.push(format!(
                    "{denies}, which Kodiak cannot look up. Check its spelling, because a wrong name denies nobody."
                )),
            }
        }
        Ok(review)
    }

    async fn presence(
        &self,
        planned: Option<&Records>,
        listed: &Listed,
        author: &Principal,
        deadline: Instant,
    ) -> Result<Presence> {
        let name = Name::parse(&listed.name);
        if self.is_known_locally(planned, &name, listed, author).await? {
            return Ok(Presence::Found);
        }
        if Instant::now() >= deadline {
            return Ok(Presence::Unknown);
        }

        let callers = timeout_at(deadline, self.authenticator.possible_callers(name.user())).await;
        let Ok(Ok(Some(callers))) = callers else {
            let is_found = timeout_at(deadline, self.is_confirmed(&name)).await.unwrap_or(false);
            return Ok(if is_found { Presence::Found } else { Presence::Unknown });
        };

        for caller in callers.iter().filter(|caller| name.is_account_of(caller)) {
            if name.is_account() || name.is_user(listed, caller) {
                return Ok(Presence::Found);
            }
            // An IAM user or role can be named with its project's name.
            let stored = self.iam_account(account_number(&caller.account)).await?;
            let records = planned.filter(|_| caller.account == author.account).unwrap_or(&stored.records);
            if name.matches(records) {
                return Ok(Presence::Found);
            }
        }
        Ok(Presence::Missing)
    }

    /// Finds the configured users and the IDs of projects, also where the callers cannot be listed.
    async fn is_confirmed(&self, name: &Name<'_>) -> bool {
        if name.is_account() {
            return self.authenticator.is_suspended(&format!("AUTH_{}", name.account)).await == Ok(false);
        }
        // Every configured user has the access key `account:name`.
        name.noun == "user"
            && self.is_known(&format!("{}:{}", name.account, name.path)).await.unwrap_or(false)
    }

    /// Whether the name is found without the identity service.
    async fn is_known_locally(
        &self,
        planned: Option<&Records>,
        name: &Name<'_>,
        listed: &Listed,
        author: &Principal,
    ) -> Result<bool> {
        let own = self.iam_account(account_number(&author.account)).await?;
        let own = planned.unwrap_or(&own.records);
        let is_own =
            name.is_account_of(author) || own.account_aliases.iter().any(|alias| alias == name.account);
        let named = self.iam_account(name.number()).await?;

        if name.is_account() {
            return Ok(is_own || !named.records.account.is_empty());
        }
        Ok(name.is_user(listed, author) || name.matches(if is_own { own } else { &named.records }))
    }
}

//! What `kodiak user` does. Each function combines several IAM actions into one atomic change.
//!
//! The caller has been authorized as an administrator of the cloud.

use kodiak_auth::{Principal, Secret};
use kodiak_aws::S3Error;
use kodiak_store::policy::account_number;
use serde::Serialize;

use super::{Operation, no_such};
use crate::records::{Kind, Record, Records};
use crate::wire::Params;
use crate::{Iam, KeyVersion, Keys, Result};

#[derive(Serialize)]
pub struct UserSummary {
    pub name: String,
    pub active_keys: Vec<String>,
    pub inactive_keys: Vec<String>,
    /// Managed and inline ones, without those of its groups.
    pub policies: Vec<String>,
    pub groups: Vec<String>,
}

fn params(pairs: &[(&str, &str)]) -> Result<Params> {
    let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Params::parse(&Vec::from_iter(pairs), b"")
}

fn user_mut<'r>(records: &'r mut Records, name: &str) -> Result<&'r mut Record> {
    let is_named = |record: &&mut Record| record.kind == Kind::User && record.name.eq_ignore_ascii_case(name);
    records.entities.values_mut().find(is_named).ok_or_else(|| no_such("user", name))
}

impl Iam {
    /// Returns the new access key and its secret.
    pub async fn add_user(
        &self,
        owner: &Principal,
        name: &str,
        policies: &[&str],
    ) -> Result<(String, Secret)> {
        let user = [("UserName", name)];
        self.require_iam_everywhere().await?;
        self.refuse_configured_name(owner, "CreateUser", &params(&user)?).await?;
        let keys = self.current_keys().await?;

        self.change_account(&owner.account, |records| {
            let mut records = self.step(owner, records, "CreateUser", &user, &keys)?;
            for policy in policies {
                let found = records.all(Kind::Policy).find(|it| it.name.eq_ignore_ascii_case(policy));
                let arn = records.arn(found.ok_or_else(|| no_such("managed policy", policy))?);
                records =
                    self.step(owner, &records, "AttachUserPolicy", &[user[0], ("PolicyArn", &arn)], &keys)?;
            }
            records = self.step(owner, &records, "CreateAccessKey", &user, &keys)?;

            let created = user_mut(&mut records, name)?;
            let access_key = created.keys.keys().next().cloned().ok_or_else(S3Error::internal)?;
            let secret = keys.secret_of(&access_key, &created.id);
            Ok((records, (access_key, secret)))
        })
        .await
    }

    /// Sorted by name.
    pub async fn list_users(&self, account: &str) -> Result<Vec<UserSummary>> {
        let records = &self.iam_account(account_number(account)).await?.records;
        let name_of = |id: &String| records.get(id).map(|record| record.name.clone());
        let summarize = |user: &Record| {
            let keys = |active: bool| {
                user.keys.iter().filter(move |(_, key)| key.active == active).map(|(id, _)| id.clone())
            };
            UserSummary {
                name: user.name.clone(),
                active_keys: keys(true).collect(),
                inactive_keys: keys(false).collect(),
                policies: user
                    .attached
                    .iter()
                    .filter_map(name_of)
                    .chain(user.inline.keys().cloned())
                    .collect(),
                groups: user.groups.iter().filter_map(name_of).collect(),
            }
        };
        let mut users: Vec<_> = records.all(Kind::User).map(summarize).collect();
        users.sort_by_key(|user| user.name.to_lowercase());
        Ok(users)
    }

    pub async fn disable_user(&self, owner: &Principal, name: &str) -> Result {
        self.change_account(&owner.account, |records| {
            let mut records = records.clone();
            user_mut(&mut records, name)?.keys.values_mut().for_each(|key| key.active = false);
            Ok((records, ()))
        })
        .await
    }

    /// Activates the named key, or the user's only one, and returns it.
    pub async fn enable_user(
        &self,
        owner: &Principal,
        name: &str,
        access_key: Option<&str>,
    ) -> Result<String> {
        self.change_account(&owner.account, |records| {
            let mut records = records.clone();
            let keys = &mut user_mut(&mut records, name)?.keys;
            let all: Vec<String> = keys.keys().cloned().collect();
            let chosen = match (access_key, &all[..]) {
                (Some(named), _) => named,
                (None, [only]) => only,
                (None, []) => {
                    return Err(S3Error::invalid_request(format!("The user {name} has no access key.")));
                }
                (None, _) => {
                    let message = format!("Choose one of the user's keys with --key: {}.", all.join(", "));
                    return Err(S3Error::invalid_request(message));
                }
            };
            keys.get_mut(chosen).ok_or_else(|| no_such("access key", chosen))?.active = true;
            Ok((records, chosen.to_owned()))
        })
        .await
    }

    pub async fn remove_user(&self, owner: &Principal, name: &str) -> Result {
        let keys = self.keys_of(&KeyVersion::default()).await?;
        self.change_account(&owner.account, |records| {
            let mut records = records.clone();
            let user = user_mut(&mut records, name)?;
            user.keys.clear();
            user.inline.clear();
            user.attached.clear();
            user.groups.clear();
            Ok((self.step(owner, &records, "DeleteUser", &[("UserName", name)], &keys)?, ()))
        })
        .await
    }

    /// The records after one action of the IAM API.
    fn step(
        &self,
        owner: &Principal,
        records: &Records,
        action: &str,
        pairs: &[(&str, &str)],
        keys: &Keys,
    ) -> Result<Records> {
        let params = params(pairs)?;
        Ok(self.apply(Operation::named(action)?, &owner.account, records, &params, keys)?.0.into_owned())
    }
}

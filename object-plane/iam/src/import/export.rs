//! The files of `mc admin cluster iam export`.

use std::collections::BTreeMap;

use kodiak_auth::Secret;
use kodiak_aws::S3Error;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::Result;
use crate::api::limit_exceeded;

const MAX_ENTRIES: usize = 10_000;
/// Any other claim comes from an identity provider, which then decides the key's permissions.
const LOCAL_CLAIMS: [&str; 6] =
    ["accessKey", "exp", "parent", "sa-policy", "sessionPolicy", "sessionPolicy-extracted"];

type ByName<T> = BTreeMap<String, T>;
pub(super) type Files = ByName<ByName<Value>>;

pub(super) struct Export {
    pub(super) policies: ByName<Value>,
    pub(super) users: ByName<User>,
    pub(super) groups: ByName<Group>,
    pub(super) service_accounts: ByName<ServiceAccount>,
    pub(super) user_mappings: ByName<Mapping>,
    pub(super) group_mappings: ByName<Mapping>,
    /// Such as the mappings of LDAP and OpenID users.
    pub(super) others: Files,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    #[serde(alias = "on")]
    Enabled,
    #[serde(alias = "off")]
    Disabled,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct User {
    pub(super) secret_key: Secret,
    pub(super) status: Status,
}

#[derive(Deserialize)]
pub(super) struct Group {
    pub(super) status: Status,
    members: Option<std::collections::BTreeSet<String>>,
}

#[derive(Deserialize)]
pub(super) struct Mapping {
    /// Names, separated by commas.
    pub(super) policy: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceAccount {
    pub(super) parent: String,
    pub(super) secret_key: Secret,
    pub(super) status: Status,
    pub(super) groups: Option<Vec<String>>,
    claims: ByName<Value>,
    session_policy: Option<Value>,
    expiration: Option<String>,
}

/// Every file is required, because a missing one could have held a `Deny`.
fn take<T: DeserializeOwned>(files: &mut Files, file: &str) -> Result<ByName<T>> {
    let invalid = |why| {
        S3Error::invalid_argument(format!("{why}. Create the file with `mc admin cluster iam export`."))
    };
    let entries = files.remove(file).ok_or_else(|| invalid(format!("The export has no {file}")))?;
    // The parser's message could quote a secret.
    let parse = |(name, entry)| match serde_json::from_value(entry) {
        Ok(entry) => Ok((name, entry)),
        Err(_) => Err(invalid(format!("The entry {name:?} in {file} has a missing or invalid field"))),
    };
    entries.into_iter().map(parse).collect()
}

impl Export {
    pub(super) fn parse(mut files: Files) -> Result<Export> {
        if files.values().any(|entries| entries.len() > MAX_ENTRIES) {
            return Err(limit_exceeded("entries in each file of an export", MAX_ENTRIES));
        }
        Ok(Export {
            policies: take(&mut files, "policies.json")?,
            users: take(&mut files, "users.json")?,
            groups: take(&mut files, "groups.json")?,
            service_accounts: take(&mut files, "svcaccts.json")?,
            user_mappings: take(&mut files, "user_mappings.json")?,
            group_mappings: take(&mut files, "group_mappings.json")?,
            others: files,
        })
    }

    /// A user's name is its access key.
    pub(super) fn access_keys(&self) -> impl Iterator<Item = &String> {
        self.users.keys().chain(self.service_accounts.keys())
    }
}

impl Group {
    pub(super) fn has(&self, user: &str) -> bool {
        self.members.as_ref().is_some_and(|members| members.contains(user))
    }
}

impl ServiceAccount {
    pub(super) fn is_external(&self) -> bool {
        self.claims.keys().any(|claim| !LOCAL_CLAIMS.contains(&claim.as_str()))
    }

    /// `None` if the key has all permissions of its parent.
    pub(super) fn policy(&self) -> std::result::Result<Option<&Value>, &'static str> {
        match &self.session_policy {
            // MinIO's form of a policy that was cleared.
            Some(policy) if policy["Version"] == "" && policy["Statement"].is_null() => Ok(None),
            Some(policy) => Ok(Some(policy)),
            None if self.claims.get("sa-policy").is_some_and(|kind| kind == "inherited-policy") => Ok(None),
            None => Err("its policy is missing from the export"),
        }
    }

    /// Seconds since 1970. MinIO writes the year 1 or 1970 for a key that never expires.
    pub(super) fn expiry(&self) -> std::result::Result<Option<u64>, &'static str> {
        let seconds = match (&self.expiration, self.claims.get("exp")) {
            (Some(text), _) => OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp),
            (None, Some(claim)) => claim.as_i64(),
            (None, None) => return Ok(None),
        };
        Ok(u64::try_from(seconds.ok_or("its expiry is not a time")?).ok().filter(|seconds| *seconds > 0))
    }
}

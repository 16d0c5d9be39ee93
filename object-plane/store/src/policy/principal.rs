//! The `Principal` and `NotPrincipal` elements.

use kodiak_auth::Principal;

use super::json::Json;
use super::parse::Malformed;
use super::{Entity, Identity, Request};

/// The path in the ARNs of configured and Keystone users. No IAM user can have it, so none can take such an ARN.
pub const MEMBER_PATH: &str = "/kodiak/";
const NUMBER_DIGITS: usize = 12;

/// One principal, as the policy spells it.
#[derive(Debug)]
pub struct Listed {
    /// `AWS`, `CanonicalUser`, `Service` or `Federated`.
    pub kind: String,
    pub name: String,
}

/// The principals that a statement lists. Services are valid but never send requests.
#[derive(Debug, Default)]
pub(super) struct Principals {
    listed: Vec<Listed>,
    everyone: bool,
    accounts: Vec<String>,
    /// Each is `account:user`.
    users: Vec<String>,
    /// The ARNs of users, roles and sessions that have an account number.
    arns: Vec<String>,
    /// The account and resource of other ARNs. Only a Deny takes them for IAM users and roles.
    unnumbered: Vec<(String, String)>,
    /// The ARNs of OpenID Connect providers.
    federated: Vec<String>,
    /// The statement has `NotPrincipal`.
    negated: bool,
}

/// The account id and user name of a principal, as they appear in its ARN.
pub(super) fn split(principal: &Principal) -> (&str, &str) {
    principal.user.split_once(':').unwrap_or((&principal.user, ""))
}

/// The account id of a storage account.
pub fn account_id(account: &str) -> &str {
    account.strip_prefix("AUTH_").unwrap_or(account)
}

/// The 12 digits that AWS's tools expect as an account ID. Stored policies and keys contain them, so they cannot change.
pub fn account_number(account: &str) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(account.as_bytes()).as_bytes();
    // Without a leading zero, which YAML would drop.
    100_000_000_000 + u64::from_le_bytes([a, b, c, d, e, f, g, h]) % 900_000_000_000
}

pub fn is_number(account: &str) -> bool {
    account.len() == NUMBER_DIGITS && account.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether the text is an account number, or the start of an ARN that has one.
pub(super) fn starts_with_number(text: &str) -> bool {
    text.trim_start_matches("arn:aws:iam::").get(..NUMBER_DIGITS).is_some_and(is_number)
}

/// The ARN that STS reports for a configured or Keystone user.
pub fn member_arn(principal: &Principal) -> String {
    format!("arn:aws:iam::{}:user{MEMBER_PATH}{}", account_number(&principal.account), split(principal).1)
}

impl Principals {
    pub(super) fn everyone() -> Principals {
        Principals { everyone: true, ..Principals::default() }
    }

    /// The names of the listed OpenID Connect providers.
    pub(super) fn providers(&self) -> impl Iterator<Item = &str> {
        self.federated.iter().filter_map(|arn| Some(arn.split_once(":oidc-provider/")?.1))
    }

    pub(super) fn parse(element: &Json, negated: bool) -> Result<Principals, Malformed> {
        let invalid = |value: &str| Malformed(format!("Invalid principal in policy: {value}"));
        let mut principals = Principals { negated, ..Principals::default() };
        if element.as_str() == Some("*") {
            return Ok(Principals { everyone: true, ..principals });
        }
        let kinds = element.as_object().filter(|kinds| !kinds.is_empty());
        for (kind, values) in kinds.ok_or_else(|| invalid("expected \"*\" or {\"AWS\": ...}"))? {
            for value in values.strings().ok_or_else(|| invalid(kind))? {
                let valid = match kind.as_str() {
                    "AWS" if value == "*" => {
                        principals.everyone = true;
                        true
                    }
                    _ if value.is_empty() || value.contains(['*', '?']) => false,
                    "AWS" if value.starts_with("arn:") => principals.add_arn(value).is_some(),
                    "AWS" | "CanonicalUser" => principals.add_id(value),
                    "Service" => true,
                    "Federated" => {
                        principals.federated.push(value.to_owned());
                        true
                    }
                    _ => return Err(invalid(kind)),
                };
                if !valid {
                    return Err(invalid(value));
                }
                principals.listed.push(Listed { kind: kind.clone(), name: value.to_owned() });
            }
        }
        if negated {
            // AWS tells authors to list a user together with the user's account. That must not exempt other users.
            let Principals { accounts, users, arns, .. } = &mut principals;
            accounts.retain(|account| !arns.iter().any(|arn| arn.split(':').nth(4) == Some(account)));
            accounts.retain(|account| !users.iter().any(|user| user.split(':').next() == Some(account)));
        }
        Ok(principals)
    }

    fn add_arn(&mut self, arn: &str) -> Option<()> {
        let rest = arn.strip_prefix("arn:aws:iam::").or_else(|| arn.strip_prefix("arn:aws:sts::"))?;
        let (account, resource) = rest.split_once(':')?;
        if is_number(account) && resource != "root" {
            self.arns.push(arn.to_owned());
        } else {
            self.unnumbered.push((account_id(account).to_owned(), resource.to_owned()));
        }
        let valid = match resource.split_once('/') {
            None => resource == "root" && self.add_id(account),
            Some((_, "")) => false,
            // Ceph RGW's form, in which the name is a canonical id.
            Some(("user", id)) if account.is_empty() => self.add_id(id),
            Some(("user", name)) => self.add_id(&format!("{account}:{name}")),
            Some(("role" | "assumed-role" | "federated-user", _)) => !account.is_empty(),
            Some(_) => false,
        };
        valid.then_some(())
    }

    /// Adds `account` or `account:user`, if it is well-formed.
    fn add_id(&mut self, id: &str) -> bool {
        let id = account_id(id);
        let list = if id.contains(':') { &mut self.users } else { &mut self.accounts };
        list.push(id.to_owned());
        id.split(':').all(|part| !part.is_empty())
    }

    /// The principals that the statement applies to only because it lists them.
    pub(super) fn targets(&self) -> &[Listed] {
        if self.everyone || self.negated { &[] } else { &self.listed }
    }

    pub(super) fn include_anonymous(&self) -> bool {
        self.everyone != self.negated
    }

    pub(super) fn has_everyone(&self) -> bool {
        self.everyone
    }

    /// Whether the statement applies to the request's principal. `allows` is the statement's effect.
    pub(super) fn include(&self, request: &Request<'_>, allows: bool) -> bool {
        if request.action.is_on_role() && request.principal.is_none() {
            // A web identity is admitted only by a statement that names its provider, and so tests its subject.
            let providers = request.context.values("aws:federatedprovider").unwrap_or_default();
            let named = providers.iter().any(|arn| self.federated.contains(arn));
            return (named || self.everyone && !allows) != self.negated;
        }
        let (caller, denies) = (request.caller, !allows && !self.negated);
        let listed = |principal: &Principal| {
            // A grant to an account reaches only the users whose role or policies in that account permit the action.
            let delegated = principal.owner || principal.reader && request.action.is_read();
            // Other accounts admit IAM callers by number, so a policy from before IAM existed admits none.
            let permitted =
                |account: &str| allows && caller.permitted && (is_number(account) || !request.is_foreign());
            self.names(principal, request)
                || denies && caller.entity().is_some_and(|entity| self.may_mean(entity))
                || self
                    .accounts
                    .iter()
                    .any(|account| (delegated || denies || permitted(account)) && is_in(principal, account))
        };
        (self.everyone || request.principal.is_some_and(listed)) != self.negated
    }

    /// Whether the list has the entity or its account under one of the account's names.
    fn may_mean(&self, entity: &Entity) -> bool {
        let is_own =
            |account: &String| is_in(&entity.principal, account) || entity.account_aliases.contains(account);
        let resource = entity.arn.splitn(6, ':').last();
        self.accounts.iter().any(is_own)
            || self
                .unnumbered
                .iter()
                .any(|(account, name)| Some(name.as_str()) == resource && is_own(account))
    }

    fn names(&self, principal: &Principal, request: &Request<'_>) -> bool {
        let is_named = |user: &String| {
            let account = user.split(':').next().unwrap_or("");
            principal.is_named(user, "") && (!is_number(account) || is_in(principal, account))
        };
        self.users.iter().any(is_named)
            || match request.caller.entity() {
                Some(entity) => {
                    let session = request.caller.identity.and_then(Identity::arn);
                    self.arns.iter().any(|arn| *arn == entity.arn || Some(arn.as_str()) == session)
                }
                None => !self.arns.is_empty() && self.arns.contains(&member_arn(principal)),
            }
    }
}

/// An account is named by its id, its number, or its project's name where that is unique.
pub fn is_in(principal: &Principal, account: &str) -> bool {
    let names = principal.member.as_ref().and_then(|member| member.names.as_ref());
    split(principal).0 == account
        || match is_number(account) {
            // A project must not pass for another account by taking its number as a name.
            true => account.parse() == Ok(account_number(&principal.account)),
            false => names.is_some_and(|(project, _)| project == account),
        }
}

//! The `Principal` and `NotPrincipal` elements.

use kodiak_auth::Principal;

use super::Request;
use super::json::Json;
use super::parse::Malformed;

/// The principals that a statement lists. Services, roles and federated users are valid but never send requests.
#[derive(Debug, Default)]
pub(super) struct Principals {
    everyone: bool,
    accounts: Vec<String>,
    /// Each is `account:user`.
    users: Vec<String>,
    /// The statement has `NotPrincipal`.
    negated: bool,
}

/// The account id and user name of a principal, as they appear in its ARN.
pub(super) fn split(principal: &Principal) -> (&str, &str) {
    principal.user.split_once(':').unwrap_or((&principal.user, ""))
}

/// The account id of a storage account.
pub(super) fn account_id(account: &str) -> &str {
    account.strip_prefix("AUTH_").unwrap_or(account)
}

impl Principals {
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
                    "Service" | "Federated" => true,
                    _ => return Err(invalid(kind)),
                };
                if !valid {
                    return Err(invalid(value));
                }
            }
        }
        if negated {
            // AWS tells authors to list a user together with the user's account. That must not exempt other users.
            let Principals { accounts, users, .. } = &mut principals;
            accounts.retain(|account| !users.iter().any(|user| user.split(':').next() == Some(account)));
        }
        Ok(principals)
    }

    fn add_arn(&mut self, arn: &str) -> Option<()> {
        let rest = arn.strip_prefix("arn:aws:iam::").or_else(|| arn.strip_prefix("arn:aws:sts::"))?;
        let (account, resource) = rest.split_once(':')?;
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

    pub(super) fn has_everyone(&self) -> bool {
        self.everyone
    }

    /// Whether the statement applies to the request's principal. `allows` is the statement's effect.
    pub(super) fn include(&self, request: &Request<'_>, allows: bool) -> bool {
        let listed = |principal: &Principal| {
            // A grant to an account reaches only the users whose role in that account permits the action.
            let delegated = principal.owner || principal.reader && request.action.is_read();
            let by_account = delegated || !allows && !self.negated;
            self.users.iter().any(|user| principal.is_named(user, ""))
                || by_account && self.accounts.iter().any(|account| is_in(principal, account))
        };
        (self.everyone || request.principal.is_some_and(listed)) != self.negated
    }
}

/// An account is named by its id, or by its project's name where that is unique.
fn is_in(principal: &Principal, account: &str) -> bool {
    let names = principal.member.as_ref().and_then(|member| member.names.as_ref());
    split(principal).0 == account || names.is_some_and(|(project, _)| project == account)
}

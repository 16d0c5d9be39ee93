//! Finds the principals of `Deny` statements that match nobody.
//!
//! A name that could be an account or a Keystone user passes here, and is left to [`outsiders`].

mod outsiders;

use kodiak_auth::Principal;
use kodiak_store::policy::{
    Listed, MEMBER_PATH, Malformed, Policy, PolicyKind, account_id, account_number, is_number,
};

use super::Result;
use super::records::{Kind, Records};
use super::wire::{Params, bad_request, compile};
use crate::Iam;

const UNKNOWN: &str = "No such user or role exists. Create it first, or correct the name.";
const SESSION_FORM: &str = "Name the role, or one session as arn:aws:sts::NUMBER:assumed-role/ROLE/SESSION.";

/// A principal as an ARN, or an account or user ID in the same terms.
struct Name<'a> {
    service: &'a str,
    /// A number or an account ID.
    account: &'a str,
    /// Such as `user` or `root`.
    noun: &'a str,
    /// What follows the noun and its slash.
    path: &'a str,
}

impl<'a> Name<'a> {
    fn parse(text: &'a str) -> Name<'a> {
        match text.splitn(6, ':').collect::<Vec<_>>()[..] {
            ["arn", _, service, _, account, resource] => {
                match resource.split_once('/').unwrap_or((resource, "")) {
                    ("user", id) if account.is_empty() => Name::of_id(id),
                    (noun, path) => Name { service, account: account_id(account), noun, path },
                }
            }
            _ => Name::of_id(text),
        }
    }

    fn of_id(id: &'a str) -> Name<'a> {
        let (account, path) = id.split_once(':').unwrap_or((id, ""));
        Name {
            service: "",
            account: account_id(account),
            noun: if path.is_empty() { "" } else { "user" },
            path,
        }
    }

    fn number(&self) -> u64 {
        let given = self.account.parse::<u64>().ok().filter(|_| is_number(self.account));
        given.unwrap_or_else(|| account_number(&format!("AUTH_{}", self.account)))
    }

    /// Whether a `Deny` with this name applies to one of the account's IAM users or roles.
    fn matches(&self, records: &Records) -> bool {
        let is_numbered = is_number(self.account);
        if self.noun == "assumed-role" {
            let (role, session) = self.path.split_once('/').unwrap_or_default();
            let is_session =
                is_numbered && self.service == "sts" && !session.is_empty() && !session.contains('/');
            return is_session && records.all(Kind::Role).any(|record| record.name == role);
        }
        let arn = format!("arn:aws:iam::{}:{}/{}", account_number(&records.account), self.noun, self.path);
        (self.service == "iam" || self.service == "sts" && !is_numbered)
            && [Kind::User, Kind::Role].into_iter().any(|kind| records.with_arn(kind, &arn).is_some())
    }
}

/// Points to the user or role that has the last part of `path` as its name.
fn suggestion(records: &Records, path: &str) -> Option<String> {
    let name = path.rsplit('/').next()?;
    let record = records.named(Kind::User, name).or_else(|| records.named(Kind::Role, name))?;
    Some(format!("The {} {} is {}.", record.kind.noun(), record.name, records.arn(record)))
}

impl Iam {
    /// Checks a new bucket policy, which replaces `stored`. `author` is the caller that sets it.
    pub async fn refuse_unmatched_denials(
        &self,
        policy: &Policy,
        stored: Option<&Policy>,
        author: &Principal,
    ) -> Result {
        match self.refusal_of_denials(policy, stored, PolicyKind::Bucket, author).await? {
            Some(problem) => Err(Malformed(format!("Invalid principal in policy. {problem}")).into()),
            None => Ok(()),
        }
    }

    /// Checks the trust policy in an IAM request, if it has one.
    pub(crate) async fn refuse_unmatched_trust(&self, params: &Params, author: &Principal) -> Result {
        let parameter = match params.action()? {
            "CreateRole" => "AssumeRolePolicyDocument",
            "UpdateAssumeRolePolicy" => "PolicyDocument",
            _ => return Ok(()),
        };
        // The action's handler reports a document that is missing, too long or malformed.
        let document = params.required_text(parameter, 1..=super::MAX_BODY).unwrap_or_default();
        let fits = kodiak_store::policy::minify(document).len() <= kodiak_store::policy::MAX_BYTES;
        let Some(policy) = compile(document, PolicyKind::Trust).ok().filter(|_| fits) else { return Ok(()) };
        let own = self.iam_account(account_number(&author.account)).await?;
        let name = params.required_text("RoleName", 1..=super::MAX_BODY).unwrap_or_default();
        let role = own.records.named(Kind::Role, name);
        let stored = role.and_then(|role| compile(&role.role.trust, PolicyKind::Trust).ok());
        match self.refusal_of_denials(&policy, stored.as_ref(), PolicyKind::Trust, author).await? {
            Some(problem) => {
                Err(bad_request("MalformedPolicyDocument", format!("Invalid principal in policy. {problem}")))
            }
            None => Ok(()),
        }
    }

    /// Why a new policy is refused. Its warnings go to the log, because the APIs cannot return any.
    async fn refusal_of_denials(
        &self,
        policy: &Policy,
        stored: Option<&Policy>,
        kind: PolicyKind,
        author: &Principal,
    ) -> Result<Option<String>> {
        if let Some(problem) = self.unmatched_denials(policy, kind, author).await?.into_iter().next() {
            return Ok(Some(problem));
        }

        let review = Box::pin(self.review_outsiders(None, policy, stored, author)).await?;
        if review.unmatched.is_empty() {
            for warning in review.warnings {
                tracing::warn!(account = author.account, warning, "a policy's Deny may have no effect");
            }
        }
        Ok(review.unmatched.into_iter().next())
    }

    /// A message for each denied principal that matches nobody.
    pub async fn unmatched_denials(
        &self,
        policy: &Policy,
        kind: PolicyKind,
        author: &Principal,
    ) -> Result<Vec<String>> {
        self.unmatched_denials_in(None, policy, kind, author).await
    }

    /// The same, with `planned` in place of the stored records of the author's account.
    pub async fn unmatched_denials_in(
        &self,
        planned: Option<&Records>,
        policy: &Policy,
        kind: PolicyKind,
        author: &Principal,
    ) -> Result<Vec<String>> {
        let mut problems = Vec::new();
        for (statement, listed) in policy.denied_principals() {
            if let Some(advice) = Box::pin(self.why_unmatched(planned, listed, kind, author)).await? {
                problems.push(format!(
                    "Statement {statement} denies {:?}, which matches nobody. {advice}",
                    listed.name
                ));
            }
        }
        Ok(problems)
    }

    async fn why_unmatched(
        &self,
        planned: Option<&Records>,
        listed: &Listed,
        kind: PolicyKind,
        author: &Principal,
    ) -> Result<Option<String>> {
        let own = self.iam_account(account_number(&author.account)).await?;
        let own = planned.unwrap_or(&own.records);
        let name = Name::parse(&listed.name);
        let is_own = name.number() == account_number(&author.account)
            || name.account == account_id(&author.account)
            || !is_number(name.account) && own.account_aliases.iter().any(|alias| alias == name.account);
        // Only an owner may learn the paths of the account's users.
        let suggest = |path| suggestion(own, path).filter(|_| author.owns(&author.account));

        match (listed.kind.as_str(), name.noun) {
            ("Service", _) => return Ok(Some("Kodiak has no service principals. Remove it.".into())),
            ("Federated", _) => {
                let is_provider =
                    kind == PolicyKind::Trust && own.with_arn(Kind::Provider, &listed.name).is_some();
                let advice =
                    "Only a trust policy can name a provider, by the ARN that it has in this account.";
                return Ok((!is_provider).then(|| advice.into()));
            }
            (_, "root") => return Ok(None),
            // MinIO names a user in this way, but here it would be an account.
            (_, "") => {
                let account = format!("An account is arn:aws:iam::{}:root.", name.account);
                return Ok(suggest(name.account).filter(|_| !is_own).map(|user| format!("{user} {account}")));
            }
            _ => {}
        }

        let named = self.iam_account(name.number()).await?;
        let records = if is_own { own } else { &named.records };
        if name.matches(records) {
            return Ok(None);
        }
        let could_match = match name.noun {
            "user" => self.could_be_member(&name, author).await?,
            // The account could be a project's name.
            "role" => !is_own && !is_number(name.account) && records.account.is_empty(),
            _ => return Ok(Some(SESSION_FORM.into())),
        };
        Ok((!could_match).then(|| suggest(name.path).filter(|_| is_own).unwrap_or_else(|| UNKNOWN.into())))
    }

    /// Whether the name could be that of a configured or Keystone user.
    async fn could_be_member(&self, name: &Name<'_>, author: &Principal) -> Result<bool> {
        let is_numbered = is_number(name.account);
        if is_numbered && name.service == "iam" && name.path.starts_with(&MEMBER_PATH[1..]) {
            return Ok(true);
        }
        let is_configured_account = author.member.is_none()
            && author.user.split(':').next() == Some(name.account)
            && (author.owner || author.reseller_admin);
        if !is_numbered && !is_configured_account {
            return Ok(true);
        }
        // Every configured user has the access key `account:name`.
        self.is_known(&format!("{}:{}", name.account, name.path)).await
    }
}

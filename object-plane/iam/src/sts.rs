//! The actions of STS that issue sessions.

use std::collections::{BTreeMap, BTreeSet};

use http::request::Parts;
use kodiak_aws::{S3Error, Xml};
use kodiak_listener::audit;
use kodiak_store::access::{Requester, may_assume};
use kodiak_store::policy::{Action, Identity, PolicyKind, SessionFacts, account_number};

use super::credentials::SESSION_KEY_PREFIX;
use super::records::{Kind, random_id};
use super::session_request::{
    HOUR, MAX_DURATION, MIN_DURATION, SOURCE_IDENTITY, SessionRequest, TrustContext,
};
use super::token::{Claims, MAX_TOKEN, Origin, PackedLimit};
use super::wire::{Params, bad_request, compile, date, invalid, required};
use super::{Keys, Result, Signer};
use crate::Iam;

pub const ACTIONS: [&str; 4] =
    ["GetCallerIdentity", "GetSessionToken", "AssumeRole", "AssumeRoleWithWebIdentity"];
const MAX_SESSION_TOKEN_DURATION: u64 = 36 * HOUR;
/// Every request of a session looks up each role of its chain and evaluates each of its limits.
const MAX_CHAIN: usize = 5;

/// A caller that asks for a role.
pub(crate) struct Applicant<'a> {
    pub(crate) name: String,
    pub(crate) requester: Requester<'a>,
    pub(crate) action: Action,
    /// Those of the caller's own session, or new ones.
    pub(crate) claims: Claims,
    /// The claims of a web identity token, as condition keys.
    pub(crate) keys: BTreeMap<String, Vec<String>>,
}

impl Iam {
    pub async fn run_sts(&self, parts: &Parts, signer: &Signer, params: &Params) -> Result<Xml> {
        let (principal, identity) = (&signer.holder.principal, signer.holder.identity.as_deref());
        let user_id = identity.and_then(Identity::user_id).unwrap_or(&principal.user);
        let number = account_number(&principal.account);
        if params.action()? == "GetCallerIdentity" {
            params.finish()?;
            let mut xml = Xml::fragment();
            xml.element("Arn", &signer.arn());
            xml.element("UserId", user_id);
            xml.value("Account", number);
            return Ok(xml);
        }
        let mut claims = match &signer.session {
            Some(session) => session.claims.clone(),
            None => {
                let keys = self.current_keys().await?;
                let fingerprint = keys.tokens.fingerprint(&signer.secret, principal);
                self.new_claims(Origin::Key(signer.access_key.clone(), fingerprint), &keys)
            }
        };
        if params.action()? == "GetSessionToken" {
            let duration = params.number("DurationSeconds", MIN_DURATION..=MAX_SESSION_TOKEN_DURATION)?;
            params.finish()?;
            if signer.session.is_some() {
                return Err(S3Error::denied("GetSessionToken requires a long-term key, not a session."));
            }
            claims.expires = self.store.now() + duration.unwrap_or(MAX_DURATION);
            return self.issue(&claims, None).await;
        }
        let request = SessionRequest::parse(params)?;
        params.finish()?;
        if let Some(number) = request.role_account()? {
            let (name, requester) = (signer.arn(), signer.holder.requester());
            let applicant =
                Applicant { name, requester, action: Action::AssumeRole, claims, keys: BTreeMap::new() };
            return self.assume_role(parts, number, request, applicant).await;
        }
        // The caller stays who it is. The new session keeps every earlier limit and ends no later.
        request.transitive_keys()?;
        let limit = request.limit(&self.iam_account(number).await?.records)?;
        claims.limits.extend(limit.map(|limit| PackedLimit { tags: request.tags(), ..limit }));
        claims.expires = claims.expires.min(self.store.now() + request.duration);
        self.issue(&claims, Some(&(signer.arn(), user_id.to_owned()))).await
    }

    /// The caller must still set the expiry.
    pub(crate) fn new_claims(&self, origin: Origin, keys: &Keys) -> Claims {
        let facts = SessionFacts { issued: self.store.now(), ..SessionFacts::default() };
        Claims {
            key_version: keys.version.clone(),
            origin,
            roles: Vec::new(),
            expires: u64::MAX,
            facts,
            transitive: BTreeSet::new(),
            limits: Vec::new(),
        }
    }

    pub(crate) async fn assume_role(
        &self,
        parts: &Parts,
        number: u64,
        request: SessionRequest<'_>,
        applicant: Applicant<'_>,
    ) -> Result<Xml> {
        let Applicant { name: caller, requester, action, mut claims, mut keys } = applicant;
        let (arn, name) =
            (required("RoleArn", request.role_arn)?, required("RoleSessionName", request.name)?);
        let denied = |action: Action| {
            S3Error::denied(format!("{caller} is not authorized to perform sts:{} on {arn}.", action.name()))
        };
        let account = self.iam_account(number).await?;
        let role = account.records.with_arn(Kind::Role, arn).ok_or_else(|| denied(action))?;
        if !self.is_active(&account.records.account).await? {
            return Err(denied(action));
        }
        let before = claims.facts.clone();
        let request = inherit(request, &before, &claims.transitive)?;
        keys.extend(request.condition_keys(role));
        let context = TrustContext { parts, region: &self.region, now: self.store.now(), keys };
        let (entity, trust) = (account.entity(role)?, compile(&role.role.trust, PolicyKind::Trust)?);
        let needed = [
            Some(action),
            request.tags.first().map(|_| Action::TagSession),
            request.source_identity.map(|_| Action::SetSourceIdentity),
        ];
        if let Some(action) = needed
            .into_iter()
            .flatten()
            .find(|action| !may_assume(&requester, *action, &entity, &trust, &context))
        {
            return Err(denied(action));
        }
        audit::set_owner(&account.records.account);
        let (max, limit) = match claims.roles.is_empty() {
            true => (role.role.max_session, "the role's MaxSessionDuration"),
            false => (HOUR, "the limit for a role that another role assumes"),
        };
        if request.duration > max {
            return Err(invalid(format!("DurationSeconds exceeds {max}, {limit}.")));
        }
        // A web identity is vouched for only towards the role that trusts its provider.
        let mut values = if claims.roles.is_empty() { before.values.clone() } else { BTreeMap::new() };
        values.extend(
            request.source_identity.map(|source| (SOURCE_IDENTITY.to_owned(), vec![source.to_owned()])),
        );
        let assumed = (
            format!("arn:aws:sts::{number}:assumed-role/{}/{name}", role.name),
            format!("{}:{name}", role.id),
        );
        claims.facts =
            SessionFacts { issued: context.now, assumed: Some(assumed), tags: request.tags(), values };
        claims.transitive = request.transitive_keys()?;
        claims.limits = request.limit(&account.records)?.into_iter().collect();
        claims.expires = context.now + request.duration;
        claims.roles.push((number, role.id.clone()));
        self.issue(&claims, claims.facts.assumed.as_ref()).await
    }

    /// `assumed` is the ARN and ID for the `AssumedRoleUser` element.
    async fn issue(&self, claims: &Claims, assumed: Option<&(String, String)>) -> Result<Xml> {
        if claims.roles.len().max(claims.limits.len()) > MAX_CHAIN {
            return Err(invalid(format!(
                "A chain of sessions can have at most {MAX_CHAIN} roles and {MAX_CHAIN} session policies."
            )));
        }
        self.require_iam_everywhere().await?;
        let keys = self.keys_of(&claims.key_version).await?;
        let access_key = random_id(SESSION_KEY_PREFIX, 16);
        let too_large = || {
            bad_request("PackedPolicyTooLarge", "The session's policies and tags do not fit into a token.")
        };
        let token = keys.tokens.encrypt(&access_key, claims).ok_or_else(too_large)?;
        audit::detail("AccessKeyId", &access_key);
        let mut xml = Xml::fragment();
        xml.within("Credentials", |xml| {
            xml.element("AccessKeyId", &access_key);
            xml.element("SecretAccessKey", keys.secret_of(&access_key, &token).expose());
            xml.element("SessionToken", &token);
            xml.element("Expiration", &date(claims.expires));
        });
        if let Some((arn, id)) = assumed {
            xml.within("AssumedRoleUser", |xml| {
                xml.element("Arn", arn);
                xml.element("AssumedRoleId", id);
            });
            xml.value("PackedPolicySize", 100 * token.len() / MAX_TOKEN);
        }
        for source in claims.facts.values.get(SOURCE_IDENTITY).into_iter().flatten() {
            xml.element("SourceIdentity", source);
        }
        Ok(xml)
    }
}

/// Adds the caller's transitive tags and source identity to its request, so that the next trust policy must admit them too.
fn inherit<'a>(
    mut request: SessionRequest<'a>,
    caller: &'a SessionFacts,
    transitive: &BTreeSet<String>,
) -> Result<SessionRequest<'a>> {
    let own = request.tags();
    for (key, value) in caller.tags.iter().filter(|(key, _)| transitive.contains(*key)) {
        if own.contains_key(key) {
            return Err(bad_request(
                "InvalidParameterValue",
                format!("The transitive tag {key:?} cannot be replaced."),
            ));
        }
        request.tags.push((key, value));
        request.transitive.push(key);
    }
    if let Some(source) = caller.values.get(SOURCE_IDENTITY).and_then(|values| values.first())
        && request.source_identity.replace(source).is_some_and(|asked| asked != source)
    {
        return Err(invalid("The source identity of a session cannot be changed."));
    }
    Ok(request)
}

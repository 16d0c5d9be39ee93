//! IAM's actions. Each is a function of an account's records, and does no I/O.

mod attachments;
mod entities;
mod policies;
mod providers;
mod render;
mod request;
pub mod shortcuts;
mod users;

use std::borrow::Cow;

use http::StatusCode;
use kodiak_auth::Principal;
use kodiak_aws::{S3Error, Xml};
use kodiak_store::policy::{MEMBER_PATH, account_id, account_number};

pub use entities::MAX_DESCRIPTION;
pub use policies::MAX_VERSIONS;
pub use request::Request;

use super::accounts::damaged;
use super::records::Kind::{self, Group, Policy, Provider, Role, User};
use super::records::Records;
use super::wire::{Params, bad_request, date};
use super::{KeyVersion, Keys, Result, Signer};
use crate::Iam;

type Handler = fn(&mut Request<'_>, &mut Xml) -> Result;

const ALL: &[Kind] = &[User, Group, Role, Policy, Provider];
const WITH_POLICIES: &[Kind] = &[User, Group, Role];
const WITH_TAGS: &[Kind] = &[User, Role, Policy, Provider];

/// `*` in a name stands for each of the kinds.
const ACTIONS: &[(&str, &[Kind], Handler)] = &[
    ("Create*", &[User, Group, Role, Policy], entities::create),
    ("Get*", &[User, Role, Policy], entities::get),
    ("List*s", WITH_POLICIES, entities::list),
    ("Update*", &[User, Group], entities::rename),
    ("Delete*", ALL, entities::delete),
    ("UpdateRole", &[Role], entities::update_role),
    ("UpdateRoleDescription", &[Role], entities::update_description),
    ("UpdateAssumeRolePolicy", &[Role], entities::update_trust),
    ("Tag*", WITH_TAGS, entities::tag),
    ("Untag*", WITH_TAGS, entities::untag),
    ("List*Tags", WITH_TAGS, entities::list_tags),
    ("CreateAccessKey", &[User], users::create_key),
    ("ListAccessKeys", &[User], users::list_keys),
    ("UpdateAccessKey", &[User], users::update_key),
    ("DeleteAccessKey", &[User], users::delete_key),
    ("GetGroup", &[Group], users::get_group),
    ("AddUserToGroup", &[User], users::join),
    ("RemoveUserFromGroup", &[User], users::leave),
    ("ListGroupsForUser", &[User], users::list_groups),
    ("Put*Policy", WITH_POLICIES, attachments::put_inline),
    ("Get*Policy", WITH_POLICIES, attachments::get_inline),
    ("List*Policies", WITH_POLICIES, attachments::list_inline),
    ("Delete*Policy", WITH_POLICIES, attachments::delete_inline),
    ("Attach*Policy", WITH_POLICIES, attachments::attach),
    ("Detach*Policy", WITH_POLICIES, attachments::detach),
    ("ListAttached*Policies", WITH_POLICIES, attachments::list_attached),
    ("ListEntitiesForPolicy", &[Policy], attachments::list_holders),
    ("ListPolicies", &[Policy], policies::list),
    ("CreatePolicyVersion", &[Policy], policies::create_version),
    ("GetPolicyVersion", &[Policy], policies::get_version),
    ("ListPolicyVersions", &[Policy], policies::list_versions),
    ("DeletePolicyVersion", &[Policy], policies::delete_version),
    ("SetDefaultPolicyVersion", &[Policy], policies::set_default),
    ("Create*", &[Provider], providers::create),
    ("Get*", &[Provider], providers::get),
    ("List*s", &[Provider], providers::list),
    ("AddClientIDTo*", &[Provider], providers::add_client),
    ("RemoveClientIDFrom*", &[Provider], providers::remove_client),
    ("Update*Thumbprint", &[Provider], providers::update_thumbprints),
    // Kodiak has none of these, but Terraform looks for them before it deletes a role or a user.
    ("ListInstanceProfilesForRole", &[Role], |request, xml| list_none(request, xml, "InstanceProfiles")),
    ("ListSSHPublicKeys", &[User], |request, xml| list_none(request, xml, "SSHPublicKeys")),
    ("ListMFADevices", &[User], |request, xml| list_none(request, xml, "MFADevices")),
    ("ListSigningCertificates", &[User], |request, xml| list_none(request, xml, "Certificates")),
    ("ListServiceSpecificCredentials", &[User], |request, xml| {
        list_none(request, xml, "ServiceSpecificCredentials")
    }),
    ("ListVirtualMFADevices", &[User], |request, xml| {
        request.params.choice("AssignmentStatus", &["Assigned", "Unassigned", "Any"])?;
        request.page_of_entities(xml, "VirtualMFADevices", std::iter::empty())
    }),
    ("DeleteLoginProfile", &[User], |request, _| Err(no_such("login profile of", &request.subject()?.name))),
];

#[derive(Clone, Copy)]
pub struct Operation {
    pub kind: Kind,
    pub handler: Handler,
    pub changes: bool,
}

impl Operation {
    pub fn named(action: &str) -> Result<Operation> {
        let changes = !action.starts_with("Get") && !action.starts_with("List");
        let found = ACTIONS.iter().find_map(|&(name, kinds, handler)| {
            let kind = *kinds.iter().find(|kind| name.replace('*', kind.word()) == action)?;
            Some(Operation { kind, handler, changes })
        });
        found
            .ok_or_else(|| bad_request("InvalidAction", format!("The action {action:.64} is not supported.")))
    }
}

fn list_none(request: &Request<'_>, xml: &mut Xml, name: &str) -> Result {
    request.subject()?;
    request.page_of_entities(xml, name, std::iter::empty())
}

fn no_such(noun: &str, name: &str) -> S3Error {
    S3Error::new(StatusCode::NOT_FOUND, "NoSuchEntity", format!("The {noun} {name} was not found."))
}

fn conflict(code: &'static str, message: String) -> S3Error {
    S3Error::new(StatusCode::CONFLICT, code, message)
}

pub(crate) fn limit_exceeded(what: &str, max: usize) -> S3Error {
    conflict("LimitExceeded", format!("The limit is {max} {what}."))
}

fn check_limit(count: usize, max: usize, what: &str) -> Result {
    if count > max { Err(limit_exceeded(what, max)) } else { Ok(()) }
}

pub(crate) fn check_count(records: &Records, kind: Kind) -> Result {
    let (max, what) = match kind {
        User => (5000, "users"),
        Group => (300, "groups"),
        Role => (1000, "roles"),
        Policy => (1500, "managed policies"),
        Provider => (100, "providers"),
    };
    check_limit(records.all(kind).filter(|record| !record.is_built_in()).count(), max, what)
}

impl Iam {
    pub async fn run_iam(&self, operation: Operation, signer: &Signer, params: &Params) -> Result<Xml> {
        let (action, principal) = (params.action()?, &signer.holder.principal);
        let account = &principal.account;
        if action == "GetUser" && params.finish().is_ok() && signer.session.is_none() {
            return self.own_user(signer).await;
        }
        if signer.holder.scope.is_some() || signer.holder.identity.is_some() || !principal.owns(account) {
            let advice = "Use an unlimited key of an owner of the account";
            return Err(S3Error::denied(format!(
                "{} is not authorized to perform iam:{action}. {advice}.",
                signer.arn()
            )));
        }
        // No other action uses the keys, and revoking access must not depend on the keyring.
        let keys = match action {
            "CreateAccessKey" => self.current_keys().await?,
            _ => self.keys_of(&KeyVersion::default()).await?,
        };
        if !operation.changes {
            let stored = self.iam_account(account_number(account)).await?;
            return Ok(self.apply(operation, account, &stored.records, params, &keys)?.1);
        }
        if self.is_delegated(&signer.access_key).await? {
            return Err(S3Error::denied(
                "The key of a trust or of a restricted application credential cannot change IAM.",
            ));
        }
        self.require_iam_everywhere().await?;
        if self.store.account_is_deleted(account).await? {
            return Err(S3Error::account_problem());
        }
        self.refuse_configured_name(principal, action, params).await?;
        self.refuse_unmatched_trust(params, principal).await?;
        self.change_account(account, |records| {
            let (records, xml) = self.apply(operation, account, records, params, &keys)?;
            let mut records = records.into_owned();
            records.note_aliases(principal);
            Ok((records, xml))
        })
        .await
    }

    fn apply<'a>(
        &'a self,
        operation: Operation,
        account: &str,
        records: &'a Records,
        params: &'a Params,
        keys: &'a Keys,
    ) -> Result<(Cow<'a, Records>, Xml)> {
        let records = match records.account.as_str() {
            "" => Cow::Owned(Records { account: account.to_owned(), ..Records::default() }),
            stored if stored == account => Cow::Borrowed(records),
            other => return Err(damaged(format!("the accounts {account} and {other} have the same number"))),
        };
        let issuers = self.issuers.get().map(AsRef::as_ref);
        let mut request =
            Request { kind: operation.kind, records, params, now: self.store.now(), keys, issuers };
        let mut xml = Xml::fragment();
        (operation.handler)(&mut request, &mut xml)?;
        params.finish().map(|()| (request.records, xml))
    }

    /// The two users would have different ARNs, but the same `aws:username`.
    async fn refuse_configured_name(&self, owner: &Principal, action: &str, params: &Params) -> Result {
        let name = match action {
            "CreateUser" => params.name("UserName", 1..=64)?,
            "UpdateUser" => params.name("NewUserName", 1..=64)?,
            _ => None,
        };
        let Some(name) = name else { return Ok(()) };
        // Every configured user has the access key `account:name`.
        match self.authenticator.credential(&format!("{}:{name}", account_id(&owner.account))).await {
            Ok(found) if found.principal.account == owner.account => Err(conflict(
                "EntityAlreadyExists",
                format!("The account already has a configured user named {name}."),
            )),
            _ => Ok(()),
        }
    }

    /// GetUser without a name, which tools call to learn the account's number.
    async fn own_user(&self, signer: &Signer) -> Result<Xml> {
        let (principal, mut xml) = (&signer.holder.principal, Xml::fragment());
        let name = principal.user.split_once(':').unwrap_or_default().1;
        let records = &self.iam_account(account_number(&principal.account)).await?.records;
        xml.within("User", |xml| match records.get(name).filter(|_| signer.holder.identity.is_some()) {
            Some(user) => render::entity(xml, records, user),
            None => {
                xml.element("UserName", name);
                xml.element("UserId", &principal.user);
                xml.element("Path", MEMBER_PATH);
                xml.element("Arn", &signer.arn());
                xml.element("CreateDate", &date(0));
            }
        });
        Ok(xml)
    }
}

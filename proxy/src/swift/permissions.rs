//! Authorizes Swift requests with [`crate::access`], so that bucket policies, object ACLs and public access blocks
//! hold for both APIs.

use std::cell::OnceCell;
use std::sync::Arc;

use http::{Method, StatusCode};
use kodiak_storage_api::{Directory, ObjectRecord, Timestamp};

use super::SwiftFront;
use super::account_acl::Level;
use super::auth::{Want, denied};
use super::call::Call;
use super::error::SwiftError;
use crate::access::{
    self, Delegated, Object, Ownership, PublicAccessBlock, Requester, Resource, Verdict, container_acl,
};
use crate::http::{Client, has_expiry};
use crate::large::{Guard, Reading};
use crate::observe::record;
use crate::policy::{Action, Context, Policy};
use crate::store::{self, Actor, Api, BucketNames, EventOrigin, OpenObject, Store, StoreError};

/// One action of a request.
#[derive(Clone, Copy)]
struct Check<'a> {
    action: Action,
    key: Option<&'a str>,
    object: Object<'a>,
    /// The prefix of a listing.
    prefix: Option<&'a str>,
}

impl<'a> Check<'a> {
    fn on_container(action: Action) -> Check<'a> {
        Check { action, key: None, object: Object::Absent, prefix: None }
    }

    fn on_object(action: Action, call: &'a Call) -> Check<'a> {
        Check { key: call.target.object.as_deref(), ..Check::on_container(action) }
    }

    fn decide(self, store: &Store, call: &Call, container: &Directory, policy: Option<&Policy>) -> Verdict {
        let (account, bucket) = container.name.split_once('/').unwrap_or_default();
        let resource =
            Resource { account, bucket, key: self.key, record: Some(container), policy, object: self.object };
        let delegated = match (&call.preauthorized, call.level.get()) {
            (Some(scope), _) if scope.covers(&container.name) => Delegated::Everything,
            // A temporary URL opens nothing outside its scope, not even public containers.
            (Some(_), _) => {
                record::refusal("It is outside the scope of the temporary URL.");
                return Verdict::NotGranted;
            }
            // Links lead into other accounts, whose account ACL is not looked up.
            _ if account != call.account() => Delegated::Nothing,
            (None, Some(Level::Read)) => Delegated::Read,
            (None, Some(Level::Write | Level::Admin)) => Delegated::Everything,
            (None, Some(Level::Nothing) | None) => Delegated::Nothing,
        };
        let requester = Requester { principal: call.principal.as_ref(), delegated, ..Requester::default() };
        let facts = Facts { store, call, check: self, tags: OnceCell::new() };
        access::authorize(&requester, self.action, &resource, &facts)
    }
}

struct Facts<'a> {
    store: &'a Store,
    call: &'a Call,
    check: Check<'a>,
    tags: OnceCell<Vec<(String, String)>>,
}

impl Context for Facts<'_> {
    fn client(&self) -> Client {
        self.call.client
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.store.clock().wall_micros(), 0)
    }

    /// Swift ignores S3's headers, so they must not satisfy a condition.
    fn header(&self, name: &str) -> Option<&str> {
        let honoured = match name {
            "referer" | "user-agent" => true,
            // A POST and the restore of a version ignore it.
            "if-none-match" => self.call.method == Method::PUT && version(self.call).is_none(),
            _ => false,
        };
        self.call.header(name).filter(|_| honoured)
    }

    fn query(&self, name: &str) -> Option<&str> {
        let query = &self.call.query;
        match (name, self.check.key) {
            ("versionId", Some(_)) => version(self.call).filter(|_| self.check.action != Action::GetObject),
            ("prefix", None) => self.check.prefix,
            ("delimiter", None) if query.has("path") => Some("/"),
            ("delimiter", None) => query.get("delimiter"),
            ("max-keys", None) => query.get("limit").filter(|limit| limit.parse::<usize>().is_ok()),
            _ => None,
        }
    }

    fn existing_tags(&self) -> &[(String, String)] {
        self.tags.get_or_init(|| self.check.object.tags())
    }
}

impl Actor for Call {
    fn api(&self) -> Api {
        Api::Swift
    }

    fn origin(&self) -> EventOrigin {
        let user = self.principal.as_ref().map_or("", |principal| &principal.user);
        EventOrigin::new(user, self.context.as_deref())
    }

    fn is_admin(&self) -> bool {
        self.principal.as_ref().is_some_and(|principal| principal.reseller_admin)
    }

    fn is_denied(&self, store: &Store, action: Action, resource: &Resource<'_>) -> bool {
        let check = Check { action, key: resource.key, object: resource.object, prefix: None };
        let facts = Facts { store, call: self, check, tags: OnceCell::new() };
        let requester = Requester { principal: self.principal.as_ref(), ..Requester::default() };
        access::is_denied(&requester, action, resource, &facts)
    }
}

fn version(call: &Call) -> Option<&str> {
    call.query.get("version-id").filter(|id| !id.is_empty())
}

/// The action whose denial forbids a change to this container header.
fn action_of_header(name: &str) -> Option<Action> {
    match name.strip_prefix("x-container-meta-") {
        Some(key) if key.starts_with("temp-url-key") => Some(Action::PutBucketAcl),
        Some(key) if key.starts_with("web-") => Some(Action::PutBucketWebsite),
        Some(key) if key.starts_with("access-control-") => Some(Action::PutBucketCORS),
        Some(_) => Some(Action::PutBucketTagging),
        None => match name {
            container_acl::READ | container_acl::WRITE => Some(Action::PutBucketAcl),
            store::ENABLED | store::LOCATION => Some(Action::PutBucketVersioning),
            _ => None,
        },
    }
}

impl SwiftFront {
    /// Reads the account's ACL only if nothing else grants the action.
    async fn decide(
        &self,
        call: &Call,
        container: &Directory,
        check: Check<'_>,
    ) -> Result<Verdict, SwiftError> {
        let policy = self.store.setting::<Policy>(container)?;
        let verdict = check.decide(&self.store, call, container, policy.as_deref());
        if verdict == Verdict::Allowed && call.principal.is_none() {
            crate::rate_limits::charge(call.account()).await?;
        }
        if verdict != Verdict::NotGranted || call.principal.is_none() || call.level.get().is_some() {
            return Ok(verdict);
        }
        self.consult_account(call).await?;
        Ok(check.decide(&self.store, call, container, policy.as_deref()))
    }

    async fn permit(&self, call: &Call, container: &Directory, check: Check<'_>) -> Result<(), SwiftError> {
        match self.decide(call, container, check).await? {
            Verdict::Allowed => Ok(()),
            Verdict::NotGranted | Verdict::Denied => Err(denied(call)),
        }
    }

    /// Fails only on an explicit deny.
    fn refuse_denied(&self, call: &Call, container: &Directory, check: Check<'_>) -> Result<(), SwiftError> {
        match self.store.setting::<Policy>(container)? {
            Some(policy) if check.decide(&self.store, call, container, Some(&policy)) == Verdict::Denied => {
                Err(denied(call))
            }
            _ => Ok(()),
        }
    }

    /// Authorizes an action on a version. Swift's ACLs allow some such requests as `current` on the object.
    async fn permit_version(
        &self,
        call: &Call,
        container: &Directory,
        check: Check<'_>,
        current: Action,
    ) -> Result<(), SwiftError> {
        let by_acl = || Check { action: current, ..check }.decide(&self.store, call, container, None);
        match self.decide(call, container, check).await? {
            Verdict::Allowed => Ok(()),
            Verdict::NotGranted if by_acl() == Verdict::Allowed => {
                self.refuse_denied(call, container, Check { action: current, ..check })
            }
            Verdict::NotGranted | Verdict::Denied => Err(denied(call)),
        }
    }

    /// Authorizes a request for a container or its objects. Reads of objects use [`SwiftFront::authorize_read`].
    pub(super) async fn authorize(
        &self,
        call: &Call,
        container: &Directory,
        want: Want,
    ) -> Result<(), SwiftError> {
        let deletes = call.method == Method::DELETE;
        let on_object = |action| Check::on_object(action, call);
        match want {
            Want::Read => self.authorize_read(call, container, None).await,
            Want::List => {
                let prefix = super::listing::prefix(call);
                self.authorize_listing(call, container, prefix.as_deref()).await
            }
            Want::Write if deletes && version(call).is_some_and(|id| id != "null") => {
                self.permit(call, container, on_object(Action::DeleteObjectVersion)).await
            }
            Want::Write if deletes && version(call).is_some() => {
                let check = on_object(Action::DeleteObjectVersion);
                self.permit_version(call, container, check, Action::DeleteObject).await
            }
            Want::Write if deletes => self.permit(call, container, on_object(Action::DeleteObject)).await,
            Want::Write => {
                // The store would refuse it too, but only after the content has arrived.
                if has_expiry(&call.headers) {
                    self.refuse_denied(call, container, on_object(Action::DeleteObject))?;
                }
                self.permit(call, container, on_object(Action::PutObject)).await
            }
            Want::Own if deletes && call.target.object.is_some() => {
                self.permit(call, container, on_object(Action::DeleteObjectVersion)).await
            }
            Want::Own if deletes => self.permit(call, container, on_object(Action::DeleteBucket)).await,
            // A policy does not grant changes to a container's metadata. `admit_changes` applies its denials.
            Want::Own => self.require(call, want).await,
        }
    }

    pub(super) async fn authorize_listing(
        &self,
        call: &Call,
        container: &Directory,
        prefix: Option<&str>,
    ) -> Result<(), SwiftError> {
        let versions = call.query.has("versions") && !call.is_head();
        let action = if versions { Action::ListBucketVersions } else { Action::ListBucket };
        self.permit(call, container, Check { prefix, ..Check::on_container(action) }).await
    }

    /// Authorizes the listing of a static web folder, which the request's parameters do not select.
    pub(super) async fn authorize_folder(
        &self,
        call: &Call,
        container: &Directory,
        folder: &str,
    ) -> Result<(), SwiftError> {
        let check = Check { prefix: Some(folder), ..Check::on_container(Action::ListBucket) };
        self.permit(call, container, check).await
    }

    /// Authorizes a read of the request's object, given the version that is served. `None` means it is missing.
    pub(super) async fn authorize_read(
        &self,
        call: &Call,
        container: &Directory,
        record: Option<&ObjectRecord>,
    ) -> Result<(), SwiftError> {
        let check = |action| Check { object: Object::of(record), ..Check::on_object(action, call) };
        match version(call) {
            None => self.permit(call, container, check(Action::GetObject)).await,
            Some("null") => {
                self.permit_version(call, container, check(Action::GetObjectVersion), Action::GetObject).await
            }
            Some(_) => self.permit(call, container, check(Action::GetObjectVersion)).await,
        }
    }

    /// Whether the client may destroy versions of the request's object. A write ACL does not allow that.
    pub(super) async fn may_delete_versions(
        &self,
        call: &Call,
        container: &Directory,
    ) -> Result<bool, SwiftError> {
        let check = Check::on_object(Action::DeleteObjectVersion, call);
        Ok(self.decide(call, container, check).await? == Verdict::Allowed)
    }

    /// Restoring a version makes it readable as the current object, so a policy must allow reading it.
    pub(super) async fn authorize_restore(
        &self,
        call: &Call,
        container: &Directory,
    ) -> Result<(), SwiftError> {
        let check = Check::on_object(Action::GetObjectVersion, call);
        self.permit_version(call, container, check, Action::PutObject).await
    }

    /// The result of opening the request's object, if the client may see it.
    pub(super) async fn readable(
        &self,
        call: &Call,
        container: &Directory,
        opened: Result<OpenObject, StoreError>,
    ) -> Result<OpenObject, SwiftError> {
        if matches!(opened, Ok(_) | Err(StoreError::NoObject)) {
            self.authorize_read(call, container, opened.as_ref().ok().map(OpenObject::record)).await?;
        }
        Ok(opened?)
    }

    /// Authorizes the reads of symlink targets and segments, which happen while the response is sent.
    pub(super) fn guard(&self, call: &Call) -> Guard {
        let (store, call) = (self.store.clone(), call.clone());
        Arc::new(move |container: &Directory, reading: Reading<'_>| {
            let Ok(policy) = store.setting::<Policy>(container) else { return false };
            let Resource { key, object, .. } = reading.resource(container, None);
            let check = Check { action: Action::GetObject, key, object, prefix: None };
            let decide = |check: Check<'_>| check.decide(&store, &call, container, policy.as_deref());
            let listing = Check { prefix: key, ..Check::on_container(Action::ListBucket) };
            decide(check) == Verdict::Allowed && !(reading.lists && decide(listing) == Verdict::Denied)
        })
    }

    /// Checks changes to an existing container's headers against its policy and S3 settings.
    pub(super) fn admit_changes(
        &self,
        call: &Call,
        container: &Directory,
        changes: &[(String, String)],
    ) -> Result<(), SwiftError> {
        for action in changes.iter().filter_map(|(name, _)| action_of_header(name)) {
            self.refuse_denied(call, container, Check::on_container(action))?;
        }
        if acls(changes).next().is_some() && Ownership::disables_acls(container) {
            let message =
                "ACLs are disabled, because the container's S3 object ownership is BucketOwnerEnforced.";
            return Err(SwiftError::bad_request(message));
        }
        if acls(changes).any(container_acl::is_public) && PublicAccessBlock::of(container).block_public_acls {
            let message = "The container's S3 setting BlockPublicAcls forbids public ACLs.";
            return Err(SwiftError::new(StatusCode::FORBIDDEN, message));
        }
        Ok(())
    }

    /// With global bucket names, a new container must hold its name.
    pub(super) async fn claim_for_creation(&self, call: &Call) -> Result<(), SwiftError> {
        if self.store.bucket_names() == BucketNames::Global
            && !self.store.claim_bucket_name(call.account(), call.container()).await?
        {
            let message = "Another account has a container of this name, and bucket names are global.";
            return Err(SwiftError::new(StatusCode::CONFLICT, message));
        }
        Ok(())
    }

    /// Offers a container that has become public to anonymous S3 clients. Swift's URLs do not need the name, so the
    /// request succeeds without it.
    pub(super) async fn claim_if_public(&self, call: &Call, is_public: bool) {
        let (account, container) = (call.account(), call.container());
        let claimed: Result<bool, StoreError> =
            if is_public { self.store.claim_bucket_name(account, container).await } else { Ok(true) };
        match claimed {
            Ok(true) => {}
            Ok(false) => {
                tracing::info!(account, container, "another account holds this public container's S3 name")
            }
            Err(error) => {
                tracing::warn!(account, container, %error, "failed to claim the container's S3 name")
            }
        }
    }
}

/// The container ACLs that these changes set.
fn acls(changes: &[(String, String)]) -> impl Iterator<Item = &str> {
    let is_acl = |name: &str| matches!(name, container_acl::READ | container_acl::WRITE);
    changes
        .iter()
        .filter(move |(name, value)| is_acl(name) && !value.is_empty())
        .map(|(_, value)| value.as_str())
}

pub(super) fn makes_public(changes: &[(String, String)]) -> bool {
    acls(changes).any(container_acl::is_public)
}

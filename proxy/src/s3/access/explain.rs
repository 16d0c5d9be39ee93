//! `POST /?kodiak-explain` says why a request would be allowed or denied, without performing it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use http::{HeaderMap, Method};
use serde::Deserialize;

use super::facts::Facts;
use super::{Check, minio};
use crate::access::{self, Object, Verdict};
use crate::http::RequestBody;
use crate::policy::Action;
use crate::s3::S3Front;
use crate::s3::auth::Holder;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::{Answer, S3Error};
use crate::s3::keys::json;
use crate::store::{OpenObject, is_delete_marker};

/// The query parameter that selects the route.
pub const ROUTE: &str = "kodiak-explain";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Question {
    /// An access key, `user/NAME`, `role/NAME` or `anonymous`.
    caller: String,
    session_token: Option<String>,
    action: String,
    bucket: Option<String>,
    /// The object, or the prefix of a listing.
    key: Option<String>,
    version_id: Option<String>,
    /// These two default to the connection that asks.
    source_ip: Option<IpAddr>,
    secure: Option<bool>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
}

fn invalid(why: impl std::fmt::Display) -> S3Error {
    S3Error::invalid_argument(format!("Cannot explain the request: {why}."))
}

impl Question {
    /// The request that the question describes.
    fn call(
        self,
        asker: &Call,
        Holder { principal, scope, identity }: Holder,
    ) -> Result<(Call, Action), S3Error> {
        let action = Action::parse(&self.action)
            .ok_or_else(|| invalid(format!("{:?} is not an action such as s3:GetObject", self.action)))?;
        let mut call = Call {
            principal,
            scope,
            identity,
            query: Vec::new(),
            headers: HeaderMap::new(),
            ..asker.clone()
        };
        call.signature = asker.signature.filter(|_| !call.is_anonymous());
        call.client.address = self.source_ip.unwrap_or(call.client.address);
        call.client.secure = self.secure.unwrap_or(call.client.secure);
        for (name, value) in self.headers {
            let name: http::HeaderName = name.parse().map_err(invalid)?;
            call.headers.try_insert(name, value.parse().map_err(invalid)?).map_err(invalid)?;
        }
        call.bucket = self.bucket.filter(|bucket| !bucket.is_empty());
        call.key = self.key.filter(|key| !key.is_empty());
        if [call.bucket(), call.key()].iter().any(|name| name.len() > MAX_KEY || name.contains('\0')) {
            return Err(invalid("the bucket or key is not valid"));
        }
        if action.is_listing() {
            call.query.extend(call.key.take().map(|prefix| ("prefix".to_owned(), prefix)));
        }
        call.query.extend(self.version_id.map(|id| ("versionId".to_owned(), id)));
        let (needs, shape) = match action {
            Action::ListAllMyBuckets => ("no bucket", (false, false)),
            _ if action.is_on_object() => ("a bucket and a key", (true, true)),
            _ => ("a bucket and no key", (true, false)),
        };
        if (call.bucket.is_some(), call.key.is_some()) != shape {
            return Err(invalid(format!("s3:{} takes {needs}", action.name())));
        }
        Ok((call, action))
    }
}

impl S3Front {
    pub(in crate::s3) async fn explain(&self, asker: &Call, body: &mut RequestBody) -> Answer {
        let account = &asker.principal.account;
        if asker.is_restricted() || !asker.principal.owns(account) {
            return Err(S3Error::denied(
                "Only an owner of the account, with an unlimited key, can explain requests.",
            ));
        }
        if asker.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }
        let question: Question =
            serde_json::from_slice(&self.receive_xml(asker, body).await?).map_err(invalid)?;
        let holder = self.holder_in_question(asker, &question).await?;
        let (mut call, action) = question.call(asker, holder)?;
        if call.is_anonymous()
            && let Some(bucket) = &mut call.bucket
            && super::split_qualified(bucket).is_none()
        {
            *bucket = format!("{account}__{bucket}");
        }
        if call.bucket.is_some() && action != Action::CreateBucket {
            self.resolve(&mut call).await?;
            // The reason would reveal another account's policy.
            if call.record.is_none() || !asker.principal.owns(call.account()) {
                return Err(invalid(format!("your account has no bucket {:?}", call.bucket_as_sent())));
            }
        }
        let stored = if call.key.is_some() && super::depends_on_object(&call, action) {
            self.stored_version(&call).await?
        } else {
            None
        };
        let object = match action {
            Action::PutObject => Object::New,
            _ => {
                Object::of(stored.as_ref().map(OpenObject::record).filter(|record| !is_delete_marker(record)))
            }
        };
        let check = Check { object, ..Check::of(&call, action) };
        let reason = access::decide(
            &call.requester(),
            action,
            &check.resource(&call),
            &Facts::new(&self.store, &call, check),
        );
        let mut is_allowed = reason.verdict() == Verdict::Allowed;
        let mut text = reason.to_string();
        if let Some(exception) = Box::pin(self.minio_exception(&call, check, reason.verdict())).await? {
            is_allowed = exception.is_allowed;
            text = format!("{text} {}", exception.reason);
        } else if reason.verdict() == Verdict::NotGranted && self.may_be_initiator(&call, action) {
            text += " The caller may still do this for an upload that it has started itself.";
        }
        json(&serde_json::json!({
            "caller": if call.is_anonymous() { "anonymous" } else { call.caller_name() },
            "allowed": is_allowed,
            "reason": text,
        }))
    }

    /// See [`S3Front::authorize_part`].
    fn may_be_initiator(&self, call: &Call, action: Action) -> bool {
        matches!(action, Action::ListMultipartUploadParts | Action::AbortMultipartUpload)
            && call.has_policies()
            && !call.is_anonymous()
            && !minio::applies(call)
            && self.permit(call, Action::PutObject, call.key()).is_ok()
    }

    async fn holder_in_question(&self, asker: &Call, question: &Question) -> Result<Holder, S3Error> {
        let caller = question.caller.as_str();
        let unknown = || {
            invalid(format!(
                "your account has no user, role or working access key {caller:?}. Name a user outside IAM by an access key"
            ))
        };
        let holder = match (caller, question.session_token.as_deref()) {
            ("anonymous", None) => return Ok(Holder::default()),
            (name, None) if name.contains('/') => {
                self.iam.named_holder(&asker.principal.account, name).await?
            }
            (access_key, token) => match self.key_holder(access_key, token).await {
                Err(error) if error.code == "InvalidAccessKeyId" && token.is_none() => None,
                found => Some(found?.1),
            },
        };
        holder.filter(|holder| asker.principal.owns(&holder.principal.account)).ok_or_else(unknown)
    }
}

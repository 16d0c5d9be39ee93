//! The rules for IAM users that come from MinIO, where no policy can express the difference from AWS.
//!
//! They apply only within the user's own account, and never override a `Deny`:
//!
//! - `s3:PutObject` is enough for an upload with tags or with an ACL. The ACL is then ignored.
//! - `s3:GetObject`, not `s3:ListBucket`, reveals that a key is missing.
//! - A grant that depends on an object's tags allows neither copying it nor GetObjectAttributes.
//! - Starting a multipart upload gives no permission to list or abort it.
//! - Without `s3:ListAllMyBuckets`, ListBuckets shows the buckets that the user may list or locate.

use kodiak_storage_api::{ListQuery, Page};

use super::Check;
use crate::access::{Object, Verdict};
use crate::policy::{Action, Fact, MINIO_TAG};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::S3Error;

const BUCKETS_AT_ONCE: usize = 1000;

/// The tags of a session do not count, because its caller chooses them.
pub(super) fn applies(call: &Call) -> bool {
    let entity = call.identity.as_ref().and_then(|identity| identity.entity.as_ref());
    entity.and_then(|entity| entity.tags.get(MINIO_TAG)).is_some_and(|value| value == "true")
        && call.principal.account == call.account()
}

/// Whether the read must also be allowed for an object without tags.
pub(super) fn ignores_tags(call: &Call, action: Action) -> bool {
    applies(call)
        && matches!(action, Action::GetObject | Action::GetObjectVersion)
        && (!call.is_read() || call.has("attributes"))
        && call.policies_use(Fact::ExistingTags, action)
}

/// What these rules change about the verdict of the policies, for `kodiak key explain`.
pub(super) struct Exception {
    pub(super) is_allowed: bool,
    pub(super) reason: String,
}

impl Exception {
    fn new(verdict: Verdict, rule: &str) -> Exception {
        Exception {
            is_allowed: verdict == Verdict::Allowed,
            reason: format!("But the user has the tag {MINIO_TAG}, so {rule}."),
        }
    }
}

impl S3Front {
    /// `verdict` is that of the policies for `check`.
    pub(super) async fn minio_exception(
        &self,
        call: &Call,
        check: Check<'_>,
        verdict: Verdict,
    ) -> Result<Option<Exception>, S3Error> {
        use Action::*;
        if !applies(call) {
            return Ok(None);
        }

        let allows = |check: Check<'_>| check.decide(&self.store, call) == Verdict::Allowed;
        let may_upload = || allows(Check { action: PutObject, object: Object::New, ..check });
        let needs_tags = |read| call.policies_use(Fact::ExistingTags, read) && !allows(Check::of(call, read));
        let read = if check.version.is_some() { GetObjectVersion } else { GetObject };

        let (verdict, rule) = match (check.action, verdict) {
            (ListAllMyBuckets, Verdict::NotGranted) => {
                match self.permitted_buckets(call, ListQuery { limit: 1, ..ListQuery::default() }).await {
                    Ok(_) => (Verdict::Allowed, "ListBuckets shows the buckets that it may list or locate"),
                    Err(error) if error.status.is_client_error() => return Ok(None),
                    Err(error) => return Err(error),
                }
            }
            (PutObjectTagging, Verdict::NotGranted) if may_upload() => {
                (verdict, "it may set tags as part of an upload")
            }
            (PutObjectAcl, Verdict::NotGranted) if may_upload() => {
                (verdict, "an upload with an ACL succeeds, and the ACL is ignored")
            }
            (GetObject | GetObjectVersion, Verdict::Allowed) if needs_tags(check.action) => {
                (verdict, "a grant that depends on the object's tags does not let it copy the object")
            }
            (GetObjectAttributes | GetObjectVersionAttributes, Verdict::Allowed) if needs_tags(read) => (
                Verdict::NotGranted,
                "it also needs a grant to read that does not depend on the object's tags",
            ),
            _ => return Ok(None),
        };
        Ok(Some(Exception::new(verdict, rule)))
    }

    pub(in crate::s3) fn filters_buckets(&self, call: &Call) -> bool {
        applies(call)
            && Check::of(call, Action::ListAllMyBuckets).decide(&self.store, call) == Verdict::NotGranted
    }

    /// A page of the buckets that the caller's own policies let it list or locate.
    pub(in crate::s3) async fn permitted_buckets(
        &self,
        call: &Call,
        query: ListQuery,
    ) -> Result<Page, S3Error> {
        let limit = query.limit;
        let is_complete_list = query.marker.is_none() && query.prefix.is_empty();
        let mut query = ListQuery { limit: BUCKETS_AT_ONCE, ..query };
        let top_level = vec![("prefix".into(), String::new()), ("delimiter".into(), "/".into())];
        let mut listing = Call { query: top_level, ..call.clone() };

        let mut permitted = Page::default();
        while permitted.entries.len() <= limit {
            let page = self.store.list_containers(call.account(), query.clone()).await?;
            query.marker = page.entries.last().map(|entry| entry.name().to_owned());
            for entry in page.entries {
                listing.bucket = Some(entry.name().to_owned());
                let allows =
                    |action| Check::of(&listing, action).decide(&self.store, &listing) == Verdict::Allowed;
                if allows(Action::ListBucket) || allows(Action::GetBucketLocation) {
                    permitted.entries.push(entry);
                }
            }
            if !page.truncated || query.marker.is_none() {
                break;
            }
        }

        if is_complete_list && permitted.entries.is_empty() {
            return Err(S3Error::access_denied());
        }
        permitted.truncated = permitted.entries.len() > limit;
        permitted.entries.truncate(limit);
        Ok(permitted)
    }
}

//! Buckets and their configuration.

pub(super) mod configuration;
mod list;
mod list_metadata;
mod list_versions;
#[cfg(test)]
mod tests;
mod versioning;

use std::sync::Arc;

use http::{Response, StatusCode};
use kodiak_storage_api::{Directory, Entry, ListQuery, Page};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::S3Front;
use super::access::grants::{self, Owners};
use super::access::settings::acl_conflicts_with_ownership;
use super::call::{Call, valid_bucket_name};
use super::error::{Answer, S3Error};
use super::paging::{decode_token, encode_token};
use super::response::{iso_millis, owner};
use super::tags::{self, TagSet};
use super::xml::{self, Xml};
use crate::access::{Acl, BUCKET_CREATOR, Ownership, decode_tags};
use crate::http::{RequestBody, empty};
use crate::policy::{Action, Scope};
use crate::store::{BucketNames, StoreError};

/// Makes HeadBucket return [`NAME_TAKEN`] if unsigned requests for the bucket's name reach another account.
const ASK_NAME: &str = "x-kodiak-check-name";
const NAME_TAKEN: &str = "x-kodiak-name-taken";

/// Most buckets of one page.
const MAX_BUCKETS: usize = 10_000;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateBucketConfiguration {
    #[serde(rename = "LocationConstraint")]
    location: Option<String>,
    #[serde(rename = "Tags")]
    tags: Option<TagSet>,
    /// The zone of a directory bucket.
    #[serde(rename = "Location")]
    zone: Option<IgnoredAny>,
    /// The type and redundancy of a directory bucket.
    #[serde(rename = "Bucket")]
    kind: Option<IgnoredAny>,
}

impl CreateBucketConfiguration {
    pub(super) fn parse(text: &[u8]) -> Result<CreateBucketConfiguration, S3Error> {
        if text.is_empty() { Ok(CreateBucketConfiguration::default()) } else { xml::parse(text) }
    }

    pub(super) fn condition_keys(self) -> Result<Vec<(String, Vec<String>)>, S3Error> {
        let tags =
            decode_tags(&self.tags.map(|set| set.stored(tags::MAX_BUCKET)).transpose()?.unwrap_or_default());
        let mut keys = vec![
            (
                "s3:locationconstraint".to_owned(),
                self.location.iter().map(|name| name.trim().to_owned()).collect(),
            ),
            ("aws:tagkeys".to_owned(), tags.iter().map(|(key, _)| key.clone()).collect()),
        ];
        keys.extend(
            tags.into_iter()
                .map(|(key, value)| (format!("aws:requesttag/{key}").to_lowercase(), vec![value])),
        );
        Ok(keys)
    }
}

/// The access settings of a CreateBucket request.
struct Access {
    acl: Option<Acl>,
    ownership: Option<Ownership>,
}

impl Access {
    fn requested(call: &Call) -> Result<Access, S3Error> {
        const HEADER: &str = "x-amz-object-ownership";
        let unknown =
            || S3Error::invalid_argument("The object ownership is not valid.").with("ArgumentName", HEADER);
        let parse =
            |value: &http::HeaderValue| value.to_str().ok().and_then(Ownership::parse).ok_or_else(unknown);
        let ownership = call.headers.get(HEADER).map(parse).transpose()?;
        let acl = grants::requested(call, Owners::of_bucket(call))?;
        if ownership == Some(Ownership::BucketOwnerEnforced) && acl.as_ref().is_some_and(Acl::is_shared) {
            return Err(acl_conflicts_with_ownership());
        }
        Ok(Access { acl, ownership })
    }
}

impl S3Front {
    pub(super) async fn list_buckets(&self, call: &Call) -> Answer {
        let limit = match call.query("max-buckets").map(str::parse) {
            None => MAX_BUCKETS,
            Some(Ok(limit @ 1..=MAX_BUCKETS)) => limit,
            Some(_) => {
                return Err(S3Error::invalid_argument("max-buckets must be a number from 1 to 10000."));
            }
        };
        if let Some(region) = call.query("bucket-region").filter(|region| *region != self.settings.region) {
            let message = format!("This endpoint lists the region {}, not {region}.", self.settings.region);
            return Err(S3Error::invalid_argument(message).with("ArgumentName", "bucket-region"));
        }
        let token = call.query("continuation-token").filter(|token| !token.is_empty());
        let prefix = call.query("prefix").unwrap_or("");
        let marker = token.map(decode_token).transpose()?;
        let query = ListQuery { limit, marker, prefix: prefix.to_owned(), ..ListQuery::default() };
        if self.store.account_is_deleted(call.account()).await? {
            return Err(S3Error::account_problem());
        }
        let page = match &call.scope {
            Some(scope) => self.bucket_of_scope(scope, &query).await?,
            None if self.filters_buckets(call) => Box::pin(self.permitted_buckets(call, query)).await?,
            None => self.store.list_containers(call.account(), query).await?,
        };
        let next = page.entries.last().filter(|_| page.truncated).map(|last| encode_token(last.name()));
        let mut xml = Xml::root("ListAllMyBucketsResult");
        owner(&mut xml, "Owner", call);
        xml.open("Buckets");
        for entry in page.entries {
            let Entry::Row(row) = entry else { continue };
            let created = row.extra("created").and_then(|micros| micros.parse().ok());
            let created =
                created.map_or(row.timestamp, |micros| kodiak_storage_api::Timestamp::from_micros(micros, 0));
            xml.open("Bucket");
            xml.element("Name", &row.name);
            xml.element("CreationDate", &iso_millis(created));
            xml.close("Bucket");
        }
        xml.close("Buckets");
        if let Some(next) = next {
            xml.element("ContinuationToken", &next);
        }
        if !prefix.is_empty() {
            xml.element("Prefix", prefix);
        }
        xml.answer("ListAllMyBucketsResult")
    }

    /// The page that a limited key sees: its one bucket, if the query selects it.
    async fn bucket_of_scope(&self, scope: &Scope, query: &ListQuery) -> Result<Page, S3Error> {
        let name = &scope.bucket;
        if !name.starts_with(&query.prefix) || query.marker.as_ref().is_some_and(|marker| marker >= name) {
            return Ok(Page::default());
        }
        let only = ListQuery { prefix: name.clone(), limit: 1, ..ListQuery::default() };
        let mut page = self.store.list_containers(&scope.account, only).await?;
        page.entries.retain(|entry| entry.name() == name);
        page.truncated = false;
        Ok(page)
    }

    /// The bucket's record, as it was when the request was authorized.
    pub(super) async fn bucket_record(&self, call: &Call) -> Result<Arc<Directory>, S3Error> {
        call.record.clone().ok_or_else(|| call.missing_bucket())
    }

    pub(super) async fn head_bucket(&self, call: &Call) -> Answer {
        self.bucket_record(call).await?;
        let mut builder = Response::builder()
            .header("x-amz-bucket-region", &self.settings.region)
            .header("content-type", "application/xml")
            .header("content-length", 0);
        // A request with the qualified name is never refused for a taken name, so the dashboard has to ask.
        if call.headers.contains_key(ASK_NAME)
            && !call.is_anonymous()
            && let Some(holder) = Box::pin(self.store.named_bucket(call.bucket())).await?
            && crate::access::account_of(&holder) != call.account()
        {
            builder = builder.header(NAME_TAKEN, "true");
        }
        Ok(builder.body(empty())?)
    }

    pub(super) async fn create_bucket(&self, call: &Call, body: &mut RequestBody) -> Answer {
        if !valid_bucket_name(call.bucket()) {
            return Err(S3Error::invalid_bucket_name().with("BucketName", call.bucket()));
        }
        let access = Access::requested(call)?;
        let mut headers = vec![(BUCKET_CREATOR.to_owned(), call.principal.user.clone())];
        let text = self.receive_xml(call, body).await?;
        let wanted = CreateBucketConfiguration::parse(&text)?;
        if wanted.zone.is_some() || wanted.kind.is_some() {
            let message = "Directory buckets are not supported.";
            return Err(S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message));
        }
        self.permit_initial_settings(call, &access, wanted.tags.is_some())?;
        if let Some(set) = wanted.tags {
            headers.push((tags::BUCKET.into(), set.stored(tags::MAX_BUCKET)?));
        }
        let policy = self.chosen_policy(call, wanted.location.as_deref())?;
        let (account, bucket) = (call.account(), call.bucket());
        match self.store.container(account, bucket).await {
            Ok(_) => {
                self.store.ensure_listed(account, bucket).await?;
                return Err(S3Error::bucket_exists().with("BucketName", bucket));
            }
            Err(StoreError::NoContainer) => {}
            Err(error) => return Err(error.into()),
        }
        headers.extend(self.initial_access(call, access).await?);
        headers.extend(self.lock_new_bucket(call, policy).await?);
        let conflict = |error| match error {
            StoreError::Conflict(_) => {
                let message = "Another request is creating or deleting this bucket. Try again.";
                S3Error::new(StatusCode::CONFLICT, "OperationAborted", message).with("BucketName", bucket)
            }
            StoreError::NotEmpty => S3Error::bucket_exists().with("BucketName", bucket),
            other => other.into(),
        };
        self.store.create_bucket(account, bucket, policy, headers).await.map_err(conflict)?;
        let builder =
            Response::builder().header("location", format!("/{bucket}")).header("content-length", 0);
        Ok(builder.body(empty())?)
    }

    /// A caller that may only create buckets must not create a public or locked one.
    fn permit_initial_settings(&self, call: &Call, access: &Access, has_tags: bool) -> Result<(), S3Error> {
        let locks = call
            .header("x-amz-bucket-object-lock-enabled")
            .is_some_and(|value| !value.eq_ignore_ascii_case("false"));
        let needed = [
            (access.acl.as_ref().is_some_and(Acl::is_shared), Action::PutBucketAcl),
            (access.ownership.is_some(), Action::PutBucketOwnershipControls),
            (locks, Action::PutBucketObjectLockConfiguration),
            (locks, Action::PutBucketVersioning),
            (has_tags, Action::TagResource),
        ];
        needed
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .try_for_each(|(_, action)| self.permit_on_bucket(call, action))
    }

    /// The headers that store a new bucket's ACL and ownership controls. Claims its name where that is needed.
    async fn initial_access(&self, call: &Call, access: Access) -> Result<Vec<(String, String)>, S3Error> {
        let mut headers = Vec::new();
        if let Some(ownership) = access.ownership {
            // Older nodes accept the other two values, and treat every object as the bucket owner's.
            if ownership == Ownership::BucketOwnerEnforced {
                self.store.require_upgraded("ownership controls").await?;
            }
            headers.push((Ownership::HEADER.to_owned(), ownership.name().to_owned()));
        }
        if let Some(acl) = access.acl {
            headers.extend(self.bucket_acl_changes(call, &acl).await?);
        }
        if self.store.bucket_names() == BucketNames::Global {
            self.claim_name(call).await?;
        }
        Ok(headers)
    }

    pub(super) async fn delete_bucket(&self, call: &Call) -> Answer {
        self.bucket_record(call).await?;
        self.store.delete_bucket(call.account(), call.bucket()).await?;
        Ok(Response::builder().status(StatusCode::NO_CONTENT).body(empty())?)
    }

    pub(super) async fn bucket_location(&self, call: &Call) -> Answer {
        self.bucket_record(call).await?;
        let mut xml = Xml::root("LocationConstraint");
        // us-east-1 has no name, since it was there first.
        if self.settings.region != "us-east-1" {
            xml.text(&self.settings.region);
        }
        xml.answer("LocationConstraint")
    }
}

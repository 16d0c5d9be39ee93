//! The `?tagging` subresource of objects and buckets.

use http::{Response, StatusCode};
use kodiak_storage_api::ObjectRecord;

use super::call::Call;
use super::error::{Answer, S3Error};
use super::object::versions::{insert_version, with_version};
use super::response::gone;
use super::tags::{BUCKET, MAX_BUCKET, MAX_OBJECT, OBJECT, parse};
use super::xml::Xml;
use super::{S3Front, query};
use crate::http::{RequestBody, empty};
use crate::store::EventAction;

fn document(stored: &str) -> Answer {
    let mut xml = Xml::root("Tagging");
    xml.open("TagSet");
    for (key, value) in query::parse(stored)? {
        xml.open("Tag");
        xml.element("Key", &key);
        xml.element("Value", &value);
        xml.close("Tag");
    }
    xml.close("TagSet");
    xml.answer("Tagging")
}

impl S3Front {
    pub(super) async fn get_object_tags(&self, call: &Call) -> Answer {
        let opened = self.open(call).await?;
        let mut response = document(opened.object.record().header(OBJECT).unwrap_or(""))?;
        insert_version(&mut response, opened.version.as_deref());
        Ok(response)
    }

    pub(super) async fn put_object_tags(&self, call: &Call, body: &mut RequestBody) -> Answer {
        self.bucket_record(call).await?;
        let tags = parse(&self.receive_xml(call, body).await?, MAX_OBJECT)?;
        let version = self.edit_as(call, EventAction::PutTags, set(tags)).await?;
        Ok(with_version(Response::builder(), version.as_deref()).header("content-length", 0).body(empty())?)
    }

    pub(super) async fn delete_object_tags(&self, call: &Call) -> Answer {
        let version = self.edit_as(call, EventAction::DeleteTags, set(String::new())).await?;
        let mut response = gone()?;
        insert_version(&mut response, version.as_deref());
        Ok(response)
    }

    pub(super) async fn get_bucket_tags(&self, call: &Call) -> Answer {
        let none = || {
            S3Error::new(StatusCode::NOT_FOUND, "NoSuchTagSet", "The bucket has no tags.")
                .with("BucketName", call.bucket())
        };
        document(self.bucket_record(call).await?.header(BUCKET).ok_or_else(none)?)
    }

    pub(super) async fn put_bucket_tags(&self, call: &Call, body: &mut RequestBody) -> Answer {
        self.bucket_record(call).await?;
        let tags = parse(&self.receive_xml(call, body).await?, MAX_BUCKET)?;
        self.set_bucket_tags(call, tags).await
    }

    pub(super) async fn delete_bucket_tags(&self, call: &Call) -> Answer {
        self.bucket_record(call).await?;
        self.set_bucket_tags(call, String::new()).await
    }

    async fn set_bucket_tags(&self, call: &Call, tags: String) -> Answer {
        self.store.update_container(call.account(), call.bucket(), vec![(BUCKET.to_owned(), tags)]).await?;
        gone()
    }
}

/// Replaces a version's tags.
fn set(stored: String) -> impl FnMut(&mut ObjectRecord) -> Result<(), crate::store::StoreError> + Send {
    move |record| {
        record.headers.retain(|(name, _)| name != OBJECT);
        if !stored.is_empty() {
            record.headers.push((OBJECT.into(), stored.clone()));
        }
        Ok(())
    }
}

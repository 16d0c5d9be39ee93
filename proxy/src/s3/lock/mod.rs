//! Object lock: the `?object-lock`, `?retention` and `?legal-hold` subresources. The store enforces the locks.

mod document;
mod headers;

use std::sync::Arc;

use http::{Response, StatusCode};
use kodiak_storage_api::Directory;

pub(super) use document::{
    format_date, hold_status, parse_configuration, parse_date, parse_legal_hold, parse_retention,
};
pub(super) use headers::{LEGAL_HOLD, MODE, UNTIL};

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::object::versions::{edited_version, which, with_version};
use super::xml::Xml;
use crate::http::{RequestBody, empty};
use crate::store::{
    EventAction, LockChange, LockConfiguration, ObjectLock, Period, StoreError, Versioning, is_delete_marker,
};

impl S3Front {
    pub(super) async fn get_lock_configuration(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let Some(configuration) = self.store.setting::<LockConfiguration>(&bucket)? else {
            let message = "Object Lock configuration does not exist for this bucket";
            let error = S3Error::new(StatusCode::NOT_FOUND, "ObjectLockConfigurationNotFoundError", message);
            return Err(error.with("BucketName", call.bucket()));
        };
        let mut xml = Xml::root("ObjectLockConfiguration");
        xml.element("ObjectLockEnabled", "Enabled");
        if let Some(default) = configuration.default {
            xml.open("Rule");
            xml.open("DefaultRetention");
            xml.element("Mode", default.mode.name());
            match default.period {
                Period::Days(days) => xml.value("Days", days),
                Period::Years(years) => xml.value("Years", years),
            }
            xml.close("DefaultRetention");
            xml.close("Rule");
        }
        xml.answer("ObjectLockConfiguration")
    }

    pub(super) async fn put_lock_configuration(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let configuration = parse_configuration(&self.receive_xml(call, body).await?)?;
        if Versioning::of(&bucket) != Versioning::Enabled {
            return Err(invalid_bucket_state(
                "Enable versioning on the bucket before you enable object lock.",
            ));
        }
        let (account, name) = (call.account(), call.bucket());
        let headers = self.store.prepare_object_lock(account, name, bucket.policy, configuration).await?;
        self.store.update_container(account, name, headers).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    pub(super) async fn get_retention(&self, call: &Call) -> Answer {
        let retention = self.requested_lock(call).await?.retention.ok_or_else(|| no_lock("retention"))?;
        let mut xml = Xml::root("Retention");
        xml.element("Mode", retention.mode.name());
        xml.element("RetainUntilDate", &format_date(retention.until));
        xml.answer("Retention")
    }

    pub(super) async fn put_retention(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_with_lock(call).await?;
        let retention = parse_retention(&self.receive_xml(call, body).await?, self.store.now_millis())?;
        let change = LockChange::Retention(retention, self.bypass(call, call.key()));
        let event = self.announce(call, &bucket, &call.path(), EventAction::PutRetention).await?;
        changed(event.settle(self.change_lock(call, &bucket, change).await).await?)
    }

    pub(super) async fn get_legal_hold(&self, call: &Call) -> Answer {
        let held = self.requested_lock(call).await?.legal_hold.ok_or_else(|| no_lock("legal hold"))?;
        let mut xml = Xml::root("LegalHold");
        xml.element("Status", hold_status(held));
        xml.answer("LegalHold")
    }

    pub(super) async fn put_legal_hold(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_with_lock(call).await?;
        let held = parse_legal_hold(&self.receive_xml(call, body).await?)?;
        changed(self.change_lock(call, &bucket, LockChange::LegalHold(held)).await?)
    }

    async fn bucket_with_lock(&self, call: &Call) -> Result<Arc<Directory>, S3Error> {
        let bucket = self.bucket_record(call).await?;
        self.require_object_lock(&bucket)?;
        Ok(bucket)
    }

    fn require_object_lock(&self, bucket: &Directory) -> Result<(), S3Error> {
        match self.store.setting::<LockConfiguration>(bucket)? {
            Some(_) => Ok(()),
            None => Err(S3Error::invalid_request("Bucket is missing Object Lock Configuration")),
        }
    }

    async fn requested_lock(&self, call: &Call) -> Result<ObjectLock, S3Error> {
        let bucket = self.bucket_with_lock(call).await?;
        match self.store.head_of(&call.path(), bucket.policy, which(call)?).await {
            Ok(record) if !is_delete_marker(&record) => {
                self.check_object(call, Some(&record))?;
                Ok(ObjectLock::of(&record))
            }
            Ok(_) => Err(self.version_error(call, StoreError::NoObject).await),
            Err(error) => Err(self.version_error(call, error).await),
        }
    }

    /// Returns the `x-amz-version-id` of the changed version.
    async fn change_lock(
        &self,
        call: &Call,
        bucket: &Directory,
        change: LockChange,
    ) -> Result<Option<String>, S3Error> {
        match self.store.change_lock(&call.path(), bucket.policy, which(call)?, change).await {
            Ok(edited) => Ok(edited_version(bucket, &edited)),
            Err(error) => Err(self.version_error(call, error).await),
        }
    }
}

fn changed(version: Option<String>) -> Answer {
    Ok(with_version(Response::builder(), version.as_deref()).header("content-length", 0).body(empty())?)
}

pub(super) fn invalid_bucket_state(message: &'static str) -> S3Error {
    S3Error::new(StatusCode::CONFLICT, "InvalidBucketState", message)
}

fn no_lock(part: &str) -> S3Error {
    S3Error::new(
        StatusCode::NOT_FOUND,
        "NoSuchObjectLockConfiguration",
        format!("The version has no {part}."),
    )
}

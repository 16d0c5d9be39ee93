//! PutObject.

use http::{Response, StatusCode};
use kodiak_storage_api::ObjectPath;

use super::metadata::{self, keep_checksum};
use super::versions;
use crate::http::{RequestBody, empty, etags};
use crate::s3::S3Front;
use crate::s3::auth::sigv4::Payload;
use crate::s3::call::Call;
use crate::s3::encryption;
use crate::s3::error::{Answer, S3Error};
use crate::s3::quota::declared_size;
use crate::store::{EventAction, Precondition, StoreError};

impl S3Front {
    pub(in crate::s3) async fn put_object(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let policy = bucket.policy;
        let class = self.requested_class(call, &bucket).await?;
        let mut object = metadata::new_object(call, self.store.latest_now())?;
        self.lock_upload(call, &bucket, &mut object)?;
        let condition = condition(call)?;
        let mut write = self.store.begin_write(call, &bucket, call.path()).in_class(class);
        write.admit(declared_size(call).unwrap_or(0)).await?;
        self.check_early(write.path(), policy, &condition).await?;
        let key = self.new_data_key(call, &bucket).await?;
        let received = self.receive(call, body, write.upload(key)?, None).await?;
        let checksum = received.checksum;
        if let Some((algorithm, value)) = &checksum {
            keep_checksum(&mut object, *algorithm, value.clone(), true);
        }
        let action =
            if matches!(call.payload, Payload::Form { .. }) { EventAction::Post } else { EventAction::Put };
        let (written, mode) = write.commit(action, received.staged, object, condition).await?;
        let (record, version) = (written.record, versions::written(mode, written.version));
        let mut builder = versions::with_version(Response::builder(), version.as_deref())
            .status(StatusCode::OK)
            .header("etag", format!("\"{}\"", record.etag))
            .header("content-length", 0);
        if let Some((algorithm, value)) = checksum {
            builder = builder.header(algorithm.header(), value).header("x-amz-checksum-type", "FULL_OBJECT");
        }
        let mut response = builder.body(empty())?;
        self.add_expiration(call, &bucket, &record, response.headers_mut());
        encryption::reported(response, call, &record)
    }

    /// Looks at a condition before a body is read for nothing; it is looked at again when it counts.
    async fn check_early(
        &self,
        path: &ObjectPath,
        policy: kodiak_storage_api::PolicyIndex,
        condition: &Precondition,
    ) -> Result<(), S3Error> {
        if *condition == Precondition::None {
            return Ok(());
        }
        match (self.store.head(path, policy).await, condition) {
            (Ok(_), Precondition::Absent) => Err(S3Error::precondition_failed()),
            (Err(StoreError::NoObject), Precondition::Matches(_)) => Err(S3Error::no_such_key()),
            (Ok(_) | Err(StoreError::NoObject), _) => Ok(()),
            (Err(error), _) => Err(error.into()),
        }
    }
}

/// The condition of a write.
pub(in crate::s3) fn condition(call: &Call) -> Result<Precondition, S3Error> {
    let (matches, none) = (call.header("if-match"), call.header("if-none-match"));
    match (matches, none) {
        (None, None) => Ok(Precondition::None),
        (Some(list), None) => Ok(Precondition::Matches(etags(list))),
        (None, Some("*")) => Ok(Precondition::Absent),
        _ => Err(S3Error::unsupported_header("If-None-Match")),
    }
}

//! What a MinIO server does for every bucket without a bucket setting, and Kodiak only with one.

use bytes::Bytes;
use http::Method;

use super::import::Destination;
use super::settings::{Setting, Survey};
use super::source::Source;
use crate::s3::S3Front;
use crate::s3::cors::Cors;
use crate::s3::error::S3Error;
use crate::s3::lifecycle::Lifecycle;
use crate::s3::operation::Operation;
use crate::store::BucketSetting;

/// No server lists this origin, so one that allows it allows all.
const ANY_ORIGIN: &str = "https://kodiak-import.invalid";
const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];
/// MinIO exposes every header. A CORS rule must name each one.
const EXPOSED: [&str; 9] = [
    "Accept-Ranges",
    "Content-Disposition",
    "Content-Encoding",
    "Content-Range",
    "Date",
    "ETag",
    "x-amz-delete-marker",
    "x-amz-request-id",
    "x-amz-version-id",
];

impl S3Front {
    /// Call it with the settings that the import brings.
    pub(super) async fn survey_minio_defaults(
        &self,
        source: &Source,
        to: &Destination,
        skipped: &[String],
        survey: &mut Survey,
    ) -> Result<(), S3Error> {
        let has_cors = survey.settings.iter().any(|setting| setting.operation == Operation::PutBucketCors)
            || to.existing.as_ref().is_some_and(|bucket| bucket.header(Cors::HEADER).is_some());
        if !has_cors && !skipped.iter().any(|name| name == "cors") {
            let warning = self.carry_cors(source, to, survey).await?;
            survey.warnings.push(warning.to_owned());
        }

        // Only MinIO's administrator can read `stale_uploads_expiry`, and a guess could end uploads that it allowed.
        if !self.aborts_uploads(to, survey)? {
            let warning = "MinIO deletes unfinished multipart uploads, by default after a day. For that, Kodiak needs a \
                           lifecycle rule with AbortIncompleteMultipartUpload.";
            survey.warnings.push(warning.to_owned());
        }
        Ok(())
    }

    /// Returns what to tell the operator.
    async fn carry_cors(
        &self,
        source: &Source,
        to: &Destination,
        survey: &mut Survey,
    ) -> Result<&'static str, S3Error> {
        let asked = [("origin", ANY_ORIGIN), ("access-control-request-method", "PUT")];
        let response =
            source.client.call(Method::OPTIONS, &source.bucket, "", &[], &asked, Bytes::new()).await;
        if !response.is_ok_and(|response| response.headers().contains_key("access-control-allow-origin")) {
            return Ok(
                "The browser origins that MinIO allows (cors_allow_origin) are unknown. If browsers use the bucket, \
                       give it a CORS rule.",
            );
        }
        match self.check_name_is_free(to).await {
            Err(error) if error.status.is_client_error() => {
                return Ok(
                    "MinIO allows every browser origin. The bucket gets no such CORS rule, because another account \
                           has claimed its name.",
                );
            }
            checked => checked?,
        }
        survey.settings.push(Setting {
            name: "cors",
            operation: Operation::PutBucketCors,
            document: cors_rule(),
        });
        Ok(
            "MinIO allows every browser origin, so the bucket gets such a CORS rule. --skip-setting cors leaves it out.",
        )
    }

    fn aborts_uploads(&self, to: &Destination, survey: &Survey) -> Result<bool, S3Error> {
        let is_lifecycle =
            |setting: &&Setting| setting.operation == Operation::PutBucketLifecycleConfiguration;
        if let Some(imported) = survey.settings.iter().find(is_lifecycle) {
            return Ok(crate::s3::lifecycle::parse(imported.document.as_bytes())?.aborts_uploads());
        }
        let own = to.existing.as_ref().map(|bucket| self.store.setting::<Lifecycle>(bucket)).transpose()?;
        Ok(own.flatten().is_some_and(|lifecycle| lifecycle.aborts_uploads()))
    }
}

fn cors_rule() -> String {
    let methods = METHODS.map(|method| format!("<AllowedMethod>{method}</AllowedMethod>")).concat();
    let exposed = EXPOSED.map(|name| format!("<ExposeHeader>{name}</ExposeHeader>")).concat();
    format!(
        "<CORSConfiguration><CORSRule><ID>minio-default</ID><AllowedOrigin>*</AllowedOrigin>{methods}\
         <AllowedHeader>*</AllowedHeader>{exposed}</CORSRule></CORSConfiguration>"
    )
}

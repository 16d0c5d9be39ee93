//! GetBucketEncryption, PutBucketEncryption and DeleteBucketEncryption.

use http::{Response, StatusCode};
use serde::Deserialize;

use super::request::{AES256, KMS, checked_key_id, invalid, scheme_named};
use crate::http::{RequestBody, empty};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::response::gone;
use crate::s3::xml::{self, Xml};
use crate::store::encryption::{BucketEncryption, Scheme};

const ROOT: &str = "ServerSideEncryptionConfiguration";
const KEY_ID: &str = "KMSMasterKeyID";

/// S3 allows exactly one rule.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Configuration {
    #[serde(rename = "Rule")]
    rule: Rule,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Rule {
    apply_server_side_encryption_by_default: Option<ByDefault>,
    bucket_key_enabled: Option<bool>,
    blocked_encryption_types: Option<Blocked>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ByDefault {
    #[serde(rename = "SSEAlgorithm")]
    algorithm: String,
    #[serde(rename = "KMSMasterKeyID", default)]
    key_id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Blocked {
    #[serde(rename = "EncryptionType", default)]
    types: Vec<String>,
}

impl ByDefault {
    /// As on AWS, the key need not exist yet.
    fn scheme(self) -> Result<Scheme, S3Error> {
        let mut scheme = scheme_named(self.algorithm.trim())?.ok_or_else(S3Error::malformed_xml)?;
        match (&mut scheme, self.key_id.trim()) {
            (_, "") => {}
            (Scheme::Kms(options), key_id) => options.key_id = checked_key_id(key_id, KEY_ID)?,
            _ => return Err(invalid(KEY_ID, format!("{KEY_ID} requires the algorithm {KMS}."))),
        }
        Ok(scheme)
    }
}

impl Blocked {
    fn has_customer_keys(self) -> Result<bool, S3Error> {
        match self.types.iter().map(|name| name.trim()).collect::<Vec<_>>()[..] {
            [] | ["NONE"] => Ok(false),
            ["SSE-C"] => Ok(true),
            _ => Err(S3Error::malformed_xml()),
        }
    }
}

pub(in crate::s3) fn parse(text: &[u8]) -> Result<BucketEncryption, S3Error> {
    let Configuration { rule } = xml::parse_root(text, ROOT)?;
    let mut setting = BucketEncryption {
        default: rule.apply_server_side_encryption_by_default.map(ByDefault::scheme).transpose()?,
        bucket_key: rule.bucket_key_enabled,
        blocks_customer_keys: rule.blocked_encryption_types.map(Blocked::has_customer_keys).transpose()?,
    };
    if let Some(Scheme::Kms(options)) = &mut setting.default {
        options.bucket_key = setting.bucket_key == Some(true);
    }
    if setting == BucketEncryption::default() { Err(S3Error::malformed_xml()) } else { Ok(setting) }
}

impl S3Front {
    pub(in crate::s3) async fn get_encryption(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let stored = self.store.setting::<BucketEncryption>(&bucket)?.unwrap_or_default();
        let setting = BucketEncryption { default: self.store.default_scheme(&bucket)?, ..(*stored).clone() };
        if setting == BucketEncryption::default() {
            let code = "ServerSideEncryptionConfigurationNotFoundError";
            let error =
                S3Error::new(StatusCode::NOT_FOUND, code, "The bucket has no encryption configuration.");
            return Err(error.with("BucketName", call.bucket()));
        }
        let mut xml = Xml::root(ROOT);
        xml.open("Rule");
        if let Some(scheme) = &setting.default {
            xml.open("ApplyServerSideEncryptionByDefault");
            xml.element("SSEAlgorithm", if *scheme == Scheme::Managed { AES256 } else { KMS });
            if let Scheme::Kms(options) = scheme
                && !options.key_id.is_empty()
            {
                xml.element(KEY_ID, &options.key_id);
            }
            xml.close("ApplyServerSideEncryptionByDefault");
        }
        if let Some(enabled) = setting.bucket_key {
            xml.value("BucketKeyEnabled", enabled);
        }
        if let Some(blocked) = setting.blocks_customer_keys {
            xml.open("BlockedEncryptionTypes");
            xml.element("EncryptionType", if blocked { "SSE-C" } else { "NONE" });
            xml.close("BlockedEncryptionTypes");
        }
        xml.close("Rule");
        xml.answer(ROOT)
    }

    pub(in crate::s3) async fn put_encryption(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let setting = parse(&self.receive_xml(call, body).await?)?;
        self.store.require_upgraded("encryption").await?;
        let stored = serde_json::to_string(&setting).map_err(|_| S3Error::internal())?;
        self.store.put_setting::<BucketEncryption>(&bucket, stored).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    pub(in crate::s3) async fn delete_encryption(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        self.store.put_setting::<BucketEncryption>(&bucket, String::new()).await?;
        gone()
    }
}

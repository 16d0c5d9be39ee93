//! Static websites: the configuration's operations, and the redirect that an object can carry.

mod configuration;
mod serve;

use std::collections::BTreeMap;

use http::{HeaderMap, Response, StatusCode};
use serde::{Deserialize, Serialize};

pub(super) use configuration::Website;

use super::S3Front;
use super::call::{Call, bucket_of_host};
use super::error::{Answer, S3Error};
use super::response::gone;
use crate::http::{RequestBody, empty, header};

pub(super) const REDIRECT_HEADER: &str = "x-amz-website-redirect-location";
/// The system metadata that stores [`REDIRECT_HEADER`].
pub(super) const STORED_REDIRECT: &str = "x-object-sysmeta-s3-website-redirect";
const MAX_REDIRECT_BYTES: usize = 2048;
const DEFAULT_DOMAIN: &str = "s3-website.localhost";

/// Settings of static website hosting.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WebsiteSettings {
    /// A bucket's website is served at `BUCKET.DOMAIN` for each of these. Default: `s3-website.localhost`.
    pub domains: Vec<String>,
}

impl Default for WebsiteSettings {
    fn default() -> WebsiteSettings {
        WebsiteSettings { domains: vec![DEFAULT_DOMAIN.into()] }
    }
}

impl WebsiteSettings {
    /// Rejects domains that no request could match, or that would hide the S3 API's own `api_domains`.
    pub fn check(&self, api_domains: &[String]) -> Result<(), String> {
        let is_label = |label: &str| {
            !label.is_empty()
                && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        };
        for domain in &self.domains {
            if !domain.split('.').all(is_label) {
                return Err(format!("{domain:?} is not a lowercase domain name without a scheme or port"));
            }
            if let Some(api) =
                api_domains.iter().find(|api| format!(".{api}").ends_with(&format!(".{domain}")))
            {
                return Err(format!("{domain:?} would hide the S3 domain {api:?}: use a separate domain"));
            }
        }
        Ok(())
    }
}

impl S3Front {
    /// Serves websites on these domains. Only the first call has an effect.
    pub fn serve_websites(&self, settings: WebsiteSettings) {
        self.websites.get_or_init(|| settings);
    }

    /// Serves a bucket's website on each of these lowercase host names. Only the first call has an effect.
    pub fn serve_website_hosts(&self, buckets_by_host: BTreeMap<String, String>) {
        self.website_hosts.get_or_init(|| buckets_by_host);
    }

    /// The bucket whose website this host name serves.
    pub(super) fn website_of_host(&self, host: &str) -> Option<String> {
        let custom = self.website_hosts.get().filter(|hosts| !hosts.is_empty()).and_then(|hosts| {
            let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
            hosts.get(&name.trim_end_matches('.').to_ascii_lowercase())
        });
        custom.cloned().or_else(|| bucket_of_host(host, &self.websites.get()?.domains))
    }

    pub(super) fn website_bucket(&self, headers: &HeaderMap) -> Option<String> {
        self.website_of_host(header(headers, "host")?)
    }

    pub(super) async fn get_website(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let site = self.store.setting::<Website>(&bucket)?.ok_or_else(|| no_website(call))?;
        site.to_xml().answer(configuration::ROOT)
    }

    pub(super) async fn put_website(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let site = Website::parse(&self.receive_xml(call, body).await?)?;
        self.claim_name(call).await?;
        self.store.put_setting::<Website>(&bucket, site.encode()?).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    pub(super) async fn delete_website(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        self.store.put_setting::<Website>(&bucket, String::new()).await?;
        gone()
    }
}

fn no_website(call: &Call) -> S3Error {
    S3Error::new(
        StatusCode::NOT_FOUND,
        "NoSuchWebsiteConfiguration",
        "The bucket has no website configuration.",
    )
    .with("BucketName", call.bucket())
}

/// Validates the value of [`REDIRECT_HEADER`], and returns the metadata entry that stores it.
pub(super) fn stored_redirect(location: String) -> Result<(String, String), S3Error> {
    if !["/", "http://", "https://"].iter().any(|start| location.starts_with(start)) {
        let message = "The website redirect location must start with /, http:// or https://.";
        return Err(S3Error::new(StatusCode::BAD_REQUEST, "InvalidRedirectLocation", message));
    }
    if location.len() > MAX_REDIRECT_BYTES {
        return Err(S3Error::metadata_too_large());
    }
    Ok((STORED_REDIRECT.into(), location))
}

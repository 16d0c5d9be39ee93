//! Amazon's S3 API.
//!
//! [`S3Front`] has `auth` verify a request's signature and reads it into a `call`. `operation` selects a handler in
//! `bucket`, `object` or `multipart`, `options` refuses what that handler would ignore, and `access` finds the bucket
//! and authorizes the request. A bucket is a Swift container. Errors are rendered in `error` only.

mod access;
mod acl;
mod admin;
#[doc(hidden)]
pub mod admin_api;
mod admission;
mod apply;
mod audit;
mod auth;
mod body;
mod bucket;
mod call;
mod checksum;
mod control;
mod cors;
mod encryption;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod iam;
mod keys;
mod lifecycle;
mod lock;
mod logging;
mod minio;
mod moves;
mod multipart;
mod notification;
mod object;
mod observe;
mod operation;
mod options;
mod paging;
mod policy;
mod quota;
mod remote;
mod response;
mod rewind;
mod storage_class;
mod tagging;
mod tags;
mod transfer;
mod website;
mod xml;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderName, HeaderValue, Method, Request, Response};
use kodiak_auth::Authenticator;
use kodiak_aws::query;
use kodiak_iam::Iam;
use kodiak_transfer::Transfers;
use serde::{Deserialize, Serialize};

use crate::http::{Client, Front, RequestBody, RequestContext, ResponseBody};
use crate::observe::Observer;
use crate::store::SharedStore;
use admin::AdminRoute;
use auth::sigv4::SigningKeys;
use call::Call;
use cors::CorsState;
pub use encryption::KEYRING_ROUTE;
use error::{Answer, S3Error};
pub use lifecycle::run_lifecycle;
use object::post;
use operation::Operation;

pub use access::explain::ROUTE as EXPLAIN_ROUTE;
pub use apply::{ApplyError, ApplyReport, Declaration, ROUTE as APPLY_ROUTE, SecretSource};
pub use auth::caller::Caller;
pub use auth::client::AdminClient;
pub use iam::{CHECK_ACCESS_ROUTE, CREDENTIALS_ROUTE, IMPORT_USERS_ROUTE};
pub use keys::ROUTE as KEYS_ROUTE;
pub use kodiak_iam::limited::{KeyLimits, LimitedKey, limited_keys_of_other_access_keys};
pub use kodiak_iam::{Issuers, WebTokenError};
pub use minio::HealthCheck;
pub use moves::ROUTE as MOVE_ROUTE;
pub use remote::{Remote, Transport};
pub use rewind::ROUTE as REWIND_ROUTE;
pub use website::WebsiteSettings;

const REQUEST_ID: HeaderName = HeaderName::from_static("x-amz-request-id");
const HOST_ID: HeaderName = HeaderName::from_static("x-amz-id-2");

/// Settings of the S3 front.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct S3Settings {
    /// The region that signatures must name, unless [`S3Front::accept_any_region`] is called.
    pub region: String,
    /// Domains whose first label is a bucket (virtual-host style). Default: `localhost`.
    pub domains: Vec<String>,
}

impl Default for S3Settings {
    fn default() -> S3Settings {
        S3Settings { region: "us-east-1".into(), domains: vec!["localhost".into()] }
    }
}

/// The S3 API over a store.
pub struct S3Front {
    store: SharedStore,
    transfers: Transfers,
    authenticator: Arc<dyn Authenticator>,
    settings: S3Settings,
    keys: SigningKeys,
    iam: Iam,
    websites: OnceLock<WebsiteSettings>,
    website_hosts: OnceLock<BTreeMap<String, String>>,
    health: OnceLock<Arc<dyn HealthCheck>>,
    observer: OnceLock<Arc<Observer>>,
    admin_api: OnceLock<Arc<dyn admin_api::AdminApi>>,
    any_region: AtomicBool,
    remotes: OnceLock<Arc<remote::Registry>>,
}

impl S3Front {
    /// The front for a store and its users.
    pub fn new(
        store: SharedStore,
        authenticator: Arc<dyn Authenticator>,
        settings: S3Settings,
    ) -> Arc<S3Front> {
        Arc::new(S3Front {
            transfers: Transfers::of(&store),
            iam: Iam::new(store.clone(), authenticator.clone(), settings.region.clone()),
            store,
            authenticator,
            settings,
            keys: SigningKeys::default(),
            websites: OnceLock::new(),
            website_hosts: OnceLock::new(),
            health: OnceLock::new(),
            observer: OnceLock::new(),
            admin_api: OnceLock::new(),
            any_region: AtomicBool::new(false),
            remotes: OnceLock::new(),
        })
    }

    /// Accepts any region in signatures and location constraints. Responses and policies keep the configured one.
    pub fn accept_any_region(&self) {
        self.any_region.store(true, Ordering::Relaxed);
    }

    fn required_region(&self) -> Option<&str> {
        (!self.any_region.load(Ordering::Relaxed)).then_some(&self.settings.region)
    }

    fn accepts_region(&self, region: &str) -> bool {
        self.required_region().is_none_or(|required| required == region)
    }

    #[expect(
        clippy::too_many_lines,
        reason = "a further async function would enlarge every request's future"
    )]
    async fn answer(
        &self,
        request: Request<()>,
        body: &mut RequestBody,
        cors: &mut CorsState,
        id: &str,
    ) -> Answer {
        let (mut parts, ()) = request.into_parts();
        if parts.method == Method::OPTIONS {
            return Box::pin(self.preflight(parts)).await;
        }
        if let Some(bucket) = self.website_bucket(&parts.headers) {
            return Box::pin(self.serve_website(parts, &bucket, cors, id)).await;
        }
        if control::is_request(&parts) {
            std::mem::replace(body, RequestBody::full("")).linger();
            return control::refusal(id);
        }
        if post::is_form(&parts) {
            let body = std::mem::replace(body, RequestBody::full(""));
            return Box::pin(self.post_object(parts, body)).await;
        }
        let query = query::parse(parts.uri.query().unwrap_or(""))?;
        if self.is_iam_request(&parts, &query) {
            return Box::pin(self.answer_iam(parts, query, body, id)).await;
        }
        minio::refuse_event_stream(&query)?;
        let mut sender = match self.authenticate(&mut parts, &query).await {
            Ok(sender) => sender,
            Err(error) => {
                self.observe_unverified(&parts);
                match Box::pin(self.authenticate_again(&mut parts, &query, error)).await {
                    Ok(sender) => sender,
                    Err(error) => {
                        return Box::pin(self.answer_limited_admin(parts, query, body, error)).await;
                    }
                }
            }
        };
        let access_key = std::mem::take(&mut sender.access_key);
        let is_probe = matches!(self.minio_route(&parts), Some(minio::Route::Health(_)));
        let mut call = Call::new(parts, query, &self.settings, sender)?;
        observe::call(&call, &access_key);
        if call.is_read() {
            crate::stages::next().await;
        }
        if let Some((route, parameter)) = AdminRoute::of(&call) {
            return Box::pin(self.answer_admin(route, parameter, &call, body)).await;
        }
        if admin_api::is_request(&call) {
            return Box::pin(self.answer_admin_api(&call, &access_key, body)).await;
        }
        if !is_probe {
            admission::admit(&call, &access_key).await?;
        }
        if call.key.is_none() && call.has(remote::REPLICA_ROUTE) {
            return Box::pin(self.serve_replica(&mut call, body)).await;
        }
        let operation = match Operation::parse(&call) {
            Err(_) if call.is_anonymous() => return Err(S3Error::access_denied()),
            parsed => parsed?,
        };
        audit::operation(&call, operation);
        observe::operation(&call, operation);
        options::check(&call, operation)?;
        // A bucket is always created in the signer's account.
        if operation != Operation::CreateBucket {
            self.resolve(&mut call).await?;
            cors.bucket = call.record.clone();
            audit::bucket_owner(&call);
            self.log_access(&call, call.key(), || logging::operation_name(&call, operation));
        } else {
            observe::resolved(&call, "");
            Box::pin(self.refuse_existing_bucket(&call)).await?;
        }
        self.authorize_request(&mut call, operation, body).await?;
        if call.is_anonymous() && !is_probe && crate::rate_limits::is_active() {
            return Box::pin(self.dispatch_anonymous(operation, &call, body)).await;
        }
        // The future of `dispatch` is as large as its largest handler, and would be allocated for every request.
        match operation {
            Operation::GetObject => self.get_object(&call).await,
            Operation::PutObject => Box::pin(self.put_object(&call, body)).await,
            _ => Box::pin(self.dispatch(operation, &call, body)).await,
        }
    }

    #[expect(clippy::too_many_lines, reason = "one line for each operation")]
    async fn dispatch(&self, operation: Operation, call: &Call, body: &mut RequestBody) -> Answer {
        match operation {
            Operation::ListBuckets => self.list_buckets(call).await,
            Operation::CreateBucket => self.create_bucket(call, body).await,
            Operation::HeadBucket => self.head_bucket(call).await,
            Operation::DeleteBucket => self.delete_bucket(call).await,
            Operation::GetBucketLocation => self.bucket_location(call).await,
            Operation::GetBucketTagging => self.get_bucket_tags(call).await,
            Operation::PutBucketTagging => self.put_bucket_tags(call, body).await,
            Operation::DeleteBucketTagging => self.delete_bucket_tags(call).await,
            Operation::GetBucketVersioning => self.get_versioning(call).await,
            Operation::PutBucketVersioning => self.put_versioning(call, body).await,
            Operation::GetBucketPolicy => self.get_policy(call).await,
            Operation::PutBucketPolicy => self.put_policy(call, body).await,
            Operation::DeleteBucketPolicy => self.delete_policy(call).await,
            Operation::GetBucketPolicyStatus => self.get_policy_status(call).await,
            Operation::GetBucketOwnershipControls => self.get_ownership(call).await,
            Operation::PutBucketOwnershipControls => self.put_ownership(call, body).await,
            Operation::DeleteBucketOwnershipControls => self.delete_ownership(call).await,
            Operation::GetPublicAccessBlock => self.get_public_access_block(call).await,
            Operation::PutPublicAccessBlock => self.put_public_access_block(call, body).await,
            Operation::DeletePublicAccessBlock => self.delete_public_access_block(call).await,
            Operation::GetBucketCors => self.get_cors(call).await,
            Operation::PutBucketCors => self.put_cors(call, body).await,
            Operation::DeleteBucketCors => self.delete_cors(call).await,
            Operation::GetBucketWebsite => self.get_website(call).await,
            Operation::PutBucketWebsite => self.put_website(call, body).await,
            Operation::DeleteBucketWebsite => self.delete_website(call).await,
            Operation::GetBucketLifecycleConfiguration => self.get_lifecycle(call).await,
            Operation::PutBucketLifecycleConfiguration => self.put_lifecycle(call, body).await,
            Operation::DeleteBucketLifecycle => self.delete_lifecycle(call).await,
            Operation::GetObjectLockConfiguration => self.get_lock_configuration(call).await,
            Operation::PutObjectLockConfiguration => self.put_lock_configuration(call, body).await,
            Operation::GetObjectRetention => self.get_retention(call).await,
            Operation::PutObjectRetention => self.put_retention(call, body).await,
            Operation::GetObjectLegalHold => self.get_legal_hold(call).await,
            Operation::PutObjectLegalHold => self.put_legal_hold(call, body).await,
            Operation::GetBucketEncryption => self.get_encryption(call).await,
            Operation::PutBucketEncryption => self.put_encryption(call, body).await,
            Operation::DeleteBucketEncryption => self.delete_encryption(call).await,
            Operation::GetBucketNotificationConfiguration => self.get_notification(call).await,
            Operation::PutBucketNotificationConfiguration => self.put_notification(call, body).await,
            Operation::GetBucketLogging => self.get_logging(call).await,
            Operation::PutBucketLogging => self.put_logging(call, body).await,
            Operation::GetBucketReplication => Box::pin(self.get_replication(call)).await,
            Operation::PutBucketReplication => Box::pin(self.put_replication(call, body)).await,
            Operation::DeleteBucketReplication => Box::pin(self.delete_replication(call)).await,
            Operation::FixedConfiguration => self.fixed_configuration(call).await,
            Operation::ListObjects => self.list_v1(call).await,
            Operation::ListObjectsV2 => self.list_v2(call).await,
            Operation::ListObjectVersions => self.list_versions(call).await,
            Operation::ListMultipartUploads => self.list_uploads(call).await,
            Operation::DeleteObjects => self.delete_many(call, body).await,
            Operation::GetBucketAcl => self.get_bucket_acl(call).await,
            Operation::PutBucketAcl => self.put_bucket_acl(call, body).await,
            Operation::GetObjectAcl => self.get_object_acl(call).await,
            Operation::PutObjectAcl => self.put_object_acl(call, body).await,
            Operation::GetObject => self.get_object(call).await,
            Operation::GetObjectAttributes => self.get_attributes(call).await,
            Operation::PutObject => self.put_object(call, body).await,
            Operation::CopyObject => self.copy_object(call).await,
            Operation::DeleteObject => self.delete_object(call).await,
            Operation::GetObjectTagging => self.get_object_tags(call).await,
            Operation::PutObjectTagging => self.put_object_tags(call, body).await,
            Operation::DeleteObjectTagging => self.delete_object_tags(call).await,
            Operation::CreateMultipartUpload => self.begin_upload(call).await,
            Operation::UploadPart => self.put_part(call, body).await,
            Operation::UploadPartCopy => self.copy_part(call).await,
            Operation::ListParts => self.list_parts(call).await,
            Operation::CompleteMultipartUpload => self.complete(call, body).await,
            Operation::AbortMultipartUpload => self.abort(call).await,
        }
    }
}

#[async_trait]
impl Front for S3Front {
    fn name(&self) -> &'static str {
        "s3"
    }

    fn claims(&self, host: &str) -> bool {
        self.website_of_host(host).is_some()
    }

    fn is_stopping(&self) -> bool {
        self.health.get().is_some_and(|health| health.is_stopping())
    }

    fn observer(&self) -> Option<Arc<Observer>> {
        self.observer.get().cloned()
    }

    async fn handle(&self, request: Request<RequestBody>, context: RequestContext) -> Response<ResponseBody> {
        let (mut parts, mut body) = request.into_parts();
        Client::default_to(&mut parts.extensions, context.peer.ip());
        let context = Arc::new(context);
        parts.extensions.insert(context.clone());
        let head = parts.method == Method::HEAD;
        // Who waits for "100 Continue" has sent nothing yet: the answer is enough.
        let waits = parts.headers.contains_key(EXPECT);
        let no_continue = waits && body.length() == Some(0);
        let mut cors = CorsState::of(&parts);
        let route = self.minio_route(&parts);
        let request = Request::from_parts(parts, ());
        let answer = match route {
            None => self.answer(request, &mut body, &mut cors, &context.id).await,
            Some(route) => {
                Box::pin(self.answer_minio(route, request, &mut body, &mut cors, &context.id)).await
            }
        };
        let mut response = match answer {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(id = context.id, code = error.code, message = error.message(), "refused");
                audit::error(&error);
                if !waits {
                    body.linger();
                }
                error.into_response(&context.id, head)
            }
        };
        let headers = response.headers_mut();
        self.add_cors_headers(cors, headers).await;
        if no_continue {
            // hyper sends no 100 Continue for an empty body. Many botocore versions then misread the next response on
            // the connection and wait for their timeout.
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if let Ok(id) = HeaderValue::from_str(&context.id) {
            headers.insert(REQUEST_ID, id.clone());
            headers.insert(HOST_ID, id);
        }
        response
    }
}

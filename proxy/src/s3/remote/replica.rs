//! Both ends of the replication protocol between two Kodiaks: `/BUCKET?kodiak-replica=ACTION`.
//!
//! | Action | Method | Other stores see |
//! | --- | --- | --- |
//! | `hello` | GET | GetBucketVersioning |
//! | `same` | GET | Nothing: it is sent only to a Kodiak |
//! | `attach`, `check`, `offer`, `withdraw` | POST | An invalid request |
//!
//! `attach` and `offer` name the sending bucket in `source`. With `claim`, `attach` makes that the replica's only source.
//!
//! `check` fails where `attach` would, and changes nothing. 0.3.0 responds with 405.
//!
//! `withdraw` is an offer with a name that 0.3.0 refuses. That release could store the empty description as metadata.
//!
//! An offer's body is JSON, whose length and SHA-256 are in the signed query. With the parameter `content`, the
//! content and its BLAKE3 digest follow. That digest is keyed by the signing key and the request's signature.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Method, Response, StatusCode};
use kodiak_storage_api::Directory;
use kodiak_transfer::{Attached, Peer, Replication, TransferError, identity, is_identity};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use super::bucket::Bucket;
use super::client::{UNSIGNED, malformed, succeeded, target};
use super::upload::exactly;
use super::{Client, Result};
use crate::http::{RequestBody, RequestBodyError, full};
use crate::policy::{Action, SignaturePlace};
use crate::s3::auth::sigv4::{Verified, sign};
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::{Answer, S3Error};
use crate::s3::{S3Front, audit};
use crate::store::transfer::{Offer, Outcome, is_replica};
use crate::store::{BucketSetting, ByteStream, LockConfiguration, StoreError};

pub(in crate::s3) const ROUTE: &str = "kodiak-replica";
/// Carries the protocol's version in every successful response.
const PROTOCOL: &str = "x-kodiak-replica";
const MAX_OFFER: usize = 1 << 20;

fn content_hasher(request: &Verified) -> Box<blake3::Hasher> {
    Box::new(blake3::Hasher::new_keyed(&sign(&request.key, &request.signature)))
}

pub(super) fn with_digest(content: ByteStream, request: &Verified) -> ByteStream {
    let pieces = stream::try_unfold(Some((content, content_hasher(request))), |state| async move {
        let Some((mut content, mut hasher)) = state else { return Ok(None) };
        let Some(piece) = content.try_next().await? else {
            return Ok(Some((Bytes::copy_from_slice(hasher.finalize().as_bytes()), None)));
        };
        hasher.update(&piece);
        Ok(Some((piece, Some((content, hasher)))))
    });
    pieces.boxed()
}

fn from_json<T: DeserializeOwned>(response: Response<Bytes>) -> Result<T> {
    serde_json::from_slice(succeeded("ReplicateObject", response)?.body()).map_err(|_| malformed("JSON"))
}

fn to_json(value: &impl Serialize) -> Answer {
    let json = serde_json::to_vec(value).map_err(|_| S3Error::internal())?;
    Ok(Response::builder().header(PROTOCOL, 1).header("content-type", "application/json").body(full(json))?)
}

impl Client {
    /// Whether the remote speaks this protocol. A Kodiak says so to any valid key, and a denial is an error.
    pub(in crate::s3) async fn is_kodiak(&self, bucket: &str) -> Result<bool> {
        if self.is_local {
            return Ok(true);
        }
        let query = [(ROUTE, "hello"), ("versioning", "")];
        let response = self.call(Method::GET, bucket, "", &query, &[], Bytes::new()).await?;
        Ok(response.status() != StatusCode::NOT_IMPLEMENTED
            && succeeded("GetBucketVersioning", response)?.headers().contains_key(PROTOCOL))
    }
}

impl Bucket {
    pub(super) async fn attach_replica(&self) -> Result<Attached> {
        from_json(self.send_link("attach").await?)
    }

    pub(super) async fn check_replica(&self) -> Result<()> {
        let response = self.send_link("check").await?;
        if response.status() != StatusCode::METHOD_NOT_ALLOWED {
            succeeded("ReplicateObject", response)?;
        }
        Ok(())
    }

    async fn send_link(&self, action: &str) -> Result<Response<Bytes>> {
        let mut query = vec![(ROUTE, action)];
        if let Some(link) = &self.client.link {
            query.push(("source", link.source.as_str()));
            query.extend(link.claims_target.then_some(("claim", "")));
            query.extend(link.needs_object_lock.then_some(("locked", "true")));
        }
        self.call(Method::POST, "", &query, &[]).await
    }

    pub(super) async fn send_offer(&self, offer: &Offer, content: Option<ByteStream>) -> Result<Outcome> {
        let json = serde_json::to_vec(offer).ok().filter(|json| json.len() <= MAX_OFFER);
        let json =
            json.ok_or_else(|| TransferError::Rejected("the object's metadata exceeds 1 MiB".into()))?;
        let (length, hash) = (json.len().to_string(), hex::encode(Sha256::digest(&json)));
        let action = if offer.is_withdrawal { "withdraw" } else { "offer" };
        let mut query = vec![(ROUTE, action), ("key", &offer.key), ("length", &length), ("sha256", &hash)];
        query.extend(content.is_some().then_some(("content", "")));
        query.extend(self.client.link.as_ref().map(|link| ("source", link.source.as_str())));
        let (head, signed) =
            self.client.sign(Method::POST, &target(&self.name, "", &query)?, &[], UNSIGNED)?;
        let (mut total, mut body) = (json.len() as u64, stream::iter([Ok(Bytes::from(json))]).boxed());
        if let Some(content) = content {
            total += offer.description.size + blake3::OUT_LEN as u64;
            body = body.chain(with_digest(exactly(content, offer.description.size), &signed)).boxed();
        }
        from_json(self.client.stream(head, total, body).await?)
    }
}

/// Splits the body of an offer.
pub(super) struct Reader {
    body: RequestBody,
    unread: Bytes,
}

impl Reader {
    pub(super) fn new(body: RequestBody) -> Reader {
        Reader { body, unread: Bytes::new() }
    }

    async fn up_to(&mut self, limit: u64) -> Result<Bytes, RequestBodyError> {
        if self.unread.is_empty() {
            self.unread = self.body.data().await.ok_or(RequestBodyError::CutShort)??;
        }
        Ok(self.unread.split_to(limit.min(self.unread.len() as u64) as usize))
    }

    async fn take(&mut self, length: usize) -> Result<Vec<u8>, RequestBodyError> {
        let mut all = Vec::new();
        while all.len() < length {
            let piece = self.up_to((length - all.len()) as u64).await?;
            all.extend_from_slice(&piece);
        }
        Ok(all)
    }

    async fn is_at_end(&mut self) -> bool {
        self.unread.is_empty() && self.body.data().await.is_none()
    }

    /// The stream ends with an error unless the right digest follows the content.
    pub(super) fn into_content(self, size: u64, request: &Verified) -> ByteStream {
        let state = (self, content_hasher(request), size);
        let pieces = stream::try_unfold(state, |(mut reader, mut hasher, left)| async move {
            let broken = |error: RequestBodyError| StoreError::Unavailable(error.to_string());
            if left > 0 {
                let piece = reader.up_to(left).await.map_err(broken)?;
                hasher.update(&piece);
                let left = left - piece.len() as u64;
                return Ok(Some((piece, (reader, hasher, left))));
            }
            let digest = reader.take(blake3::OUT_LEN).await.map_err(broken)?;
            match hasher.finalize() == digest[..] && reader.is_at_end().await {
                true => Ok(None),
                false => Err(StoreError::Refused("The content does not match its digest.".into())),
            }
        });
        pieces.boxed()
    }
}

/// A source that is still sending must get the response, and not a reset connection.
impl Drop for Reader {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() {
            std::mem::replace(&mut self.body, RequestBody::full("")).linger();
        }
    }
}

fn peer(call: &Call) -> Result<Peer<'_>, S3Error> {
    let source = call.query("source");
    if source.is_some_and(|source| !is_identity(source)) {
        return Err(S3Error::invalid_argument("The source is not the identity of a bucket."));
    }
    Ok(Peer { source, user: &call.principal.user })
}

impl S3Front {
    pub(in crate::s3) async fn serve_replica(&self, call: &mut Call, body: &mut RequestBody) -> Answer {
        if !call.signature.is_some_and(|signature| signature.v4 && signature.place == SignaturePlace::Header)
        {
            return Err(S3Error::denied(
                "This route requires signature version 4 in the Authorization header.",
            ));
        }
        let is_offer = match (&call.method, call.query(ROUTE)) {
            (&Method::GET, Some("hello")) => return to_json(&serde_json::json!({})),
            (&Method::GET, Some("same")) => return self.identify_bucket(call).await,
            (&Method::POST, Some("attach" | "check")) => false,
            (&Method::POST, Some("offer" | "withdraw")) => true,
            _ => return Err(S3Error::method_not_allowed()),
        };
        self.resolve(call).await?;
        self.require_bucket(call)?;
        let bucket = self.bucket_record(call).await?;
        if is_offer {
            return self.serve_offer(call, &bucket, body).await;
        }
        let is_check = call.query(ROUTE) == Some("check");
        if !is_check && !is_replica(&bucket) {
            audit::describe(call, "AttachReplica", call.bucket());
            audit::bucket_owner(call);
        }
        // The whole bucket becomes read-only, so a permission for a prefix is not enough.
        self.permit_replication(call, Action::ReplicateObject, "*")?;
        if call.has("locked") && self.store.setting::<LockConfiguration>(&bucket)?.is_none() {
            let message = "The source has object lock. Enable it on the target bucket too.";
            return Err(S3Error::new(StatusCode::NOT_FOUND, "ObjectLockConfigurationNotFoundError", message));
        }
        let peer = peer(call)?;
        if is_check {
            self.transfers.check_replica(&bucket, peer).await?;
            return to_json(&serde_json::json!({}));
        }
        let incarnation = self.transfers.attach_replica(&bucket, peer).await?;
        if call.has("claim") {
            self.transfers.claim_replica(&bucket, peer).await?;
        }
        to_json(&Attached {
            incarnation,
            is_admin: call.principal.reseller_admin && !call.is_restricted(),
            identity: Some(identity(&bucket)),
            former_source_created: bucket
                .headers
                .contains_key(Replication::HEADER)
                .then(|| bucket.created.micros()),
        })
    }

    async fn serve_offer(&self, call: &Call, bucket: &Directory, body: &mut RequestBody) -> Answer {
        let invalid = |what: &str| S3Error::invalid_argument(format!("The offer's {what} is not valid."));
        let key = call.query("key").filter(|key| (1..=MAX_KEY).contains(&key.len()) && !key.contains('\0'));
        let key = key.ok_or_else(|| invalid("key"))?;
        self.log_access(call, key, || "REST.POST.REPLICA".to_owned());
        self.permit_replication(call, Action::ReplicateObject, key)?;
        let length =
            call.query("length").and_then(|text| text.parse().ok()).ok_or_else(|| invalid("length"))?;
        if length > MAX_OFFER {
            return Err(S3Error::too_long("offer", MAX_OFFER));
        }
        let mut reader = Reader::new(std::mem::replace(body, RequestBody::full("")));
        let json = reader.take(length).await?;
        if call.query("sha256") != Some(&hex::encode(Sha256::digest(&json))) {
            return Err(S3Error::wrong_checksum("SHA256"));
        }
        let offer = serde_json::from_slice::<Offer>(&json).ok().filter(|offer| offer.key == key);
        let mut offer = offer.ok_or_else(|| invalid("JSON"))?;
        if self.permit(call, Action::PutObjectAcl, key).is_err() {
            offer.description.protection.forbid_sharing(bucket);
        }
        if offer.hides() {
            self.permit_replication(call, Action::ReplicateDelete, key)?;
        }
        if !call.has("content") && !reader.is_at_end().await {
            return Err(invalid("length"));
        }
        let content =
            call.has("content").then(|| reader.into_content(offer.description.size, &call.verified));
        to_json(&self.transfers.receive(call, peer(call)?, bucket, offer, content).await?)
    }

    fn permit_replication(&self, call: &Call, action: Action, key: &str) -> Result<(), S3Error> {
        let denied =
            |_| S3Error::denied(format!("The key needs s3:{} on {}/*.", action.name(), call.bucket()));
        self.permit(call, action, key).map_err(denied)
    }
}

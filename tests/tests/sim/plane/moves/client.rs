//! An S3 client that sends each request to a random process.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use kodiak_tests::Answer;
use kodiak_tests::workload::{Api, Lost, Transport};
use rand::RngExt;
use tokio::time::sleep;

use crate::plane::histories::Cluster;
use crate::world::World;

/// Keys that contain this are encrypted with a customer's key.
pub(super) const CUSTOMER: &str = "customer";
const CUSTOMER_KEY: [u8; 32] = [5; 32];
/// How often a request that has to succeed is sent, once a second.
const ATTEMPTS: usize = 200;

pub(super) type Headers = Vec<(&'static str, String)>;

/// An entry of a listing.
pub(super) struct Listed {
    pub key: String,
    /// `None` in a listing of objects.
    pub id: Option<String>,
    class: String,
}

impl Listed {
    /// The entries whose XML element is `kind`.
    pub fn all(listing: &str, kind: &str) -> Vec<Listed> {
        let entry = |xml| Listed {
            key: elements(xml, "Key")[0].to_owned(),
            id: elements(xml, "VersionId").pop().map(str::to_owned),
            class: elements(xml, "StorageClass")[0].to_owned(),
        };
        elements(listing, kind).into_iter().map(entry).collect()
    }

    /// The target of a request, to which more parameters can be appended.
    pub fn target(&self, bucket: &str) -> String {
        let version = self.id.as_ref().map(|id| format!("versionId={id}")).unwrap_or_default();
        format!("{bucket}/{}?{version}", self.key)
    }
}

pub(super) struct Client {
    world: Arc<World>,
    cluster: Arc<Cluster>,
    token: String,
}

impl Client {
    pub async fn log_in(world: Arc<World>, cluster: Arc<Cluster>) -> Client {
        let login = Request::get("/auth/v1.0").header("x-auth-user", "test:tester");
        let login = login.header("x-auth-key", "testing").body(Bytes::new()).expect("a request");
        let answer = cluster.send(0, Api::Swift, login).await.expect("a login");
        let token = answer.headers["x-auth-token"].to_str().expect("a token").to_owned();
        Client { world, cluster, token }
    }

    pub async fn send(
        &self,
        method: &str,
        target: &str,
        headers: &Headers,
        body: &str,
    ) -> Result<Answer, Lost> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("/{target}"))
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-length", body.len());
        for (name, value) in headers {
            request = request.header(*name, value);
        }

        let request = request.body(Bytes::from(body.to_owned())).expect("a request");
        let place = self.world.random(|random| random.random_range(0..self.cluster.nodes()));
        self.cluster.send(place, Api::S3, request).await
    }

    pub async fn try_get(&self, target: &str) -> Option<String> {
        let answer = self.send("GET", target, &Headers::new(), "").await.ok()?;
        answer.status.is_success().then(|| text(&answer))
    }

    /// Repeats a request until it succeeds. A 4xx is an error at once.
    pub async fn call(
        &self,
        method: &str,
        target: &str,
        headers: &Headers,
        body: &str,
    ) -> Result<Answer, String> {
        let mut last = String::new();
        for _ in 0..ATTEMPTS {
            last = match self.send(method, target, headers, body).await {
                Ok(answer) if answer.status.is_success() => return Ok(answer),
                Ok(answer) if answer.status.is_server_error() => text(&answer),
                Ok(answer) => return Err(format!("{method} {target}: {} {}", answer.status, text(&answer))),
                Err(lost) => format!("{lost:?}"),
            };
            sleep(Duration::from_secs(1)).await;
        }
        Err(format!("{method} {target} keeps failing: {last}"))
    }

    pub async fn get(&self, target: &str) -> Result<String, String> {
        Ok(text(&self.call("GET", target, &Headers::new(), "").await?))
    }

    /// Creates the bucket's hidden containers. If a fault interrupts that, their accounts need not list them.
    pub async fn prepare_uploads(&self, bucket: &str) -> Result<(), String> {
        let none = Headers::new();
        let created = self.call("POST", &format!("{bucket}/unused?uploads"), &none, "").await?;
        let upload = format!("{bucket}/unused?uploadId={}", elements(&text(&created), "UploadId")[0]);
        self.call("PUT", &format!("{upload}&partNumber=1"), &none, "part").await?;
        self.call("DELETE", &upload, &none, "").await.map(drop)
    }

    /// Ends the multipart uploads that the faults have interrupted.
    pub async fn abort_uploads(&self, bucket: &str) -> Result<(), String> {
        let none = Headers::new();
        for upload in elements(&self.get(&format!("{bucket}?uploads")).await?, "Upload") {
            let key = elements(upload, "Key")[0];
            let target = format!("{bucket}/{key}?uploadId={}", elements(upload, "UploadId")[0]);
            if self.call("DELETE", &target, &none, "").await.is_ok() {
                continue;
            }

            // A completion that has begun cannot be aborted. The final checks find what a failure leaves behind.
            let Ok(parts) = self.get(&target).await else { continue };
            // If the object is written, the part may be gone, and any ETag will do.
            let etag = elements(&parts, "ETag").pop().unwrap_or("gone");
            let _ = self.call("POST", &target, &none, &completion(&[etag])).await;
        }
        Ok(())
    }

    /// Both listings report the class that a HEAD reports.
    pub async fn check_classes(&self, bucket: &str) -> Result<(), String> {
        for (query, kind) in [("list-type=2", "Contents"), ("versions", "Version")] {
            for entry in Listed::all(&self.get(&format!("{bucket}?{query}")).await?, kind) {
                let target = entry.target(bucket);
                let head = self.call("HEAD", &target, &customer_key(&entry.key), "").await?;
                let class = head.headers.get("x-amz-storage-class").and_then(|class| class.to_str().ok());
                if class.unwrap_or("STANDARD") != entry.class {
                    return Err(format!("?{query} has {target} in {}, and HEAD in {class:?}", entry.class));
                }
            }
        }
        Ok(())
    }
}

/// The SSE-C headers that the data of this key needs.
pub(super) fn customer_key(key: &str) -> Headers {
    if !key.contains(CUSTOMER) {
        return Headers::new();
    }
    vec![
        ("x-amz-server-side-encryption-customer-algorithm", "AES256".into()),
        ("x-amz-server-side-encryption-customer-key", STANDARD.encode(CUSTOMER_KEY)),
        ("x-amz-server-side-encryption-customer-key-md5", STANDARD.encode(md5_simd::digest(&CUSTOMER_KEY))),
    ]
}

/// The body of a CompleteMultipartUpload.
pub(super) fn completion(etags: &[&str]) -> String {
    let part = |(number, etag)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    let parts: String = (1..).zip(etags).map(part).collect();
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
}

pub(super) fn text(answer: &Answer) -> String {
    String::from_utf8_lossy(&answer.body).into_owned()
}

/// The content of each XML element with this name.
pub(super) fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let end = format!("</{name}>");
    xml.split(&format!("<{name}>")).skip(1).filter_map(|rest| Some(rest.split_once(&end)?.0)).collect()
}

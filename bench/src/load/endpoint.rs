//! Where the requests go, and what they look like there.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, bail};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::connection::Connection;
use super::content::Object;
use super::request::Request;
use super::s3::{Credentials, Signer};
use super::swift::Login;
use super::transport::{Address, Transport};

/// What SigV4 escapes in a path.
const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');
/// What it escapes in a query.
pub const QUERY: &AsciiSet = &PATH.add(b'/');

/// The file that `kodiak up` writes, and `bench/peers` for other stores.
#[derive(Clone, Debug, Deserialize)]
pub struct EndpointsFile {
    /// The Swift API.
    pub swift: Option<SwiftEntry>,
    /// The S3 API.
    pub s3: Option<S3Entry>,
    /// The server's process.
    pub pid: Option<u32>,
    /// Its processes, where it has several.
    #[serde(default)]
    pub pids: Vec<u32>,
    /// The certificate authority of its HTTPS listeners.
    pub ca_file: Option<PathBuf>,
}

/// A login to Swift.
#[derive(Clone, Debug, Deserialize)]
pub struct SwiftEntry {
    pub auth_url: String,
    pub user: String,
    pub key: String,
}

/// Access to S3.
#[derive(Clone, Debug, Deserialize)]
pub struct S3Entry {
    pub url: String,
    pub access_key: String,
    pub secret_key: String,
    pub session_token: Option<String>,
    #[serde(default = "default_region")]
    pub region: String,
}

fn default_region() -> String {
    "us-east-1".into()
}

impl EndpointsFile {
    /// Reads the file.
    pub fn read(path: &Path) -> anyhow::Result<EndpointsFile> {
        let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("invalid endpoints file {}", path.display()))
    }
}

/// How requests prove who sends them.
#[derive(Clone, Debug)]
pub enum Access {
    /// By a signature.
    S3(Arc<Credentials>),
    /// By a token.
    Swift(Login),
}

/// An API of a server, as it is named on the command line.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// URL of the S3 service; Swift's login tells its own.
    pub url: String,
    /// Who sends requests.
    pub access: Access,
}

impl Endpoint {
    /// An S3 service of a file.
    pub fn of_s3(entry: S3Entry, signed_payload: bool) -> Endpoint {
        let S3Entry { url, access_key, secret_key, session_token, region } = entry;
        let credentials = Credentials { access_key, secret_key, session_token, region, signed_payload };
        Endpoint { url, access: Access::S3(Arc::new(credentials)) }
    }

    /// A Swift service of a file.
    pub fn of_swift(SwiftEntry { auth_url, user, key }: SwiftEntry) -> Endpoint {
        Endpoint { url: auth_url.clone(), access: Access::Swift(Login { auth_url, user, key }) }
    }

    /// Logs in, and says how requests to this bucket are made.
    pub async fn requester(
        &self,
        transport: &Transport,
        bucket: &str,
        prefix: &str,
        page: usize,
    ) -> anyhow::Result<Requester> {
        let (url, proof) = match &self.access {
            Access::S3(credentials) => {
                (self.url.clone(), Proof::Signature(Box::new(Signer::new(credentials.clone()))))
            }
            Access::Swift(login) => {
                let session = login.session(transport).await?;
                (session.storage_url, Proof::Token(session.token))
            }
        };
        let (address, root) = Address::parse(&url)?;
        let bucket = format!("{root}/{}", utf8_percent_encode(bucket, PATH));
        let query = match &proof {
            Proof::Signature(_) => {
                let prefix = utf8_percent_encode(prefix, QUERY);
                format!("list-type=2&max-keys={page}&prefix={prefix}%2F&start-after={prefix}%2F")
            }
            Proof::Token(_) => {
                let prefix = utf8_percent_encode(prefix, QUERY);
                format!("format=json&limit={page}&prefix={prefix}%2F&marker={prefix}%2F")
            }
        };
        let objects = format!("{bucket}/{}/", utf8_percent_encode(prefix, PATH));
        Ok(Requester { address, transport: transport.clone(), bucket, objects, query, proof })
    }
}

#[derive(Clone, Debug)]
enum Proof {
    Signature(Box<Signer>),
    Token(String),
}

/// Makes requests.
#[derive(Clone, Debug)]
pub struct Requester {
    address: Address,
    transport: Transport,
    bucket: String,
    objects: String,
    query: String,
    proof: Proof,
}

/// What a request is about.
#[derive(Clone, Copy, Debug)]
pub enum About {
    /// The bucket.
    Bucket,
    /// An object.
    Object(Object),
    /// The page of names that begins with an object.
    PageFrom(Object),
}

impl Requester {
    /// A request without a body. The caller completes it and then calls `authorize`.
    pub fn request(&self, method: &'static str, about: About) -> Request {
        let mut target = String::with_capacity(256);
        // Infallible for strings.
        let _ = match about {
            About::Bucket => write!(target, "{}", self.bucket),
            About::Object(object) => write!(target, "{}{:012}", self.objects, object.number),
            // The name before, with a suffix that no object has.
            About::PageFrom(object) => match object.number.checked_sub(1) {
                Some(before) => write!(target, "{}?{}{before:012}~", self.bucket, self.query),
                None => write!(target, "{}?{}%21", self.bucket, self.query),
            },
        };
        Request::new(method, target, self.address.host())
    }

    /// Adds the signature or the token.
    pub fn authorize(&mut self, request: &mut Request) -> anyhow::Result<()> {
        match &mut self.proof {
            Proof::Signature(signer) => signer.add_headers(request, SystemTime::now())?,
            Proof::Token(token) => request.add_header("x-auth-token", token.as_str()),
        }
        Ok(())
    }

    /// Whether requests use HTTPS.
    pub fn is_tls(&self) -> bool {
        self.address.is_tls()
    }

    /// Opens a connection.
    pub async fn connect(&self) -> anyhow::Result<Connection> {
        Connection::open(&self.address, &self.transport).await
    }

    /// The last part of an object's name, as listings show it.
    pub fn name(object: Object) -> String {
        format!("{:012}", object.number)
    }

    /// Makes the bucket, or sees that it is there; says whether it is new.
    pub async fn make_bucket(&mut self) -> anyhow::Result<bool> {
        let (status, text) = self.once("PUT", About::Bucket).await?;
        match status {
            200 | 201 => Ok(true),
            202 | 409 => Ok(false),
            _ => bail!("creating the bucket failed with status {status}: {text}"),
        }
    }

    /// Deletes the bucket.
    pub async fn delete_bucket(&mut self) -> anyhow::Result<()> {
        match self.once("DELETE", About::Bucket).await? {
            (200..300 | 404, _) => Ok(()),
            (status, text) => bail!("deleting the bucket failed with status {status}: {text}"),
        }
    }

    async fn once(&mut self, method: &'static str, about: About) -> anyhow::Result<(u16, String)> {
        let mut request = self.request(method, about);
        self.authorize(&mut request)?;
        let mut connection = self.connect().await?;
        let response = connection.send(&request).await?;
        Ok((response.status, connection.read_summary(&response).await))
    }
}

//! How commands call the administrative routes of a running server's S3 listener.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::{Method, Request, StatusCode, Uri};
use kodiak_auth::Secret;
use kodiak_proxy::s3::AdminClient;
use tokio::time::timeout;

use crate::config::running;
use crate::config::settings::Settings;
use crate::destination::{Choice, Destination, folder_of};
use crate::profile::{Profile, encrypted_url};
use crate::{https, operator};

/// For an ordinary request.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The server that a command talks to.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct Target {
    #[command(flatten)]
    pub choice: Choice,
    #[arg(skip = TIMEOUT)]
    timeout: Duration,
}

impl Target {
    /// The server of a data directory.
    pub fn local(folder: &Path, timeout: Duration) -> Target {
        Target { choice: Choice::local(folder), timeout }
    }

    /// The server's address and credentials, as another S3 client would use them. It is not contacted.
    pub fn client(&self) -> Result<AdminClient> {
        match self.choice.resolve()? {
            Destination::Local(config) => of_local_node(folder_of(&config)),
            Destination::Endpoint(endpoint) => from_environment(endpoint),
            Destination::Profile(profile) => {
                of_profile(&profile, profile.urls().first().context("the profile has no address")?)
            }
        }
    }

    /// Sends a signed request for `/?route=value`, and returns the body of a successful response.
    pub fn call(&self, method: Method, route: &str, value: &str, body: Vec<u8>) -> Result<Vec<u8>> {
        self.send(|client| client.request(method, route, value, body))
    }

    /// Like [`Target::call`], for any request that the client can sign.
    pub fn send(
        &self,
        sign: impl FnOnce(&AdminClient) -> hyper::http::Result<Request<Vec<u8>>>,
    ) -> Result<Vec<u8>> {
        self.send_within(self.timeout, sign)
    }

    /// Like [`Target::send`], for a request that can take longer.
    pub fn send_within(
        &self,
        timeout: Duration,
        sign: impl FnOnce(&AdminClient) -> hyper::http::Result<Request<Vec<u8>>>,
    ) -> Result<Vec<u8>> {
        self.connect(timeout)?.send(sign)
    }

    /// Prepares for several requests, each of which may take `timeout`.
    pub fn connect(&self, timeout: Duration) -> Result<Connection> {
        Connection::open(&self.choice.resolve()?, timeout)
    }
}

fn of_local_node(folder: &Path) -> Result<AdminClient> {
    let endpoints = running::endpoints(folder).with_context(|| {
        format!(
            "no server is running in {}: start it with `kodiak up`, or pass --endpoint. For another computer's, \
             run `kodiak login`",
            folder.display()
        )
    })?;
    let s3 = endpoints.s3.clone().with_context(|| {
        format!(
            "the node in {} does not have the proxy role: use a node that has, or pass --endpoint",
            folder.display()
        )
    })?;
    let endpoint = endpoints.local_url("proxy", &s3.url).parse();
    let endpoint = endpoint.with_context(|| format!("invalid S3 URL {}", s3.url))?;
    let secret_key = Secret::new(s3.secret_key);
    Ok(AdminClient { endpoint, region: s3.region, access_key: s3.access_key, secret_key })
}

fn of_profile(profile: &Profile, url: &str) -> Result<AdminClient> {
    Ok(AdminClient {
        endpoint: url.parse().with_context(|| format!("invalid S3 URL {url}"))?,
        region: profile.region.clone(),
        access_key: profile.access_key.clone(),
        secret_key: profile.secret_key.clone(),
    })
}

/// Keeps the connection to a [`Target`] open between requests.
pub struct Connection {
    client: AdminClient,
    http: reqwest::Client,
    runtime: tokio::runtime::Runtime,
    timeout: Duration,
}

impl Connection {
    /// With a profile, this chooses a node that works.
    pub(crate) fn open(destination: &Destination, timeout: Duration) -> Result<Connection> {
        let runtime = operator::runtime()?;
        let (client, http) = match destination {
            Destination::Local(config) => {
                (of_local_node(folder_of(config))?, https::command_client(&Settings::load(config)?)?)
            }
            Destination::Endpoint(endpoint) => {
                let client = from_environment(endpoint.clone())?;
                (client, kodiak_service::client::client(variable("AWS_CA_BUNDLE").as_deref().map(Path::new))?)
            }
            Destination::Profile(profile) => {
                let http = profile.client()?;
                let url = runtime.block_on(profile.find_node(&http))?;
                (of_profile(profile, &encrypted_url(&url)?)?, http)
            }
        };
        Ok(Connection { client, http, runtime, timeout })
    }

    /// Sends a `POST`, and passes each line of a successful response on. Only a pause can time out.
    pub(crate) fn post_for_lines(
        &self,
        path: &str,
        body: Vec<u8>,
        mut receive: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let Connection { runtime, timeout: pause, .. } = self;
        runtime.block_on(async {
            let mut response = self.post(path, body).await?;
            let mut unread = Vec::new();
            // The lines tell the caller whether the response is complete.
            while let Ok(Ok(Some(chunk))) = timeout(*pause, response.chunk()).await {
                unread.extend_from_slice(&chunk);
                let complete = unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
                unread[..complete].split_inclusive(|byte| *byte == b'\n').try_for_each(&mut receive)?;
                unread.drain(..complete);
            }
            Ok(())
        })
    }

    /// Returns a successful response. A wrong clock must not keep an operator from the commands that report it.
    async fn post(&self, path: &str, body: Vec<u8>) -> Result<reqwest::Response> {
        let Connection { client, http, timeout: pause, .. } = self;
        let unreachable = || format!("cannot reach {}", client.endpoint);
        let mut server_time = None;
        loop {
            let now = server_time.unwrap_or_else(SystemTime::now);
            let mut request =
                reqwest::Request::try_from(client.sign(Method::POST, path, body.clone(), now)?)?;
            *request.timeout_mut() = Some(Duration::MAX);
            let sent = timeout(*pause, http.execute(request)).await.with_context(unreachable)?;
            let response = sent.with_context(unreachable)?;
            let status = response.status();
            if status.is_success() {
                return Ok(response);
            }

            // Without TLS, anyone could have a request signed for a time of their choice.
            let date = date_of(&response).filter(|_| client.endpoint.scheme_str() == Some("https"));
            let error = timeout(*pause, response.bytes()).await?.context("cannot read the response")?;
            ensure!(
                ![StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED].contains(&status),
                "{} has no admin API. This command needs Kodiak 0.5.0 or later there",
                client.endpoint
            );
            let failure = describe_failure(&client.endpoint, status, &error);
            let is_skewed = matches!(failure.split_once(':'), Some(("RequestTimeTooSkewed", _)));
            ensure!(is_skewed && server_time.is_none() && date.is_some(), failure);
            server_time = date;
        }
    }

    pub fn endpoint(&self) -> &Uri {
        &self.client.endpoint
    }

    /// Returns the body of a successful response.
    pub fn send(
        &self,
        sign: impl FnOnce(&AdminClient) -> hyper::http::Result<Request<Vec<u8>>>,
    ) -> Result<Vec<u8>> {
        let Connection { client, http, runtime, timeout } = self;
        let request = sign(client).context("cannot build the request")?;
        runtime.block_on(async {
            // The runtime stands still between requests. It must first notice if the server has closed the connection.
            tokio::time::sleep(Duration::from_millis(1)).await;
            let mut request = reqwest::Request::try_from(request)?;
            *request.timeout_mut() = Some(*timeout);
            let sent = http.execute(request).await;
            let response = sent.with_context(|| format!("cannot reach {}", client.endpoint))?;
            let status = response.status();
            let body = response.bytes().await.context("cannot read the response")?;
            ensure!(status.is_success(), describe_failure(&client.endpoint, status, &body));
            Ok(body.to_vec())
        })
    }
}

fn date_of(response: &reqwest::Response) -> Option<SystemTime> {
    let date = response.headers().get(hyper::header::DATE)?.to_str().ok()?;
    time::OffsetDateTime::parse(date, &time::format_description::well_known::Rfc2822)
        .ok()
        .map(SystemTime::from)
}

fn describe_failure(endpoint: &Uri, status: StatusCode, body: &[u8]) -> String {
    let error =
        AdminClient::describe_error(body).unwrap_or_else(|| format!("{endpoint} responded with {status}"));

    // A rate limit and overload share this code, and their messages say what to do.
    let is_throttled = matches!(error.split_once(':'), Some(("SlowDown", _)));
    if status != StatusCode::SERVICE_UNAVAILABLE || is_throttled {
        return error;
    }
    let advice = "Run `kodiak status` on a node to see whether nodes or disks are down";
    format!("{}. {advice}.", error.trim_end_matches('.'))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn from_environment(endpoint: Uri) -> Result<AdminClient> {
    let is_origin = matches!(endpoint.scheme_str(), Some("http" | "https"))
        && endpoint.path() == "/"
        && endpoint.query().is_none();
    ensure!(is_origin, "--endpoint must be http://HOST[:PORT] or https://HOST[:PORT], not {endpoint}");
    let required = |name: &str| variable(name).with_context(|| format!("--endpoint needs {name} to be set"));
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    Ok(AdminClient {
        endpoint,
        region: region.unwrap_or_else(|| kodiak_proxy::s3::S3Settings::default().region),
        access_key: required("AWS_ACCESS_KEY_ID")?,
        secret_key: Secret::new(required("AWS_SECRET_ACCESS_KEY")?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_code_decides_whether_an_outage_is_suspected() {
        let describe = |code: &str, message: &str| {
            let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            describe_failure(&Uri::default(), StatusCode::SERVICE_UNAVAILABLE, body.as_bytes())
        };
        assert_eq!(describe("SlowDown", "Any wording."), "SlowDown: Any wording.");
        assert!(describe("ServiceUnavailable", "Not a rate limit.").contains("kodiak status"));
    }
}

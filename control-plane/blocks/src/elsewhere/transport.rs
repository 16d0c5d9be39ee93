//! The HTTP clients that carry an S3 store's requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use rustls::ClientConfig;

use super::Origin;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PROXY_VARIABLES: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];

/// Replaces the default client of `object_store`, which cannot take a certificate verifier.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: HttpClient,
}

impl Transport {
    pub(super) fn new(
        endpoint: &str,
        tls: &ClientConfig,
        origin: Origin,
        read_timeout: Option<Duration>,
    ) -> reqwest::Result<Transport> {
        let builder = || {
            let builder = reqwest::Client::builder()
                .tls_backend_preconfigured(tls.clone())
                .https_only(!endpoint.starts_with("http://"))
                .connect_timeout(CONNECT_TIMEOUT)
                .user_agent(concat!("kodiak/", env!("CARGO_PKG_VERSION")));
            match read_timeout {
                Some(timeout) => builder.read_timeout(timeout),
                None => builder,
            }
        };
        let mut client = HttpClient::new(builder().build()?);
        let is_set = |name| std::env::var(name).is_ok_and(|value| !value.is_empty());
        if origin == Origin::Remote && PROXY_VARIABLES.into_iter().any(is_set) {
            let direct = HttpClient::new(builder().no_proxy().build()?);
            client =
                HttpClient::new(DirectFirst { direct, proxied: client, needs_proxy: AtomicBool::new(false) });
        }
        Ok(Transport { client })
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.client.clone())
    }
}

/// Takes the route of imports and replication, which use no HTTP proxy.
///
/// Release 0.3.0 sent checkpoints through the proxy, so a site without a direct route may depend on it.
#[derive(Debug)]
struct DirectFirst {
    direct: HttpClient,
    proxied: HttpClient,
    /// Saves a connection timeout for each request, behind a firewall that drops packets.
    needs_proxy: AtomicBool,
}

impl DirectFirst {
    async fn through_proxy(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.proxied.execute(request).await;
        let has_succeeded = response.as_ref().is_ok_and(|response| response.status().is_success());
        self.needs_proxy.store(has_succeeded, Ordering::Relaxed);
        response
    }
}

#[async_trait]
impl HttpService for DirectFirst {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if self.needs_proxy.load(Ordering::Relaxed) {
            return self.through_proxy(request).await;
        }
        match self.direct.execute(request.clone()).await {
            Err(error) if matches!(error.kind(), HttpErrorKind::Connect | HttpErrorKind::Timeout) => {
                self.through_proxy(request).await.or(Err(error))
            }
            response => response,
        }
    }
}

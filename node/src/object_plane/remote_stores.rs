//! The S3 stores that buckets can be imported from or replicated to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use http_body_util::BodyExt;
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kodiak_listener::Trust;
use kodiak_proxy::http::ResponseBody;
use kodiak_proxy::s3::{Remote, Transport};
use kodiak_proxy::store::StoreError;
use rustls::ClientConfig;

use crate::config::settings::{RemoteSettings, Settings};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than servers usually keep an idle connection, because a write on a closed one is not repeated at once.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_IDLE: usize = 128;
/// Each item of user metadata is a header, and hyper's default is 100.
const MAX_HEADERS: usize = 1024;

impl RemoteSettings {
    fn tls(&self, scheme: &str) -> Result<ClientConfig> {
        let mut trust = Trust::new(self.ca_file.as_deref())?;
        if let Some(file) = &self.ca_file {
            ensure!(!trust.is_empty(), "{} has no PEM certificate", file.display());
        } else if scheme == "https" {
            trust.add_system();
            ensure!(!trust.is_empty(), "the system has no CA certificates: install them or name a file");
        }
        Ok(trust.client_config()?)
    }

    fn build(&self, name: &str) -> Result<Remote> {
        let url = self.url(name)?;
        let tls = self.tls(url.scheme()).with_context(|| format!("proxy.remote.{name}.ca_file"))?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(IDLE_TIMEOUT));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE)
            .http1_max_headers(MAX_HEADERS)
            .build(HttpsConnector::from((tcp, tls)));
        let transport = Arc::new(Http { client, origin: url.origin().ascii_serialization() });
        let mut remote = Remote::new(url.authority(), &self.access_key, self.secret_key.clone(), transport);
        if self.read_only {
            remote = remote.read_only();
        }
        if let Some(buckets) = &self.buckets {
            remote = remote.for_buckets(buckets.clone());
        }
        Ok(remote
            .in_region(&self.region)
            .for_accounts(self.accounts.clone())
            .with_max_backlog(self.max_backlog))
    }
}

/// Builds the remotes of a configuration. Nothing is contacted yet.
pub fn build(settings: &Settings) -> Result<BTreeMap<String, Remote>> {
    let sections = &settings.proxy.remotes;
    let mut remotes = BTreeMap::new();
    for (name, section) in sections {
        let mut remote = section.build(name)?;
        if let Some(checkpoint) = &settings.checkpoint
            && let Some(of_checkpoints) = sections.get(&checkpoint.remote)
            && of_checkpoints.url(&checkpoint.remote)? == section.url(name)?
        {
            remote = remote.with_checkpoints_in(&checkpoint.bucket);
        }
        remotes.insert(name.clone(), remote);
    }
    Ok(remotes)
}

/// Uses hyper directly, because reqwest would turn the key `a/../b` into `b`.
struct Http {
    client: Client<HttpsConnector<HttpConnector>, ResponseBody>,
    origin: String,
}

fn root_cause(error: impl Into<anyhow::Error>) -> String {
    let cause = error.into().root_cause().to_string();
    if cause.contains("UnknownIssuer") || cause.contains("CaUsedAsEndEntity") {
        return "its certificate is not trusted. Put the remote's certificate, or that of its CA, into the remote's ca_file".into();
    }
    cause
}

#[async_trait]
impl Transport for Http {
    async fn send(&self, mut request: Request<ResponseBody>) -> Result<Response<ResponseBody>, String> {
        *request.uri_mut() = format!("{}{}", self.origin, request.uri()).parse().map_err(root_cause)?;
        let response = self.client.request(request).await.map_err(root_cause)?;
        Ok(response
            .map(|body| body.map_err(|error| StoreError::Unavailable(root_cause(error))).boxed_unsync()))
    }
}

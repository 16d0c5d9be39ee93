//! HTTPS and trusted proxies for the client listeners: loading, renewal and SIGHUP.

mod authority;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_listener::{Listener, Tls, Transport};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::config::data;
use crate::config::settings::{Settings, TlsSettings};
use crate::config::tls_names;
use crate::operator;
use crate::output::{complain, tell};
use authority::Authority;

/// How often the certificate's expiry is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a certificate that is a symbolic link is checked for a new target.
const LINK_INTERVAL: Duration = Duration::from_secs(5);
/// From this many days before the certificate expires, each check logs a warning.
const WARNING_DAYS: i64 = 7;

const LOCAL_AUTHORITY: &str = r#"
[tls]
certificate = "tls/server.crt"
key = "tls/server.key"
ca_file = "tls/ca.crt"
# Kodiak issues and renews the certificate with this key. Remove the line to use your own certificate.
ca_key = "tls/ca.key"
"#;

/// Adds a `[tls]` section with a local authority to a data folder's configuration, unless it has the section.
pub fn enable(folder: &Path) -> Result<()> {
    let file = folder.join(data::CONFIG);
    let settings = Settings::load(&file)?;
    if settings.tls.is_some() {
        return Ok(());
    }
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    data::write_secret(&file, (text + LOCAL_AUTHORITY).as_bytes())?;
    let public_urls = tls_names::addresses(&settings).into_iter().filter_map(|address| address.public_url);
    for url in public_urls.filter(|url| url.starts_with("http://")) {
        complain(format_args!(
            "Warning: kodiak.toml has public_url = \"{url}\", but the listeners now use HTTPS."
        ));
    }
    if settings.cluster.folder.is_some() && !folder.join("tls/ca.crt").exists() {
        tell!(
            "This node creates its own certificate authority. To use it for the whole cluster, copy tls/ca.crt and \
             tls/ca.key to the other nodes' data directories and start them with --tls."
        );
    }
    Ok(())
}

/// Checks the files of `[tls]` without changing them.
pub fn check(settings: &Settings) -> Result<()> {
    match (Authority::configured(settings), &settings.tls) {
        (Some(authority), _) => authority.check(),
        (None, Some(tls)) => Ok(tls.load()?.check_dates()?),
        (None, None) => Ok(()),
    }
}

/// Loads the certificate, and starts the thread that renews it and handles SIGHUP.
pub fn start(settings: &Settings) -> Result<Transport> {
    // The thread has its own runtime, so that SIGHUP is already harmless while the devices are being opened.
    let runtime = operator::runtime()?;
    let hangups = runtime.block_on(async { signal(SignalKind::hangup()) }).context("cannot handle SIGHUP")?;
    let authority = Authority::configured(settings);
    authority.as_ref().map(Authority::renew).transpose().context("cannot issue the TLS certificate")?;
    let tls = settings.tls.as_ref().map(TlsSettings::load).transpose()?.map(Arc::new);
    let transport = Transport { tls: tls.clone(), proxies: settings.forwarding.proxies()? };
    if let Some((tls, section)) =
        tls.clone().zip(settings.tls.as_ref()).filter(|(_, it)| it.certificate.is_symlink())
    {
        runtime.spawn(follow_link(tls, section.certificate.clone()));
    }
    let thread = std::thread::Builder::new().name("certificates".into());
    thread
        .spawn(move || runtime.block_on(maintain(hangups, tls, authority)))
        .context("cannot start a thread")?;
    Ok(transport)
}

async fn maintain(mut hangups: Signal, tls: Option<Arc<Tls>>, authority: Option<Authority>) {
    loop {
        if let Some(tls) = &tls {
            report_expiry(tls);
        }
        let is_hangup = tokio::time::timeout(CHECK_INTERVAL, hangups.recv()).await.is_ok();
        let Some(tls) = &tls else { continue };
        let renewed = authority.as_ref().map_or(Ok(false), Authority::renew).unwrap_or_else(|error| {
            tracing::error!("cannot renew the TLS certificate: {error:#}");
            false
        });
        if is_hangup || renewed {
            match tls.reload() {
                Ok(()) => tracing::info!("reloaded the TLS certificate"),
                Err(error) => tracing::error!("keeping the previous TLS certificate: {error}"),
            }
        }
    }
}

/// Kubernetes updates a mounted Secret by changing a link, and sends no signal.
async fn follow_link(tls: Arc<Tls>, link: PathBuf) {
    let mut loaded = link.canonicalize().ok();
    let mut refused = None;
    loop {
        tokio::time::sleep(LINK_INTERVAL).await;
        let target = link.canonicalize().ok();
        if target == loaded {
            continue;
        }
        match tls.reload() {
            Ok(()) => {
                tracing::info!("reloaded the TLS certificate");
                report_expiry(&tls);
                loaded = target;
            }
            Err(error) if target != refused => {
                tracing::error!("keeping the previous TLS certificate: {error}");
                refused = target;
            }
            Err(_) => {}
        }
    }
}

fn report_expiry(tls: &Tls) {
    metrics::gauge!("kodiak_tls_certificate_expiry_timestamp").set(tls.expires() as f64);
    let days = (tls.expires() - time::OffsetDateTime::now_utc().unix_timestamp()) / 86_400;
    match tls.check_dates() {
        Err(error) => tracing::error!("clients will reject the TLS certificate: {error}"),
        Ok(()) if days < WARNING_DAYS => {
            tracing::warn!(days, "the TLS certificate expires soon. Replace it and send SIGHUP");
        }
        Ok(()) => {}
    }
}

/// Binds the client listener of a configuration section.
pub async fn bind(section: &str, address: SocketAddr, transport: &Transport) -> Result<Listener> {
    let socket = TcpListener::bind(address).await;
    let socket = socket.with_context(|| format!("cannot listen on {address} ({section}.listen)"))?;
    Ok(Listener::new(socket, transport.clone()))
}

/// With TLS, the client with which services call each other and the endpoints in the catalog.
pub fn service_client(settings: &Settings, transport: &Transport) -> Result<Option<reqwest::Client>> {
    let Some(tls) = &transport.tls else { return Ok(None) };
    // As without TLS, the authority of an external Keystone replaces the system's trust store.
    let external = settings.proxy.keystone.as_ref().and_then(|keystone| keystone.ca_file.as_deref());
    let authorities = Vec::from_iter(settings.ca_file().into_iter().chain(external));
    let config = tls.client_config(&authorities, external.is_none())?;
    let mut own: Vec<_> = tls_names::addresses(settings).iter().map(|address| address.listen.ip()).collect();
    own.extend(settings.cluster.address.map(IpAddr::V4));
    Ok(Some(kodiak_service::client::client_with_tls(config, &own)?))
}

/// A client with which a command calls the listeners of the running server.
pub fn command_client(settings: &Settings) -> Result<reqwest::Client> {
    // An error means that it is already installed.
    let _ = kodiak_listener::crypto_provider().install_default();
    let builder = reqwest::Client::builder().no_proxy();
    let builder = match &settings.tls {
        Some(tls) => {
            let authorities = Vec::from_iter(tls.ca_file.as_deref());
            builder.tls_backend_preconfigured(tls.load()?.client_config(&authorities, true)?)
        }
        None => builder.tls_certs_only([]),
    };
    Ok(builder.build()?)
}

/// A client for health checks on this machine. It sends no secret, and does not verify the certificate: a renewal or an
/// edit of `kodiak.toml` must not get a container killed.
pub fn probe_client() -> Result<reqwest::Client> {
    let _ = kodiak_listener::crypto_provider().install_default();
    Ok(reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .tls_danger_accept_invalid_certs(true)
        .build()?)
}

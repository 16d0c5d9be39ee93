//! Asking others over HTTP.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use kodiak_listener::Trust;
use reqwest::{ClientBuilder, NoProxy, Proxy};

use crate::error::{Error, Result};

/// How long another service has for one answer.
const PATIENCE: Duration = Duration::from_secs(10);

const USER_AGENT: &str = concat!("kodiak/", env!("CARGO_PKG_VERSION"));

/// Hosts that a proxy would take for its own.
const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

/// A client that trusts the authorities in a PEM file, or those that the system trusts. The file may also hold
/// a server's own certificate.
///
/// Requests carry tokens and passwords, so plain HTTP never goes through a proxy. HTTPS is tunnelled through
/// `https_proxy` or `all_proxy`, except to loopback and to the hosts in `no_proxy`.
pub fn client(authorities: Option<&Path>) -> Result<reqwest::Client> {
    let client = match authorities {
        // A system without certificates, as small containers are, still asks others over plain HTTP.
        None => builder().build().or_else(|error| {
            tracing::warn!(%error, "outgoing HTTPS is unavailable: failed to load system CA certificates");
            builder().tls_certs_only([]).build()
        }),
        Some(file) => {
            let trust = Trust::new(Some(file)).map_err(Error::internal)?;
            return client_with_tls(trust.client_config().map_err(Error::internal)?, &[]);
        }
    };
    client.map_err(Error::internal)
}

/// A client with its own TLS configuration, which also bypasses the HTTPS proxy for the addresses in `direct`.
pub fn client_with_tls(tls: rustls::ClientConfig, direct: &[IpAddr]) -> Result<reqwest::Client> {
    builder_bypassing(direct).tls_backend_preconfigured(tls).build().map_err(Error::internal)
}

fn builder() -> ClientBuilder {
    builder_bypassing(&[])
}

fn builder_bypassing(direct: &[IpAddr]) -> ClientBuilder {
    // Whoever was first has installed the same.
    let _ = kodiak_listener::crypto_provider().install_default();
    let builder = reqwest::Client::builder()
        .no_proxy()
        .timeout(PATIENCE)
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(USER_AGENT);
    match https_proxy(direct) {
        Some(proxy) => builder.proxy(proxy),
        None => builder,
    }
}

fn https_proxy(direct: &[IpAddr]) -> Option<Proxy> {
    let url = first_variable(&["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"])?;
    // The error is not logged: it can contain the proxy's password.
    let proxy = Proxy::https(url).inspect_err(|_| tracing::warn!("ignoring an invalid HTTPS proxy URL"));
    let excluded = first_variable(&["NO_PROXY", "no_proxy"]).unwrap_or_default();
    let direct: String = direct.iter().map(|address| format!(",{address}")).collect();
    Some(proxy.ok()?.no_proxy(NoProxy::from_string(&format!("{LOOPBACK}{direct},{excluded}"))))
}

fn first_variable(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;

    const TEST: &str = "client::tests::a_proxy_gets_only_tunnels_to_other_hosts";
    /// Marks the process that has the proxy variables. A test cannot safely change its own environment.
    const IS_CHILD: &str = "KODIAK_TEST_BEHIND_PROXY";

    /// A server that responds to everything with 204, and the request lines that it has received.
    async fn server() -> (SocketAddr, mpsc::UnboundedReceiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, (seen, received)) = (listener.local_addr().unwrap(), mpsc::unbounded_channel());
        tokio::spawn(async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let head = String::from_utf8_lossy(stream.fill_buf().await.unwrap());
                seen.send(head.lines().next().unwrap_or_default().to_owned()).unwrap();
                stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();
            }
        });
        (address, received)
    }

    async fn send_requests() {
        let (origin, _received) = server().await;
        let hosts = ["keystone.test", "excluded.test"];
        let client = hosts.iter().fold(builder(), |builder, host| builder.resolve(host, origin));
        let client = client.tls_certs_only([]).build().unwrap();
        for url in [format!("http://{origin}"), "http://keystone.test".into()] {
            assert_eq!(client.get(url).send().await.unwrap().status(), 204);
        }
        // Neither server speaks TLS. The parent checks where these went.
        for host in [&origin.to_string(), "excluded.test", "keystone.test"] {
            client.get(format!("https://{host}")).send().await.unwrap_err();
        }
    }

    #[tokio::test]
    async fn a_proxy_gets_only_tunnels_to_other_hosts() {
        if std::env::var_os(IS_CHILD).is_some() {
            return send_requests().await;
        }
        let (proxy, mut received) = server().await;
        let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", TEST]).env_clear().env(IS_CHILD, "1").env("no_proxy", "excluded.test");
        child.envs(["http_proxy", "https_proxy", "all_proxy"].map(|name| (name, format!("http://{proxy}"))));
        let output = child.output().await.unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        let requests: Vec<String> = std::iter::from_fn(|| received.try_recv().ok()).collect();
        assert_eq!(requests, ["CONNECT keystone.test:443 HTTP/1.1"]);
    }
}

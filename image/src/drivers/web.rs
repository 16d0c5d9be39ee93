//! Images on web servers: asks only addresses that anybody could ask, unless it is told otherwise.
//!
//! An address is judged when it is connected to, not when its name is looked up the first time: a name that means something
//! else a moment later gains nothing by that. Redirects are judged in the same way.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use http::header::{CONTENT_RANGE, RANGE};
use http::{HeaderMap, HeaderValue, StatusCode};
use kodiak_service::{Error, Result};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, Response, Url};

use crate::settings::ImportSettings;

/// Redirects of one download.
const REDIRECTS: usize = 5;
const PATIENCE: Duration = Duration::from_secs(10);

/// Bytes on their way in.
pub type Pieces = BoxStream<'static, Result<Bytes>>;

/// Fetches images.
pub struct Web {
    settings: Arc<ImportSettings>,
    client: OnceLock<Client>,
}

impl Web {
    pub fn new(settings: ImportSettings) -> Web {
        Web { settings: Arc::new(settings), client: OnceLock::new() }
    }

    /// Refuses what will never be fetched.
    pub async fn check(&self, address: &str) -> Result<()> {
        let refusal = || {
            Error::invalid(format!(
                "URI does not pass filtering: {address}. The node must be able to resolve its host, and [image.import] \
             must allow its address and port."
            ))
        };
        let url =
            Url::parse(address).ok().filter(|url| is_allowed(&self.settings, url)).ok_or_else(refusal)?;
        let (host, port) = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or(0));
        let host = host.trim_matches(['[', ']']);
        addresses(&self.settings, host, port).await.map(drop).map_err(|_| refusal())
    }

    /// The bytes behind an address.
    pub async fn fetch(&self, address: &str) -> Result<Pieces> {
        Ok(self.fetch_sized(address).await?.1)
    }

    /// Like [`Web::fetch`], with the size if the server reports it.
    pub async fn fetch_sized(&self, address: &str) -> Result<(Option<u64>, Pieces)> {
        self.check(address).await?;
        let response = self.ask(address, HeaderMap::new()).await?;
        Ok((response.content_length(), pieces(response)))
    }

    /// Some of the bytes behind an address, and how many there are in all.
    pub async fn read(&self, address: &str, range: Range<u64>) -> Result<(u64, Pieces)> {
        let wanted = format!("bytes={}-{}", range.start, range.end.saturating_sub(1));
        let wanted = HeaderValue::try_from(wanted).map_err(Error::internal)?;
        let response = self.ask(address, HeaderMap::from_iter([(RANGE, wanted)])).await?;
        // Who knows no ranges sends everything.
        let (size, before) = match response.status() {
            StatusCode::PARTIAL_CONTENT => (total(response.headers()), 0),
            _ => (response.content_length(), range.start),
        };
        let size = size.filter(|size| *size > 0);
        let size = size.ok_or_else(|| Error::invalid("The remote server reported no image size, or 0."))?;
        let length = range.end.min(size).saturating_sub(range.start);
        Ok((size, part(pieces(response), before, length)))
    }

    async fn ask(&self, address: &str, headers: HeaderMap) -> Result<Response> {
        let url = Url::parse(address).ok().filter(|url| is_allowed(&self.settings, url));
        let url = url.ok_or_else(|| Error::invalid("The image URL is invalid or not allowed."))?;
        let response = self.client()?.get(url).headers(headers).send().await.map_err(failed)?;
        if !response.status().is_success() {
            let message = format!("The server that hosts the image returned {}", response.status());
            let again = response.status().is_server_error();
            return Err(if again { Error::Unavailable(message) } else { Error::invalid(message) });
        }
        Ok(response)
    }

    fn client(&self) -> Result<&Client> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = self.connect()?;
        Ok(self.client.get_or_init(|| client))
    }

    fn connect(&self) -> Result<Client> {
        // Whoever was first has installed the same.
        let _ = kodiak_listener::crypto_provider().install_default();
        let settings = self.settings.clone();
        let redirects = Policy::custom(move |attempt| {
            if attempt.previous().len() > REDIRECTS {
                attempt.error("too many redirects")
            } else if is_allowed(&settings, attempt.url()) {
                attempt.follow()
            } else {
                attempt.error("redirected to a URL that is not allowed")
            }
        });
        let client = Client::builder()
            .connect_timeout(PATIENCE)
            .read_timeout(PATIENCE * 6)
            .no_proxy()
            .redirect(redirects)
            .dns_resolver(Arc::new(Resolver(self.settings.clone())))
            .user_agent(concat!("kodiak/", env!("CARGO_PKG_VERSION")));
        client.build().map_err(failed)
    }
}

fn pieces(response: Response) -> Pieces {
    response.bytes_stream().map(|piece| piece.map_err(failed)).boxed()
}

/// `bytes 0-9/100`
fn total(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_RANGE)?.to_str().ok()?.rsplit_once('/')?.1.parse().ok()
}

/// So many bytes, or all of a piece.
fn within(length: u64, piece: &Bytes) -> usize {
    usize::try_from(length).map_or(piece.len(), |length| length.min(piece.len()))
}

/// So many bytes after so many others. Ends with an error if there are fewer.
fn part(
    pieces: impl Stream<Item = Result<Bytes>> + Send + Unpin + 'static,
    before: u64,
    length: u64,
) -> Pieces {
    let pieces = stream::try_unfold((pieces, before, length), async |(mut pieces, mut before, left)| {
        if left == 0 {
            return Ok(None);
        }
        loop {
            let next = pieces.next().await;
            let mut piece = next.ok_or_else(|| Error::Unavailable("The image is truncated.".into()))??;
            let passed = within(before, &piece);
            piece.advance(passed);
            before -= passed as u64;
            piece.truncate(within(left, &piece));
            if !piece.is_empty() {
                let left = left - piece.len() as u64;
                return Ok(Some((piece, (pieces, before, left))));
            }
        }
    });
    pieces.boxed()
}

fn failed(error: reqwest::Error) -> Error {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    Error::Unavailable(format!("Failed to download the image: {cause}"))
}

/// Whether a URL may be asked as far as it says by itself where it leads. Names are judged by the [`Resolver`].
fn is_allowed(settings: &ImportSettings, url: &Url) -> bool {
    let port = url.port_or_known_default().unwrap_or(0);
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_public =
        host.parse().map_or(!host.is_empty(), |address| settings.private_addresses || is_public(address));
    matches!(url.scheme(), "http" | "https")
        && is_public
        && (settings.ports.is_empty() || settings.ports.contains(&port))
}

/// Looks names up, and knows only addresses that may be asked.
struct Resolver(Arc<ImportSettings>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let settings = self.0.clone();
        Box::pin(async move {
            let found = addresses(&settings, name.as_str(), 0).await?;
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

async fn addresses(settings: &ImportSettings, host: &str, port: u16) -> std::io::Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host((host, port)).await?;
    let found: Vec<_> = found.filter(|found| settings.private_addresses || is_public(found.ip())).collect();
    if found.is_empty() {
        return Err(std::io::Error::other("the host name does not resolve to a public address"));
    }
    Ok(found)
}

/// Whether everybody on the Internet means the same by an address.
fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => is_public_v6(address),
    }
}

fn is_public_v4(address: Ipv4Addr) -> bool {
    let [a, b, c, _] = address.octets();
    let is_special = match (a, b, c) {
        // This network, private, loopback, link-local.
        (0 | 10 | 127, ..) | (169, 254, _) | (172, 16..=31, _) | (192, 168, _) => true,
        // Of carriers, protocols, relays, benchmarks and documentation.
        (100, 64..=127, _) | (192, 0, 0 | 2) | (192, 88, 99) | (198, 18 | 19, _) => true,
        (198, 51, 100) | (203, 0, 113) => true,
        // Multicast, and what is reserved.
        (224.., ..) => true,
        _ => false,
    };
    !is_special
}

fn is_public_v6(address: Ipv6Addr) -> bool {
    let [a, b, ..] = address.segments();
    let embedded = |at: usize| {
        let octets = address.octets();
        Ipv4Addr::new(octets[at], octets[at + 1], octets[at + 2], octets[at + 3])
    };
    match (a, b) {
        // Addresses that lead to one of version 4.
        (0x64, 0xff9b) => is_public_v4(embedded(12)),
        (0x2002, _) => is_public_v4(embedded(2)),
        // Teredo, documentation and other special ones.
        (0x2001, 0..=0x1ff | 0xdb8) | (0x3fff, _) => false,
        // What has been given out at all. IPv4 in disguise is not among it.
        (0x2000..=0x3fff, _) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt;

    use super::*;

    #[test]
    fn only_public_addresses_are_public() {
        for address in [
            "127.0.0.1",
            "10.1.2.3",
            "169.254.169.254",
            "172.31.0.1",
            "192.168.0.1",
            "100.64.0.1",
            "0.0.0.0",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "fe80::1",
            "fd00::1",
            "::ffff:127.0.0.1",
            "64:ff9b::7f00:1",
            "2002:7f00:1::",
            "2001:db8::1",
            "ff02::1",
        ] {
            assert!(!is_public(address.parse().unwrap()), "{address}");
        }
        for address in ["1.1.1.1", "172.32.0.1", "192.169.0.1", "2606:4700::1111", "64:ff9b::101:101"] {
            assert!(is_public(address.parse().unwrap()), "{address}");
        }
    }

    #[tokio::test]
    async fn a_part_is_what_was_asked_for_or_an_error() {
        let read = async |before, length| {
            let pieces = ["ab", "", "cde", "f"].map(|piece| Ok(Bytes::from_static(piece.as_bytes())));
            let read: Result<Vec<Bytes>> = part(stream::iter(pieces), before, length).try_collect().await;
            read.map(|pieces| String::from_utf8(pieces.concat()).unwrap())
        };
        for (before, length, bytes) in [(0, 6, "abcdef"), (1, 3, "bcd"), (2, 1, "c"), (5, 1, "f"), (3, 0, "")]
        {
            assert_eq!(read(before, length).await.unwrap(), bytes);
        }
        assert!(read(5, 2).await.is_err());
    }

    #[tokio::test]
    async fn urls_that_lead_inside_are_refused_however_they_are_written() {
        let web = Web::new(ImportSettings::default());
        for url in [
            "http://127.0.0.1/x",
            "http://2130706433/",
            "http://0x7f.1/",
            "http://[::1]/",
            "http://[::ffff:10.0.0.1]/",
            "http://localhost/",
            "http://1.1.1.1:22/",
            "ftp://1.1.1.1/",
            "file:///etc/passwd",
            "nonsense",
        ] {
            assert!(matches!(web.check(url).await, Err(Error::Invalid(_))), "{url}");
        }
        assert!(web.check("http://1.1.1.1/image").await.is_ok());
        let inside = ImportSettings { private_addresses: true, ports: vec![], ..Default::default() };
        assert!(Web::new(inside).check("http://127.0.0.1:8000/x").await.is_ok());
    }
}

//! Identifies the client behind a trusted proxy, from `Forwarded` (RFC 7239) or `X-Forwarded-*`.
//!
//! Each proxy appends to these headers, so they are read from the right. Everything to the left of the first
//! untrusted address was written by the client and is never parsed.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::header::{CONTENT_TYPE, FORWARDED, HOST};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

const X_FOR: &str = "x-forwarded-for";
const X_PROTO: &str = "x-forwarded-proto";
const X_HOST: &str = "x-forwarded-host";
const X_PORT: &str = "x-forwarded-port";
/// Stands for a client whose address a proxy has withheld.
const UNKNOWN: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// The headers that the trusted proxies set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HeaderFamily {
    /// Either family. A request whose two families disagree is rejected, because the client wrote one of them.
    #[default]
    Auto,
    /// Only `Forwarded`.
    Forwarded,
    /// Only `X-Forwarded-For`, `-Proto`, `-Host` and `-Port`.
    XForwarded,
}

/// An entry in the list of trusted proxies cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an IP address or a network such as 10.0.0.0/8")]
pub struct InvalidNetwork(String);

/// Why the forwarding headers of a request cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardingError {
    /// A value that a trusted proxy passed on is malformed.
    #[error("The forwarding headers have an invalid {0}.")]
    Invalid(&'static str),
    /// See [`HeaderFamily::Auto`].
    #[error(
        "The Forwarded and X-Forwarded-* headers disagree. Set forwarding.headers to the family that the reverse \
         proxy sends."
    )]
    Conflict,
}

impl ForwardingError {
    /// A 400 response with the message as plain text.
    pub fn response(&self) -> Response<String> {
        let mut response = Response::new(format!("{self}\n"));
        *response.status_mut() = StatusCode::BAD_REQUEST;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        response
    }
}

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Client {
    /// The port is 0 behind a proxy. The IP address is `0.0.0.0` if the proxy withheld it.
    pub address: SocketAddr,
    /// Whether the client used HTTPS.
    pub secure: bool,
}

/// The networks of the reverse proxies whose forwarding headers are used. The default is none.
#[derive(Clone, Debug, Default)]
pub struct TrustedProxies {
    networks: Arc<[IpNet]>,
    family: HeaderFamily,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    direct: Client,
    /// Set only if this peer is one of them.
    proxies: Option<TrustedProxies>,
}

impl Peer {
    /// Describes a connection from `address`, which uses TLS if `secure` is set.
    pub fn new(address: SocketAddr, secure: bool, proxies: &TrustedProxies) -> Peer {
        // A listener on [::] reports IPv4 clients as ::ffff:a.b.c.d.
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        Peer {
            direct: Client { address, secure },
            proxies: proxies.contains(address.ip()).then(|| proxies.clone()),
        }
    }

    /// The TCP address.
    pub fn address(&self) -> SocketAddr {
        self.direct.address
    }

    /// Identifies the client of a request. Behind a trusted proxy, also restores the client's `Host` header.
    #[inline]
    pub fn client(&self, headers: &mut HeaderMap) -> Result<Client, ForwardingError> {
        let Some(proxies) = &self.proxies else { return Ok(self.direct) };
        let Origin { client, host } = proxies.origin(self.direct, headers)?;
        if let Some(host) = host {
            headers.insert(HOST, host);
        }
        Ok(client)
    }
}

/// The request as the outermost trusted proxy received it.
#[derive(PartialEq)]
struct Origin {
    client: Client,
    host: Option<HeaderValue>,
}

/// What one proxy reports.
#[derive(Default)]
struct Hop<'a> {
    address: Option<IpAddr>,
    scheme: Option<&'a str>,
    host: Option<&'a str>,
    port: Option<&'a str>,
}

impl TrustedProxies {
    /// Parses IP addresses and networks in CIDR notation.
    pub fn new(networks: &[String], family: HeaderFamily) -> Result<TrustedProxies, InvalidNetwork> {
        let parse = |text: &String| {
            let address = || text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
            text.parse::<IpNet>().or_else(|_| address()).map_err(|_| InvalidNetwork(text.clone()))
        };
        Ok(TrustedProxies { networks: networks.iter().map(parse).collect::<Result<_, _>>()?, family })
    }

    fn contains(&self, address: IpAddr) -> bool {
        address != UNKNOWN && self.networks.iter().any(|network| network.contains(&address))
    }

    fn origin(&self, direct: Client, headers: &HeaderMap) -> Result<Origin, ForwardingError> {
        let standard = || self.forwarded(headers)?.origin(direct, headers);
        let legacy = || self.x_forwarded(headers)?.origin(direct, headers);
        match self.family {
            HeaderFamily::Forwarded => standard(),
            HeaderFamily::XForwarded => legacy(),
            HeaderFamily::Auto if !headers.contains_key(FORWARDED) => legacy(),
            HeaderFamily::Auto => {
                let origin = standard()?;
                let has_both =
                    [X_FOR, X_PROTO, X_HOST, X_PORT].iter().any(|name| headers.contains_key(*name));
                if has_both && legacy()? != origin { Err(ForwardingError::Conflict) } else { Ok(origin) }
            }
        }
    }

    fn forwarded<'a>(&self, headers: &'a HeaderMap) -> Result<Hop<'a>, ForwardingError> {
        let mut hop = Hop::default();
        for element in from_right(headers, "forwarded") {
            let outer = Hop::parse(element?)?;
            // An inner proxy's scheme describes its own connection, so it never stands in for the client's.
            let is_inner = hop.address.is_some();
            let scheme = outer.scheme.or(is_inner.then_some("http"));
            let address = outer.address.or(is_inner.then_some(UNKNOWN));
            hop = Hop { address, scheme, host: outer.host.or(hop.host), port: None };
            if !hop.address.is_some_and(|address| self.contains(address)) {
                break;
            }
        }
        Ok(hop)
    }

    fn x_forwarded<'a>(&self, headers: &'a HeaderMap) -> Result<Hop<'a>, ForwardingError> {
        let mut address = None;
        for node in from_right(headers, X_FOR) {
            let outer = parse_node(node?);
            address = Some(outer);
            if !self.contains(outer) {
                break;
            }
        }
        // These lists do not line up with the addresses. Only their last value is known to come from a proxy.
        let last = |name| from_right(headers, name).next().transpose();
        Ok(Hop { address, scheme: last(X_PROTO)?, host: last(X_HOST)?, port: last(X_PORT)? })
    }
}

impl<'a> Hop<'a> {
    /// Parses one element of `Forwarded`. No value that matters contains a comma, a semicolon or an escape.
    fn parse(element: &'a str) -> Result<Hop<'a>, ForwardingError> {
        let invalid = || ForwardingError::Invalid("Forwarded element");
        let (mut hop, mut node) = (Hop::default(), None);
        for pair in element.split(';').map(str::trim).filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or_else(invalid)?;
            let value = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value);
            if name.contains(['"', '\\']) || value.contains(['"', '\\']) {
                return Err(invalid());
            }
            let field = match name.to_ascii_lowercase().as_str() {
                "for" => &mut node,
                "proto" => &mut hop.scheme,
                "host" => &mut hop.host,
                _ => continue,
            };
            if field.replace(value).is_some() {
                return Err(invalid());
            }
        }
        Ok(Hop { address: node.map(parse_node), ..hop })
    }

    fn origin(self, direct: Client, headers: &HeaderMap) -> Result<Origin, ForwardingError> {
        let secure = match self.scheme.map(str::to_ascii_lowercase).as_deref() {
            None => direct.secure,
            Some("https" | "wss") => true,
            Some("http" | "ws") => false,
            Some(_) => return Err(ForwardingError::Invalid("scheme")),
        };
        let address = self.address.map_or(direct.address, |address| SocketAddr::new(address, 0));
        Ok(Origin { client: Client { address, secure }, host: self.host(headers.get(HOST))? })
    }

    fn host(&self, received: Option<&HeaderValue>) -> Result<Option<HeaderValue>, ForwardingError> {
        let invalid = || ForwardingError::Invalid("host");
        let port =
            self.port.map(str::parse::<u16>).transpose().map_err(|_| ForwardingError::Invalid("port"))?;
        // Clients leave a default port out of the host that they sign.
        let port = port.filter(|port| ![80, 443].contains(port));
        let host = match (self.host, received) {
            (Some(host), _) => host,
            (None, Some(host)) if port.is_some() => host.to_str().map_err(|_| invalid())?,
            (None, _) => return Ok(received.cloned()),
        };
        let authority = host.parse::<Authority>().ok().filter(|_| !host.contains('@')).ok_or_else(invalid)?;
        let host = match port {
            Some(port) if authority.port().is_none() => format!("{host}:{port}"),
            _ => host.to_owned(),
        };
        HeaderValue::try_from(host).map(Some).map_err(|_| invalid())
    }
}

/// The items of a comma-separated header across all of its lines, last one first.
fn from_right<'a>(
    headers: &'a HeaderMap,
    name: &str,
) -> impl Iterator<Item = Result<&'a str, ForwardingError>> + use<'a> {
    let lines = headers.get_all(name).into_iter().rev();
    let items = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    let items = items.filter(|item| !item.is_empty());
    items.map(|item| str::from_utf8(item).map_err(|_| ForwardingError::Invalid("encoding")))
}

/// Parses an IP address with optional brackets and port. Anything else, such as `unknown`, is [`UNKNOWN`].
fn parse_node(node: &str) -> IpAddr {
    let host = match node.strip_prefix('[') {
        Some(rest) => rest.split_once(']'),
        None => node.split_once(':').filter(|(_, port)| !port.contains(':')),
    };
    host.map_or(node, |(host, _)| host).parse().map_or(UNKNOWN, |address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The client's address and URL, or the error, for header lines that arrive from `peer` over plain HTTP.
    fn resolve(family: HeaderFamily, peer: &str, lines: &str) -> String {
        let proxies = TrustedProxies::new(&["10.0.0.0/8".into(), "::1".into()], family).unwrap();
        let mut headers = HeaderMap::from_iter([(HOST, HeaderValue::from_static("inner"))]);
        for (name, value) in lines.lines().map(|line| line.split_once(": ").unwrap()) {
            let name = name.replace("x-", "x-forwarded-").parse::<http::HeaderName>().unwrap();
            headers.append(name, value.parse().unwrap());
        }
        match Peer::new(SocketAddr::new(peer.parse().unwrap(), 1), false, &proxies).client(&mut headers) {
            Ok(Client { address, secure }) => {
                let scheme = if secure { "https" } else { "http" };
                format!("{} {scheme}://{}", address.ip(), headers[HOST].to_str().unwrap())
            }
            Err(error) => format!("{error:?}"),
        }
    }

    fn check(family: HeaderFamily, cases: &[(&str, &str)]) {
        for (lines, expected) in cases {
            assert_eq!(resolve(family, "10.0.0.1", lines), *expected, "{lines}");
        }
    }

    #[test]
    fn only_trusted_peers_are_believed() {
        let lines = "x-for: 192.0.2.1\nx-proto: https\nx-host: outer";
        assert_eq!(resolve(HeaderFamily::Auto, "192.0.2.9", lines), "192.0.2.9 http://inner");
        for peer in ["10.1.2.3", "::ffff:10.1.2.3", "::1"] {
            assert_eq!(resolve(HeaderFamily::Auto, peer, lines), "192.0.2.1 https://outer");
        }
        assert!(TrustedProxies::new(&["proxy.example".into()], HeaderFamily::Auto).is_err());
    }

    #[test]
    fn x_forwarded_gives_the_rightmost_untrusted_hop() {
        let cases = [
            ("", "10.0.0.1 http://inner"),
            ("x-for: 192.0.2.66, 192.0.2.1, 10.0.0.2", "192.0.2.1 http://inner"),
            ("x-for: 192.0.2.66\nx-for: 192.0.2.1:4711", "192.0.2.1 http://inner"),
            ("x-for: 10.0.0.3, 10.0.0.2", "10.0.0.3 http://inner"),
            ("x-for: 192.0.2.66, unknown", "0.0.0.0 http://inner"),
            ("x-for: 2001:db8::1", "2001:db8::1 http://inner"),
            ("x-proto: https, http", "10.0.0.1 http://inner"),
            ("x-proto: HTTPS\nx-host: outer\nx-port: 8443", "10.0.0.1 https://outer:8443"),
            ("x-proto: https\nx-host: outer\nx-port: 443", "10.0.0.1 https://outer"),
            ("x-host: [::1]:81\nx-port: 82", "10.0.0.1 http://[::1]:81"),
            ("x-port: 82", "10.0.0.1 http://inner:82"),
            ("x-proto: gopher", "Invalid(\"scheme\")"),
            ("x-host: a/b", "Invalid(\"host\")"),
            ("x-host: a@b", "Invalid(\"host\")"),
            ("x-port: 70000", "Invalid(\"port\")"),
        ];
        check(HeaderFamily::Auto, &cases);
    }

    #[test]
    fn forwarded_gives_the_rightmost_untrusted_hop() {
        let invalid = "Invalid(\"Forwarded element\")";
        let cases = [
            ("forwarded: For=\"[2001:db8::1]:1\"; proto=https;host=\"o:1\";by=_p", "2001:db8::1 https://o:1"),
            ("forwarded: for=192.0.2.1;proto=https, for=10.0.0.2;proto=http", "192.0.2.1 https://inner"),
            ("forwarded: for=192.0.2.1, for=10.0.0.2;proto=https", "192.0.2.1 http://inner"),
            ("forwarded: for=192.0.2.66;proto=https;host=o, for=192.0.2.1", "192.0.2.1 http://inner"),
            ("forwarded: for=\"open, for=192.0.2.1", "192.0.2.1 http://inner"),
            ("forwarded: for=192.0.2.66, for=_hidden", "0.0.0.0 http://inner"),
            ("forwarded: for=192.0.2.1;host=\"a,for=192.0.2.66;x=\"", invalid),
            ("forwarded: for=192.0.2.1;for=192.0.2.66", invalid),
        ];
        check(HeaderFamily::Auto, &cases);
    }

    #[test]
    fn the_other_family_cannot_override_the_proxy() {
        let both = "forwarded: for=192.0.2.1\nx-for: 192.0.2.2";
        check(HeaderFamily::Forwarded, &[(both, "192.0.2.1 http://inner")]);
        check(HeaderFamily::XForwarded, &[(both, "192.0.2.2 http://inner")]);
        let cases = [
            (both, "Conflict"),
            ("forwarded: for=192.0.2.1\nx-for: 192.0.2.1\nx-proto: https", "Conflict"),
            ("forwarded: for=192.0.2.1;host=outer\nx-for: 192.0.2.1", "Conflict"),
            ("forwarded: for=192.0.2.1;host=inner\nx-for: 192.0.2.1", "192.0.2.1 http://inner"),
        ];
        check(HeaderFamily::Auto, &cases);
    }
}

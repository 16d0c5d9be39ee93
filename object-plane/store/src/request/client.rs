//! The client behind a request.

use std::net::{IpAddr, Ipv4Addr};

use http::Extensions;

/// Where a request came from. Behind a trusted proxy, this describes the client's connection to that proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Client {
    pub address: IpAddr,
    /// Whether the client used HTTPS.
    pub secure: bool,
}

impl Client {
    /// Reads the extension that the listener or the front end has added to the request.
    pub fn of(extensions: &Extensions) -> Client {
        let unknown = Client { address: Ipv4Addr::UNSPECIFIED.into(), secure: false };
        extensions.get().copied().unwrap_or(unknown)
    }

    /// The scheme for URLs that are returned to the client.
    pub fn scheme(self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }

    /// Describes a plain connection from `address`, unless the listener has already described the client.
    pub fn default_to(extensions: &mut Extensions, address: IpAddr) {
        extensions.get_or_insert(Client { address, secure: false });
    }
}

//! Carries a browser's address from the dashboard to the APIs. It is audited, and policies see it as `aws:SourceIp`.

use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::UNIX_EPOCH;

use http::{HeaderMap, HeaderName};

/// Holds `ADDRESS SECONDS MAC`.
pub static HEADER: HeaderName = HeaderName::from_static("x-kodiak-browser");
/// Seconds for which a value is accepted.
const LIFETIME: u64 = 300;

static KEY: OnceLock<[u8; 32]> = OnceLock::new();

/// Derives the signing key from a secret that all nodes share. Only the first call counts.
pub fn set_secret(secret: &[u8]) {
    let _ = KEY.set(blake3::derive_key("kodiak audit browser address", secret));
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// The value of [`HEADER`] for a request on behalf of this browser.
pub fn sign(address: IpAddr) -> Option<String> {
    sign_at(address, now())
}

fn sign_at(address: IpAddr, seconds: u64) -> Option<String> {
    let claim = format!("{address} {seconds}");
    Some(format!("{claim} {}", blake3::keyed_hash(KEY.get()?, claim.as_bytes())))
}

/// The address in [`HEADER`], if a node of this cloud has signed it recently.
pub fn verify(headers: &HeaderMap) -> Option<IpAddr> {
    let (claim, mac) = headers.get(&HEADER)?.to_str().ok()?.rsplit_once(' ')?;
    let (address, seconds) = claim.split_once(' ')?;
    // Hashes are compared in constant time.
    let is_signed = blake3::Hash::from_hex(mac).ok()? == blake3::keyed_hash(KEY.get()?, claim.as_bytes());
    (is_signed && now().abs_diff(seconds.parse().ok()?) <= LIFETIME).then(|| address.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_unchanged_value_is_accepted() {
        set_secret(b"secret");
        let read = |value: String| verify(&HeaderMap::from_iter([(HEADER.clone(), value.parse().unwrap())]));
        let address = "192.0.2.1".parse().unwrap();
        assert_eq!(read(sign(address).unwrap()), Some(address));
        assert_eq!(read(sign(address).unwrap().replace("2.1 ", "2.2 ")), None);
        assert_eq!(read(sign_at(address, now() - 2 * LIFETIME).unwrap()), None);
    }
}

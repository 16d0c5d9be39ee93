//! The cryptography behind every TLS connection of Kodiak.

use rustls::crypto::CryptoProvider;

/// The algorithms of `ring`, which have no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "aws-lc-rs would add a second, large C library to the first build and the image"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

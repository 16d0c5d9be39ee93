//! The encryption of a recovery kit.
//!
//! | bytes | content |
//! | --- | --- |
//! | 22 | `kodiak recovery kit 1` and a newline |
//! | 16 | salt for Argon2id with 64 MiB, three passes and one lane |
//! | 24 | nonce |
//! | the rest | JSON, encrypted with XChaCha20-Poly1305 |

use anyhow::{Context, Result, anyhow, ensure};
use argon2::{Algorithm, Argon2, Params, Version};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead, KeyInit};

const MAGIC: &[u8] = b"kodiak recovery kit 1\n";
const DAMAGED: &str = "the passphrase is wrong, or the file is damaged";

fn cipher(passphrase: &str, salt: &[u8; 16]) -> Result<XChaCha20Poly1305> {
    let mut key = [0; 32];
    Params::new(64 << 10, 3, 1, None)
        .and_then(|costs| {
            Argon2::new(Algorithm::Argon2id, Version::V0x13, costs).hash_password_into(
                passphrase.as_bytes(),
                salt,
                &mut key,
            )
        })
        .map_err(|error| anyhow!("cannot derive a key from the passphrase: {error}"))?;
    Ok(XChaCha20Poly1305::new(&key.into()))
}

pub fn encrypt(passphrase: &str, content: &[u8]) -> Result<Vec<u8>> {
    let (salt, nonce): ([u8; 16], [u8; 24]) = (rand::random(), rand::random());
    let text =
        cipher(passphrase, &salt)?.encrypt(&nonce.into(), content).ok().context("cannot encrypt the kit")?;
    Ok([MAGIC, &salt, &nonce, &text].concat())
}

pub fn decrypt(passphrase: &str, file: &[u8]) -> Result<Vec<u8>> {
    ensure!(file.starts_with(MAGIC), "it is not a recovery kit, or a newer release has written it");
    let (salt, rest) = file[MAGIC.len()..].split_first_chunk().context(DAMAGED)?;
    let (nonce, text) = rest.split_first_chunk::<24>().context(DAMAGED)?;
    cipher(passphrase, salt)?.decrypt(&(*nonce).into(), text).ok().context(DAMAGED)
}

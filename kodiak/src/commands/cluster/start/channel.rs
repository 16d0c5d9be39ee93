//! One request and one response between nodes that share only a secret.
//!
//! Each side sends 32 random bytes. The key of the connection is the SHA-256 of both and the secret, so a recorded
//! message is useless in any other connection. A message is JSON, encrypted with XChaCha20-Poly1305, and ends with its
//! side of the connection. The nonce is the direction.

use anyhow::{Context, Result};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead, KeyInit};
use kodiak_auth::Secret;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MAX_MESSAGE: u64 = 128 << 10;

/// The end of a connection.
#[derive(Clone, Copy)]
pub enum Side {
    Client = 0,
    Server = 1,
}

pub struct Channel {
    stream: TcpStream,
    cipher: XChaCha20Poly1305,
    side: Side,
}

impl Channel {
    pub async fn open(mut stream: TcpStream, side: Side, secret: &Secret) -> Result<Channel> {
        let mut salts: [[u8; 32]; 2] = rand::random();
        stream.write_all(&salts[side as usize]).await?;
        stream.read_exact(&mut salts[1 - side as usize]).await?;
        let key: [u8; 32] = Sha256::digest(
            [b"kodiak discovery 1", salts.as_flattened(), secret.expose().as_bytes()].concat(),
        )
        .into();
        Ok(Channel { stream, cipher: XChaCha20Poly1305::new(&key.into()), side })
    }

    /// Sends this side's only message.
    pub async fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let encrypted = self.cipher.encrypt(&[self.side as u8; 24].into(), &serde_json::to_vec(message)?[..]);
        self.stream.write_all(&encrypted.ok().context("cannot encrypt the message")?).await?;
        Ok(self.stream.shutdown().await?)
    }

    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut bytes = Vec::new();
        (&mut self.stream).take(MAX_MESSAGE).read_to_end(&mut bytes).await?;
        let text = self.cipher.decrypt(&[1 - self.side as u8; 24].into(), &bytes[..]).ok();
        Ok(serde_json::from_slice(
            &text.context("no valid response: check that KODIAK_CLUSTER_SECRET is the same")?,
        )?)
    }
}

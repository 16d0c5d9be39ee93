//! How a node talks to its address helper: lines of JSON on a Unix socket, with one response to each order.

use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::election::LEASE;
use crate::config::data;

const MAX_LINE: u64 = 4096;
const NOT_RUNNING: &str =
    "its address helper is not running (kodiak-address.service, or `kodiak address serve`)";
const SILENT: &str = "its address helper does not respond";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Order {
    pub ip: Ipv4Addr,
    /// How long to hold the address. With `None`, the helper removes it, and only checks that it could add it.
    pub lease: Option<Duration>,
}

/// The helper's response. A reason is a clause about the node, for `kodiak status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Standby,
    Holding,
    /// Another machine uses the address.
    Conflict(String),
    /// This machine cannot take the address.
    Unable(String),
}

/// The socket is abstract, so that the helper can start before the data directory exists and needs no write access.
/// Any user can reach it, so both sides check the other's user.
pub fn socket_name(folder: &Path) -> String {
    let digest = Sha256::digest(data::resolve(folder).as_os_str().as_bytes());
    format!("\0kodiak-address-{}", hex::encode(&digest[..16]))
}

/// Either end of a connection.
pub struct Channel(BufReader<UnixStream>);

impl Channel {
    /// Fails unless the other end runs as root, as this user or as `trusted_user`.
    pub fn new(stream: UnixStream, trusted_user: Option<u32>) -> Result<Channel> {
        let user = stream.peer_cred()?.uid();
        ensure!(
            user == 0 || user == rustix::process::geteuid().as_raw() || Some(user) == trusted_user,
            "user {user}, who is neither root nor the node's user, is on the socket of the address helper"
        );
        Ok(Channel(BufReader::new(stream)))
    }

    pub async fn write(&mut self, message: impl Serialize) -> Result<()> {
        let line = serde_json::to_string(&message)? + "\n";
        Ok(self.0.get_mut().write_all(line.as_bytes()).await?)
    }

    /// The channel is unusable after an error, or if the future is dropped.
    pub async fn read<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut line = String::new();
        (&mut self.0).take(MAX_LINE).read_line(&mut line).await?;
        Ok(serde_json::from_str(&line)?)
    }
}

/// The node's end. It connects again after any failure.
pub struct HelperClient<'a> {
    socket_name: &'a str,
    channel: Option<Channel>,
}

impl<'a> HelperClient<'a> {
    pub fn new(socket_name: &'a str) -> HelperClient<'a> {
        HelperClient { socket_name, channel: None }
    }

    pub async fn send(&mut self, order: Order) -> Status {
        match timeout(LEASE, self.exchange(order)).await {
            Ok(Ok(status)) => status,
            Ok(Err(error)) => Status::Unable(error.to_string()),
            Err(_) => Status::Unable(SILENT.into()),
        }
    }

    async fn exchange(&mut self, order: Order) -> Result<Status> {
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => Channel::new(UnixStream::connect(self.socket_name).await.context(NOT_RUNNING)?, None)?,
        };
        channel.write(order).await.context(SILENT)?;
        let status = channel.read().await.context(SILENT)?;
        self.channel = Some(channel);
        Ok(status)
    }
}

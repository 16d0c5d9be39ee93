//! The messages between two hosts on `Endpoint::Disks`.
//!
//! A message is a length of 4 bytes, big-endian, and that many bytes of JSON: `{"Ok": ...}`, or `{"Err": ...}` to
//! end the exchange with a reason. `files` defines what follows the header of a file.
//!
//! | Migration | The dialling host sends | The other host responds |
//! | --- | --- | --- |
//! | cold | [`Fetch`] | the console log, then each file |
//! | live | [`Offer`] | `null` |
//! | live | the config drive and the UEFI variables | `null`, once libvirt can begin |
//! | live | the console log, once the guest has left | `null`, once the guest continues |

use std::time::Duration;

use kodiak_service::{Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::super::Driver;
use super::super::error::fault;
use super::cpu::HostCpu;
use super::files::Part;
use crate::tunnel::ByteStream;

/// Holds a domain's XML, and a console log of which every byte is escaped.
const MAX_MESSAGE_BYTES: u32 = 1 << 20;
const MAX_REASON_CHARS: usize = 500;
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Opening {
    Fetch(Fetch),
    Offer(Offer),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Fetch {
    pub epoch: i64,
    pub generation: i64,
    pub parts: Vec<Part>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Offer {
    pub driver: Driver,
    /// Identifies the model and the features of the source's CPU.
    pub host_cpu: String,
    /// The same in full. An earlier release does not send it.
    pub cpu: Option<HostCpu>,
    pub domain_xml: String,
    pub paused: bool,
    pub console_log: String,
}

#[derive(Serialize, Deserialize)]
struct Refusal {
    transient: bool,
    reason: String,
}

/// The other host. Every read and write has a timeout, except in `wait`.
pub struct Peer {
    stream: ByteStream,
    /// Whether the other host expects a message next, and not the data of a file.
    pub between_files: bool,
}

fn cut(cause: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("The connection to the other host of the migration failed: {cause}."))
}

pub fn malformed(problem: impl std::fmt::Display) -> Error {
    fault(format!("The other host of the migration sent {problem}. Check that both run the same version."))
}

impl Peer {
    pub fn new(stream: ByteStream) -> Peer {
        Peer { stream, between_files: true }
    }

    pub async fn read(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        tokio::time::timeout(IDLE_TIMEOUT, self.stream.read_exact(&mut bytes))
            .await
            .map_err(cut)?
            .map_err(cut)?;
        Ok(bytes)
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let write = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        tokio::time::timeout(IDLE_TIMEOUT, write).await.map_err(cut)?.map_err(cut)
    }

    pub async fn send<T: Serialize + Sync>(&mut self, message: &T) -> Result<()> {
        self.send_result(Ok(message)).await
    }

    async fn send_result<T: Serialize + Sync>(&mut self, message: Result<&T, Refusal>) -> Result<()> {
        let json = serde_json::to_vec(&message).map_err(Error::internal)?;
        self.write(&[&(json.len() as u32).to_be_bytes()[..], &json].concat()).await
    }

    /// Tells the other host why the exchange ends, if it still listens.
    pub async fn refuse(&mut self, error: &Error) {
        if self.between_files {
            let refusal =
                Refusal { transient: matches!(error, Error::Unavailable(_)), reason: error.to_string() };
            let _ = tokio::time::timeout(REFUSAL_TIMEOUT, self.send_result::<()>(Err(refusal))).await;
        }
    }

    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        tokio::time::timeout(IDLE_TIMEOUT, self.wait()).await.map_err(cut)?
    }

    /// Receives a message that may take as long as the migration.
    pub async fn wait<T: DeserializeOwned>(&mut self) -> Result<T> {
        let length = self.stream.read_u32().await.map_err(cut)?;
        if length > MAX_MESSAGE_BYTES {
            return Err(malformed(format!("a message of {length} bytes")));
        }
        let message: Result<T, Refusal> = serde_json::from_slice(&self.read(length as usize).await?)
            .map_err(|_| malformed("an unexpected message"))?;
        message.map_err(|Refusal { transient, reason }| {
            let reason: String = reason.chars().filter(|c| !c.is_control()).take(MAX_REASON_CHARS).collect();
            let reason = format!("The other host of the migration refused: {reason}");
            if transient { Error::Unavailable(reason) } else { Error::Conflict(reason) }
        })
    }
}

//! Stands between the source's libvirtd and the target's.
//!
//! A client of libvirtd can read and write any file that libvirtd can. So the target passes only the calls of a
//! peer-to-peer migration, and replaces their arguments with its own. Only libvirt's cookie comes from the source.
//!
//! libvirt's RPC is XDR. A message has its length, a header of six numbers (program, version, procedure, type,
//! serial, status) and the arguments. See `src/remote/remote_protocol.x` in libvirt.

use std::sync::Weak;

use kodiak_service::{Error, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

use super::super::commands::Operation;
use super::super::error::from_host;
use super::super::{libvirt_mode, uri_path};
use super::Channel;
use super::wire::malformed;
use crate::model::guest::ServerId;

const REMOTE_PROGRAM: u32 = 0x2000_8086;
const KEEPALIVE_PROGRAM: u32 = 0x6b65_6570;
const CALL: u32 = 0;
const MESSAGE: u32 = 2;
const OPEN: u32 = 1;
const CLOSE: u32 = 2;
const SUPPORTS_FEATURE: u32 = 60;
const AUTH_LIST: u32 = 66;
const PREPARE: u32 = 303;
const FINISH: u32 = 306;
const REGISTER_CLOSE_CALLBACK: u32 = 360;
const UNREGISTER_CLOSE_CALLBACK: u32 = 361;
const HEADER_BYTES: usize = 24;
const MAX_MESSAGE_BYTES: u32 = 1 << 20;

/// The types of libvirt's typed parameters.
const STRING: u32 = 7;
const EIGHT_BYTE_TYPES: [u32; 3] = [3, 4, 5];

/// `VIR_MIGRATE_LIVE`, `VIR_MIGRATE_PEER2PEER` and `VIR_MIGRATE_PAUSED`.
const FLAGS: u32 = 1 | 2 | 32;
/// `VIR_MIGRATE_NON_SHARED_INC`: copy an overlay without its image.
const COPY_DISKS: u32 = 128;

/// The arguments of a migration, with the paths of one host.
pub struct MigrationCall {
    pub libvirt_uri: String,
    pub memory_uri: String,
    pub disks_uri: String,
    /// libvirt's names for the disks to copy.
    pub disks: Vec<String>,
}

impl MigrationCall {
    pub fn flags(&self) -> u32 {
        if self.disks.is_empty() { FLAGS } else { FLAGS | COPY_DISKS }
    }
}

/// What the target tells its libvirtd about an incoming guest.
pub struct Arrival {
    pub id: ServerId,
    pub driver_uri: String,
    pub domain_xml: String,
    pub call: MigrationCall,
}

impl Operation<'_> {
    pub(super) fn migration_call(&self) -> Result<MigrationCall> {
        let host = &self.hypervisor.host;
        let path = |channel: Channel| {
            let socket = host.shared_socket(&channel.socket_name(&self.guest.id));
            socket.map(|socket| uri_path(&socket.inside)).map_err(from_host)
        };
        Ok(MigrationCall {
            libvirt_uri: format!("qemu+unix:///{}?socket={}", libvirt_mode(host), path(Channel::Libvirt)?),
            memory_uri: format!("unix://{}", path(Channel::Memory)?),
            disks_uri: format!("unix://{}", path(Channel::Disks)?),
            disks: self.definition()?.local_targets()?,
        })
    }
}

/// Relays until either side closes, the source makes another call, or the offer has ended.
pub async fn relay(source: DuplexStream, mut libvirtd: UnixStream, arrival: &Weak<Arrival>) -> Result<()> {
    let (calls, mut to_source) = tokio::io::split(source);
    let (mut replies, to_libvirtd) = libvirtd.split();
    tokio::select! {
        passed = pass_calls(calls, to_libvirtd, arrival) => passed,
        _ = tokio::io::copy(&mut replies, &mut to_source) => Ok(()),
    }
}

async fn pass_calls(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    arrival: &Weak<Arrival>,
) -> Result<()> {
    let cut =
        |error| Error::Unavailable(format!("The connection between the libvirt daemons failed: {error}."));
    while let Ok(length) = from.read_u32().await {
        // The length counts its own four bytes.
        if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
            return Err(malformed(format!("a libvirt call of {length} bytes")));
        }
        let mut message = vec![0; length as usize - 4];
        from.read_exact(&mut message).await.map_err(cut)?;
        let Some(arrival) = arrival.upgrade() else { break };
        let message = rewrite(&message, &arrival)?;
        to.write_all(&[&(message.len() as u32 + 4).to_be_bytes()[..], &message].concat())
            .await
            .map_err(cut)?;
    }
    Ok(())
}

fn rewrite(message: &[u8], arrival: &Arrival) -> Result<Vec<u8>> {
    let mut reader = Reader(message);
    let mut out = Writer(reader.take(HEADER_BYTES)?.to_vec());
    let mut header = Reader(message);
    let [program, _version, procedure, kind] =
        [header.number()?, header.number()?, header.number()?, header.number()?];
    match (program, kind, procedure) {
        (KEEPALIVE_PROGRAM, MESSAGE, _)
        | (REMOTE_PROGRAM, CALL, CLOSE | AUTH_LIST | REGISTER_CLOSE_CALLBACK | UNREGISTER_CLOSE_CALLBACK) => {
        }
        (REMOTE_PROGRAM, CALL, SUPPORTS_FEATURE) => out.number(reader.number()?),
        (REMOTE_PROGRAM, CALL, OPEN) => {
            // An optional name, and flags.
            out.number(1);
            out.bytes(arrival.driver_uri.as_bytes());
            out.number(0);
        }
        (REMOTE_PROGRAM, CALL, PREPARE | FINISH) => {
            reader.skip_parameters()?;
            out.parameters(arrival);
            out.bytes(reader.bytes()?);
            reader.number()?;
            out.number(arrival.call.flags());
            if procedure == FINISH {
                // Whether the source has cancelled.
                out.number(reader.number()?);
            }
        }
        _ => {
            return Err(malformed(format!(
                "libvirt call {procedure} of program {program:#x}, which is not allowed"
            )));
        }
    }
    Ok(out.0)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let (taken, rest) =
            self.0.split_at_checked(length).ok_or_else(|| malformed("a truncated libvirt call"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn number(&mut self) -> Result<u32> {
        Ok(self.take(4)?.iter().fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.number()? as usize;
        Ok(&self.take(length.next_multiple_of(4))?[..length])
    }

    fn skip_parameters(&mut self) -> Result<()> {
        for _ in 0..self.number()? {
            self.bytes()?;
            match self.number()? {
                STRING => self.bytes()?,
                kind => self.take(if EIGHT_BYTE_TYPES.contains(&kind) { 8 } else { 4 })?,
            };
        }
        Ok(())
    }
}

struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, number: u32) {
        self.0.extend(number.to_be_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u32);
        self.0.extend(bytes);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    fn parameters(&mut self, arrival: &Arrival) {
        let call = &arrival.call;
        let mut parameters = vec![
            ("destination_name", &*arrival.id),
            ("destination_xml", arrival.domain_xml.as_str()),
            ("migrate_uri", call.memory_uri.as_str()),
        ];
        parameters.extend((!call.disks.is_empty()).then_some(("disks_uri", call.disks_uri.as_str())));
        parameters.extend(call.disks.iter().map(|disk| ("migrate_disks", disk.as_str())));
        self.number(parameters.len() as u32);
        for (name, value) in parameters {
            self.bytes(name.as_bytes());
            self.number(STRING);
            self.bytes(value.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrival(host: &str, disks: &[&str]) -> Arrival {
        let call = MigrationCall {
            libvirt_uri: String::new(),
            memory_uri: format!("unix:///{host}/memory"),
            disks_uri: format!("unix:///{host}/disks"),
            disks: disks.iter().map(|disk| disk.to_string()).collect(),
        };
        Arrival {
            id: host.into(),
            driver_uri: "qemu:///system".into(),
            domain_xml: format!("<{host}/>"),
            call,
        }
    }

    fn call(procedure: u32) -> Writer {
        Writer([REMOTE_PROGRAM, 1, procedure, CALL, 9, 0].map(u32::to_be_bytes).concat())
    }

    fn finish(arrival: &Arrival, flags: u32) -> Vec<u8> {
        let mut message = call(FINISH);
        message.parameters(arrival);
        message.bytes(b"cookie");
        message.number(flags);
        message.number(1);
        message.0
    }

    #[test]
    fn only_the_cookie_and_the_outcome_come_from_the_source() {
        let (sent, own) = (finish(&arrival("source", &["vda", "vdc"]), !0), arrival("own", &["vda"]));
        assert_eq!(rewrite(&sent, &own).unwrap(), finish(&own, 0xa3));
        assert!((0..sent.len()).all(|length| rewrite(&sent[..length], &own).is_err()));
    }

    #[test]
    fn calls_that_are_no_part_of_a_migration_are_refused() {
        let is_passed = |procedure: &u32| {
            let mut message = call(*procedure);
            message.0.extend([0; 16]);
            rewrite(&message.0, &arrival("own", &[])).is_ok()
        };
        assert_eq!((0..1000).filter(is_passed).collect::<Vec<_>>(), [1, 2, 60, 66, 303, 306, 360, 361]);
    }
}

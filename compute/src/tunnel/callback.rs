//! Reaches an endpoint of a host, which accepts no connections, by making the host dial back.

use std::collections::HashMap;

use kodiak_service::{Error, Result};
use kodiak_tunnel::BUFFER;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{ByteStream, Endpoint, Request};
use crate::Compute;

/// The call-backs that this process waits for, by ticket.
#[derive(Default)]
pub struct Callbacks(Mutex<HashMap<String, Waiting>>);

struct Waiting {
    host: String,
    caller: oneshot::Sender<ByteStream>,
}

/// A ticket that one host can use once, until this is dropped.
pub struct Expected<'a> {
    callbacks: &'a Callbacks,
    pub ticket: String,
    arrival: oneshot::Receiver<ByteStream>,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.callbacks.0.lock().remove(&self.ticket);
    }
}

impl Callbacks {
    pub fn expect(&self, host: &str) -> Expected<'_> {
        let (ticket, (caller, arrival)) = (hex::encode(rand::random::<[u8; 24]>()), oneshot::channel());
        self.0.lock().insert(ticket.clone(), Waiting { host: host.into(), caller });
        Expected { callbacks: self, ticket, arrival }
    }

    /// Connects a host that presents a ticket with the caller that waits for it.
    pub fn redeem(&self, host: &str, ticket: &str) -> Result<ByteStream> {
        let refused =
            || Error::Refused(format!("Host {host} sent a call-back that is used, late or not its own."));
        let mut all = self.0.lock();
        let is_own = all.get(ticket).is_some_and(|waiting| waiting.host == host);
        let waiting = is_own.then(|| all.remove(ticket)).flatten().ok_or_else(refused)?;
        let (near, far) = tokio::io::duplex(BUFFER);
        waiting.caller.send(Box::new(far)).map_err(|_| refused())?;
        Ok(Box::new(near))
    }
}

impl Compute {
    /// Connects to an endpoint of any host. The caller has authorized it.
    pub(crate) async fn connect_to_host(&self, host: &str, endpoint: Endpoint) -> Result<ByteStream> {
        if let Some(hypervisor) = self.local_hypervisor().filter(|_| host == self.settings.host) {
            return hypervisor.accept(&endpoint).await;
        }
        let gateway = self.tunnels.address.get().cloned().ok_or_else(|| {
            Error::Unavailable(format!(
                "Cannot reach host {host}, because this node has no gateway. Set compute.hosts.listen on it."
            ))
        })?;
        let mut expected = self.tunnels.callbacks.expect(host);
        let request = Request::DialBack { gateway, ticket: expected.ticket.clone(), endpoint };
        let called = self.call_host(host, request).await;
        // A host dials before it responds. If its job ran twice, the second run failed on the used ticket.
        expected.arrival.try_recv().or_else(|_| {
            called?;
            Err(Error::Unavailable(format!("Host {host} did not connect to the gateway.")))
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_ticket_admits_one_host_once_while_the_caller_waits() {
        let callbacks = Callbacks::default();
        let mut expected = callbacks.expect("a");
        assert!(callbacks.redeem("b", &expected.ticket).is_err() && callbacks.redeem("a", "").is_err());
        callbacks.redeem("a", &expected.ticket).unwrap().write_u8(7).await.unwrap();
        assert_eq!(expected.arrival.try_recv().unwrap().read_u8().await.unwrap(), 7);
        assert!(callbacks.redeem("a", &expected.ticket).is_err());
        let late = callbacks.expect("a").ticket.clone();
        assert!(callbacks.redeem("a", &late).is_err() && callbacks.0.lock().is_empty());
    }
}

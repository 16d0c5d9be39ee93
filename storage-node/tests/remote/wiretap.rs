//! Who sits on the wire between two members can neither repeat nor change what they say.

use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::remote::RemoteNode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::machine::{CLUSTER, Machines, ask, patient};

/// A connection of which both ends are in a stranger's hands.
struct Tap {
    machines: Machines,
    remote: Arc<RemoteNode>,
    client: TcpStream,
    server: TcpStream,
}

impl Tap {
    /// Lets the handshake and one call through; also all that the client has sent for them.
    async fn begin() -> (Tap, Vec<u8>) {
        let machines = Machines::start().await;
        // Each call that the server understands tells its view, which stays at 0, of a newer map.
        machines.server.gate().adopt(1, async || Ok::<(), ()>(())).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, config) =
            (listener.local_addr().unwrap(), machines.authority.node("n1", CLUSTER).client());
        let remote = RemoteNode::new(machines.client.clone(), "n2", &address.to_string(), &config, patient());
        let call = call(&remote);
        let client = listener.accept().await.unwrap().0;
        let server = TcpStream::connect(machines.serving.address).await.unwrap();
        let mut tap = Tap { machines, remote, client, server };
        let sent = tap.carry(call).await;
        (tap, sent)
    }

    /// Carries bytes both ways until a call is answered; the client's.
    async fn carry(&mut self, mut call: tokio::task::JoinHandle<bool>) -> Vec<u8> {
        let (mut sent, mut forth, mut back) = (Vec::new(), [0; 4096], [0; 4096]);
        loop {
            tokio::select! {
                answered = &mut call => {
                    assert!(answered.unwrap());
                    return sent;
                }
                Ok(read @ 1..) = self.client.read(&mut forth) => {
                    sent.extend(&forth[..read]);
                    self.server.write_all(&forth[..read]).await.unwrap();
                }
                Ok(read @ 1..) = self.server.read(&mut back) => self.client.write_all(&back[..read]).await.unwrap(),
            }
        }
    }

    fn calls_heard(&self) -> usize {
        self.machines.server_view.newer.lock().len()
    }

    /// The server hangs up on these bytes, takes no call from them, and goes on serving members.
    async fn assert_refused(mut self, bytes: &[u8]) {
        let before = self.calls_heard();
        self.server.write_all(bytes).await.unwrap();
        let mut answer = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(30), self.server.read_to_end(&mut answer));
        assert!(ended.await.is_ok(), "the connection stays open");
        assert_eq!(self.calls_heard(), before);
        ask(&self.machines.remote.placed_by(1)).await.unwrap();
        assert!(self.calls_heard() > before);
    }
}

/// Begins a call, which ends with whether it was answered.
fn call(remote: &Arc<RemoteNode>) -> tokio::task::JoinHandle<bool> {
    let remote = remote.placed_by(1);
    tokio::spawn(async move { ask(&remote).await.is_ok() })
}

#[tokio::test]
async fn a_call_that_is_replayed_is_refused() {
    let (mut tap, _) = Tap::begin().await;
    let sent = tap.carry(call(&tap.remote)).await;
    tap.assert_refused(&sent).await;
}

#[tokio::test]
async fn a_connection_that_is_replayed_is_refused() {
    let (mut tap, sent) = Tap::begin().await;
    tap.server = TcpStream::connect(tap.machines.serving.address).await.unwrap();
    tap.assert_refused(&sent).await;
}

#[tokio::test]
async fn a_call_with_a_flipped_bit_is_refused() {
    let (mut tap, _) = Tap::begin().await;
    let _unanswered = call(&tap.remote);
    // A record of TLS: type, version, length, and so many sealed bytes.
    let mut head = [0; 5];
    tap.client.read_exact(&mut head).await.unwrap();
    let mut sealed = vec![0; usize::from(u16::from_be_bytes([head[3], head[4]]))];
    tap.client.read_exact(&mut sealed).await.unwrap();
    sealed[10] ^= 1;
    tap.assert_refused(&[&head[..], &sealed].concat()).await;
}

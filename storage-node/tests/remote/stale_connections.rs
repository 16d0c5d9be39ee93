//! Connections whose other end was lost during a network partition.

use std::net::SocketAddr;

use bytes::Bytes;
use kodiak_storage_api::remote::RemoteNode;
use kodiak_storage_api::{BlockWrite, ListQuery, NodeError, ObjectPath, StorageNode};
use tokio::io::{AsyncReadExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::machine::{Machines, ask};
use crate::rig::{block, directory_key};

/// After a signal on `losses`, each existing connection stays open until the caller uses it.
async fn relay(listener: TcpListener, server: SocketAddr, losses: watch::Sender<()>) {
    loop {
        let (mut caller, _) = listener.accept().await.unwrap();
        let mut server = TcpStream::connect(server).await.unwrap();
        let mut lost = losses.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = lost.changed() => drop(caller.read_u8().await),
                _ = copy_bidirectional(&mut caller, &mut server) => {}
            }
        });
    }
}

async fn list(remote: &RemoteNode) -> Result<(), NodeError> {
    let query = ListQuery { limit: 1000, ..ListQuery::default() };
    remote.list_rows(remote.device("d1").unwrap(), directory_key("a/c"), query).await.map(drop)
}

async fn write_block(remote: &RemoteNode) -> Result<(), NodeError> {
    let data = vec![Bytes::from(vec![7; 1000])];
    let write = BlockWrite { key: block(3), owner: ObjectPath::new("a", "c", "o"), digest: [0; 32], data };
    remote.write_block(remote.device("d1").unwrap(), write).await
}

#[tokio::test]
async fn only_one_call_fails_after_the_peer_has_lost_all_connections() {
    let machines = Machines::start().await;
    let remote = &machines.remote;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    remote.moved(&listener.local_addr().unwrap().to_string());
    let losses = watch::Sender::new(());
    tokio::spawn(relay(listener, machines.serving.address, losses.clone()));

    // Each kind of call has its own connection.
    ask(remote).await.unwrap();
    list(remote).await.unwrap();
    write_block(remote).await.unwrap();

    losses.send(()).unwrap();
    assert!(matches!(ask(remote).await, Err(NodeError::Unavailable(_))));

    assert_eq!(list(remote).await, Ok(()));
    assert_eq!(write_block(remote).await, Ok(()));
    assert_eq!(ask(remote).await, Ok(()));
}

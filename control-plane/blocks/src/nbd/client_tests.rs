//! The client against a server that violates the protocol.

use std::io::Cursor;

use kodiak_sql::error::Result;

use super::wire::{self, answer, chunk, option};
use super::{Client, Device};

/// Opens an export whose server sends `infos` replies about its size, and then `replies`.
async fn open(size: u64, infos: usize, replies: Vec<u8>) -> Result<Client> {
    let bytes = [
        wire::GREETING.to_vec(),
        wire::HANDSHAKE.to_be_bytes().to_vec(),
        wire::option_answer(option::CHUNKS, answer::ACK, &[]),
        wire::option_answer(option::SET_CONTEXT, answer::CONTEXT, &[0; 4]),
        wire::option_answer(option::SET_CONTEXT, answer::ACK, &[]),
        wire::option_answer(option::GO, answer::INFO, &wire::export_info(size, 1)).repeat(infos),
        wire::option_answer(option::GO, answer::ACK, &[]),
        replies,
    ];
    Client::open((Cursor::new(bytes.concat()), tokio::io::sink()), "disk").await
}

/// A structured reply to the first request.
fn reply(flags: u16, kind: u16, payload: &[u32]) -> Vec<u8> {
    let length = u32::try_from(payload.len() * 4).unwrap();
    let head = [wire::CHUNK_MAGIC, (u32::from(flags) << 16) | u32::from(kind), 0, 0, length];
    head.iter().chain(payload).flat_map(|word| word.to_be_bytes()).collect()
}

#[tokio::test]
async fn the_handshake_is_bounded() {
    assert!(open(4096, 4, Vec::new()).await.is_ok());
    assert!(open(4096, 1000, Vec::new()).await.is_err());
    assert!(open(u64::MAX, 1, Vec::new()).await.is_err());
}

#[tokio::test]
async fn a_read_succeeds_only_if_the_server_sent_all_of_it() {
    let half = reply(0, chunk::DATA, &[0, 0, 7]);
    for (last, is_complete) in [
        (reply(chunk::LAST, chunk::HOLE, &[0, 4, 4]), true),
        (reply(chunk::LAST, chunk::NONE, &[]), false),
        (reply(chunk::LAST, chunk::HOLE, &[0, 4]), false),
        (reply(chunk::LAST, chunk::HOLE, &[0, 0, 8]), false),
    ] {
        let client = open(4096, 1, [half.as_slice(), &last].concat()).await.unwrap();
        assert_eq!(client.read(0..8).await.is_ok(), is_complete, "{last:?}");
    }
}

#[tokio::test]
async fn a_truncated_error_is_not_a_success() {
    for (kind, is_flushed) in [(chunk::NONE, true), (chunk::ERROR | 1, false)] {
        let client = open(4096, 1, reply(chunk::LAST, kind, &[])).await.unwrap();
        assert_eq!(client.flush().await.is_ok(), is_flushed);
    }
}

#[tokio::test]
async fn block_status_is_checked() {
    let status = |flags, zeros| reply(flags, chunk::STATUS, &[0, zeros, 3, 512, 0]);
    for (replies, expected) in [
        (status(chunk::LAST, 512), Some(512)),
        (status(chunk::LAST, u32::MAX), Some(4096)),
        (status(chunk::LAST, 0), None),
        ([status(0, 512), status(chunk::LAST, 512)].concat(), None),
    ] {
        let client = open(4096, 1, replies).await.unwrap();
        assert_eq!(client.next_data(0).await.ok(), expected);
    }
}

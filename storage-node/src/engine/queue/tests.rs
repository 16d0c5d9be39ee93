use bytes::Bytes;
use kodiak_storage_api::{BLOCK_SIZE, BlockKey, BlockWrite, DataId, ObjectPath, Place, PolicyIndex};
use tokio::sync::oneshot;

use super::*;
use crate::engine::group::Move;
use crate::engine::needle::{Kind, Location};

const SMALL: usize = 4096;

fn key(index: u32) -> BlockKey {
    BlockKey { policy: PolicyIndex(0), place: Place(0), data: DataId([1; 16]), index }
}

fn write(account: &str, bucket: &str, index: u32, len: usize) -> Request {
    let owner = ObjectPath::new(account, bucket, "o");
    let block = BlockWrite { key: key(index), owner, digest: [0; 32], data: vec![vec![0; len].into()] };
    Request::Block(Box::new(block), None, oneshot::channel().0)
}

fn delete(indexes: &[u32]) -> Request {
    Request::DeleteBlocks(indexes.iter().copied().map(key).collect(), oneshot::channel().0)
}

fn compaction_move() -> Request {
    let from = Location { volume: 1, offset: 0, meta_len: 0, data_len: 0 };
    let moved =
        Move { kind: Kind::Block, from, meta: Vec::new(), data: Bytes::new(), leaves_earlier_records: false };
    Request::Move(Box::new(moved), oneshot::channel().0)
}

fn label(request: Request) -> String {
    match request {
        Request::Block(block, ..) => format!("{} {}", block.owner.container(), block.key.index),
        Request::Move(..) => "move".into(),
        _ => "delete".into(),
    }
}

fn receive(receiver: &Receiver, count: usize) -> Vec<String> {
    std::iter::from_fn(|| receiver.try_recv()).take(count).map(label).collect()
}

#[test]
fn a_small_write_passes_the_blocks_of_any_bucket() {
    for (account, bucket) in [("a", "backup"), ("a", "database"), ("b", "database")] {
        let (sender, receiver) = channel();
        for index in 0..20 {
            sender.try_send(write("a", "backup", index, BLOCK_SIZE)).unwrap();
        }
        assert_eq!(receive(&receiver, 1), ["backup 0"]);
        assert!(!receiver.is_contended());

        sender.try_send(write(account, bucket, 99, SMALL)).unwrap();
        assert_eq!(receive(&receiver, 2), [format!("{bucket} 99"), "backup 1".into()]);
    }
}

#[test]
fn requests_for_one_block_keep_their_order() {
    let (sender, receiver) = channel();
    sender.try_send(write("a", "first", 1, BLOCK_SIZE)).unwrap();
    sender.try_send(write("a", "first", 2, BLOCK_SIZE)).unwrap();
    sender.try_send(delete(&[1, 2, 1])).unwrap();
    sender.try_send(write("b", "again", 1, SMALL)).unwrap();
    assert_eq!(receive(&receiver, 9), ["first 1", "first 2"]);
    for next in ["delete", "again 1"] {
        assert_eq!(label(receiver.recv().unwrap()), next);
        assert!(receiver.try_recv().is_none());
    }
    assert_eq!(receiver.waiting(), 0);
}

#[test]
fn a_full_queue_refuses_the_flood_and_serves_background_work() {
    let (sender, receiver) = channel();
    let accepted = (0..).take_while(|index| sender.try_send(write("a", "flood", *index, SMALL)).is_ok());
    assert_eq!(accepted.count(), LIMIT);
    sender.try_send(write("a", "quiet", 10_000, SMALL)).unwrap();
    sender.try_send(delete(&[10_001])).unwrap();
    sender.send(compaction_move()).unwrap();

    let first = receive(&receiver, 128);
    for expected in ["quiet 10000", "delete", "move"] {
        assert!(first.iter().any(|label| label == expected), "{expected}");
    }

    let of_new_account = |index: u32| sender.try_send(write(&index.to_string(), "b", index, 0)).err();
    assert_eq!((20_000..30_000).find_map(of_new_account), Some(NodeError::Overloaded));
    assert_eq!(sender.drain().len(), HARD_LIMIT);
}

#[test]
fn closing_either_end_leaves_no_caller_waiting() {
    let (sender, receiver) = channel();
    sender.send(compaction_move()).unwrap();
    drop(sender);
    assert!(receiver.recv().is_some() && receiver.recv().is_none());

    let ((sender, receiver), (done, response)) = (channel(), oneshot::channel());
    sender.send(Request::Seal(1, done)).unwrap();
    drop(receiver);
    assert!(response.blocking_recv().is_err());
    assert_eq!(sender.send(delete(&[])), Err(stopped()));
}

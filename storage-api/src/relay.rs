//! Nodes that pass their calls on to others.

/// Implements [`StorageNode`](crate::StorageNode) for a type that passes each call on: what
/// `pass!(self, method(arguments))` gives is the answer. What is no call follows in braces.
#[macro_export]
macro_rules! relay {
    (
        @ $relay:ty, $pass:ident, { $($own:tt)* }
        $($method:ident($($argument:ident: $kind:ty),*) -> $answer:ty;)*
    ) => {
        #[async_trait::async_trait]
        impl $crate::StorageNode for $relay {
            $($own)*

            $(async fn $method(
                &self,
                device: $crate::DeviceIndex,
                $($argument: $kind),*
            ) -> Result<$answer, $crate::NodeError> {
                $pass!(self, $method(device $(, $argument)*))
            })*
        }
    };
    ($relay:ty, $pass:ident, { $($own:tt)* }) => {
        $crate::relay! {
            @ $relay, $pass, { $($own)* }
            write_object(write: $crate::ObjectWrite) -> ();
            prepare(key: $crate::ObjectKey, ballot: $crate::Timestamp, origin: $crate::Timestamp) -> $crate::Promise;
            note(note: $crate::Note) -> $crate::NoteReply;
            read_object(key: $crate::ObjectKey, data: bool) -> Option<$crate::StoredVersion>;
            read_object_range(key: $crate::ObjectKey, range: std::ops::Range<u32>) -> Option<$crate::StoredVersion>;
            write_block(block: $crate::BlockWrite) -> ();
            read_block(key: $crate::BlockKey, range: std::ops::Range<u32>) -> bytes::Bytes;
            write_fragment(fragment: $crate::BlockWrite, checksums: $crate::BlockChecksums) -> ();
            read_fragment(key: $crate::BlockKey, range: std::ops::Range<u32>) -> $crate::FragmentRead;
            block_checksums(keys: Vec<$crate::BlockKey>) -> Vec<Option<$crate::BlockChecksums>>;
            delete_blocks(keys: Vec<$crate::BlockKey>) -> ();
            write_directory(write: $crate::DirectoryWrite) -> ($crate::DirectoryInfo, bool);
            read_directory(key: $crate::DirectoryKey) -> Option<$crate::DirectoryInfo>;
            write_rows(key: $crate::DirectoryKey, rows: Vec<$crate::Row>, durability: $crate::RowDurability) -> ();
            list_rows(key: $crate::DirectoryKey, query: $crate::ListQuery) -> $crate::Page;
            list_first_rows(key: $crate::DirectoryKey, query: $crate::ListQuery) -> $crate::Page;
            next_work(kind: $crate::WorkKind, now: u64, limit: usize) -> Vec<$crate::WorkItem>;
            finish_work(kind: $crate::WorkKind, ids: Vec<$crate::WorkId>) -> ();
            digests(tree: $crate::Tree, partitions: $crate::Partitions) -> Vec<($crate::Partition, $crate::Digest)>;
            buckets(tree: $crate::Tree, partition: $crate::Partition) -> Vec<$crate::Digest>;
            scan(query: $crate::ScanQuery) -> $crate::ScanPage;
            read_items(keys: Vec<$crate::ItemKey>) -> Vec<Result<Option<$crate::ItemCopy>, $crate::NodeError>>;
            block_infos(keys: Vec<$crate::BlockKey>) -> Vec<Option<$crate::BlockInfo>>;
            learn_object(write: $crate::ObjectWrite) -> ();
            missing() -> Vec<($crate::Tree, $crate::Partition)>;
            filled(tree: $crate::Tree, partitions: Vec<$crate::Partition>) -> ();
            forget(items: Vec<$crate::Item>) -> usize;
        }
    };
}

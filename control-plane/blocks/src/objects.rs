//! What services need of an object store: small enough that anything can be one.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::error::Result;

/// A place for bytes under names. [`kodiak_sql::Error::Unavailable`] may help to be tried again.
#[async_trait]
pub trait Objects: Send + Sync + 'static {
    /// Stores an object in the place of what has its name: on stable storage when this returns. One that is given up
    /// may still appear later.
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()>;

    /// Like [`Objects::put`], but a full store may take the object into its reserve. The caller limits how much that is.
    async fn put_in_reserve(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.put(name, bytes).await
    }

    /// The bytes of a range, which may reach beyond the end; [`kodiak_sql::Error::NotFound`] if there is no such object.
    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes>;

    /// Like [`Objects::get`], for a name that determines its content. Any replica may serve it, even after a deletion.
    async fn get_immutable(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        self.get(name, range).await
    }

    /// Like [`Objects::get_immutable`], for a caller that relies on the object having `size` bytes. `None` if the store sees
    /// that it has another size.
    async fn get_part(&self, name: &str, range: Range<u64>, _size: u64) -> Result<Option<Bytes>> {
        self.get(name, range).await.map(Some)
    }

    /// Whether each object is linearizable, and every node understands the journals and parents of volumes. False if unknown.
    async fn supports_journals(&self) -> bool {
        false
    }

    /// Whether a sample read finds a quorum.
    async fn is_reachable(&self) -> bool {
        true
    }

    /// Deletes an object, if it is there.
    async fn delete(&self, name: &str) -> Result<()>;

    /// At most so many names that begin with a prefix and come after another one, in the order of their bytes. None are
    /// left when there are none.
    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>>;

    /// A separate place in the same store, under the storage policy with this index. `None` if the store has no policies.
    fn in_policy(&self, _policy: u16) -> Option<Arc<dyn Objects>> {
        None
    }

    /// The indexes of the storage policies whose [place](Objects::in_policy) may have objects.
    async fn used_policies(&self) -> Result<Vec<u16>> {
        Ok(Vec::new())
    }

    /// Whether everything that is stored now is on disks of this machine only: it is lost if the machine is.
    fn is_here(&self) -> bool {
        false
    }
}

/// The containers of projects, in which services leave something for those who own them.
#[async_trait]
pub trait Containers: Send + Sync + 'static {
    /// Stores an object in a project's container, which is made if it is not there.
    async fn put(&self, place: (&str, &str), name: &str, bytes: Bytes) -> Result<()>;

    /// Deletes one, if it is there.
    async fn delete(&self, place: (&str, &str), name: &str) -> Result<()>;
}

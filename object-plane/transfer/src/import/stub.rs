//! Records whose content is still at the source.

use std::ops::Range;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Layout, ObjectPath, ObjectRecord};
use kodiak_store::store::transfer::{STUB, field, set};
use kodiak_store::store::{ByteStream, Store, StoreError};

use super::Importer;

pub(super) fn make_stub(record: &mut ObjectRecord, version: Option<&str>) {
    record.layout = Layout::Extents(Vec::new());
    set(&mut record.listing, STUB, format!("v{}", version.unwrap_or("")));
}

pub(crate) fn read_stub(
    store: &Arc<Store>,
    path: &ObjectPath,
    stub: &ObjectRecord,
    range: Range<u64>,
) -> ByteStream {
    if range.is_empty() {
        return stream::empty().boxed();
    }
    let version = field(&stub.listing, STUB).and_then(|stored| stored.get(1..));
    let version = version.filter(|version| !version.is_empty()).map(str::to_owned);
    let (store, path, etag) = (store.clone(), path.clone(), stub.etag.clone());
    let opened = async move {
        let bucket = store.container_record(path.account(), path.container()).await?;
        let ended = || StoreError::Corrupt(format!("the import ended before {path} was copied"));
        let source = Importer::of(&store, &bucket)?.ok_or_else(ended)?.source()?;
        Ok::<_, StoreError>(source.read(path.object(), version.as_deref(), &etag, range).await?)
    };
    stream::once(opened).try_flatten().boxed()
}

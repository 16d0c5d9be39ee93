//! Ways into this front's parsers, for `fuzz/`.

use kodiak_storage_api::ObjectPath;

use super::acl;
use crate::access::container_acl::AccessList;
use crate::large;

/// A manifest as a client sends it, and as it is stored.
pub fn manifest(text: &[u8]) {
    let _ = super::slo_put::parse(text, &ObjectPath::new("a", "c", "manifest"));
    if let Ok(entries) = large::parse(text) {
        for entry in &entries {
            entry.path("a");
            entry.length();
        }
        large::entries_etag(&entries);
    }
}

/// An access list, and the page that a request comes from.
pub fn access_list(text: &str, referrer: &str) {
    for write in [false, true] {
        let _ = acl::clean(text, write);
    }
    let list = AccessList::parse(text);
    list.listings();
    list.allows_referrer(Some(referrer));
}

/// A tar archive. Reading stops after a few files or pieces, since a sparse file can be very large.
pub fn archive(bytes: &[u8]) {
    use super::unpack::{Compression, unpack};
    let (send, pieces) = tokio::sync::mpsc::channel(1);
    let (files, mut unpacked) = tokio::sync::mpsc::channel(1);
    assert!(send.try_send(bytes::Bytes::copy_from_slice(bytes)).is_ok());
    drop(send);
    std::thread::scope(|scope| {
        scope.spawn(move || unpack(Compression::Plain, pieces, &files));
        std::iter::from_fn(move || unpacked.blocking_recv()).take(64).for_each(drop);
    });
}

/// A form with the boundary `b`.
pub fn form(bytes: &[u8]) {
    use futures_util::FutureExt;
    let mut form = crate::http::form::Form::new(crate::http::RequestBody::full(bytes.to_vec()), "b");
    let read = async { while let Ok(Some(_)) = form.next().await {} };
    assert!(read.now_or_never().is_some(), "the parser waits although it has the whole body");
}

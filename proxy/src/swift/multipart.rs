//! S3 multipart objects, which Swift presents as static large objects.
//!
//! Swift clients compare a download with its ETag unless the object is a large object, and a multipart ETag
//! is not an MD5. The same clients read the manifest of a large object to copy or delete its segments one by
//! one. A multipart object has neither, so the proxy generates a manifest of *virtual segments*: ranges of
//! the object that can be read and copied by name. They are not listed, and deleting one has no effect.

use std::ops::Range;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord};

use super::SwiftFront;
use super::call::Call;
use super::error::SwiftError;
use crate::http::iso_date;
use crate::large::{Large, ManifestEntry, Segment, Segments};
use crate::store::{OpenObject, StoreError};

/// Bytes of a virtual segment. One COPY request can copy it.
const SEGMENT_SIZE: u64 = 1 << 30;
/// Separates the object's name from the rest of a segment's name.
const INFIX: &str = "/.segments/";
/// Digits of the object's ETag in a segment's name. They keep a copy from mixing two versions.
const TAG_DIGITS: usize = 16;

/// Whether an object was assembled by S3's CompleteMultipartUpload.
pub(super) fn is_multipart(record: &ObjectRecord) -> bool {
    record.etag.contains('-')
}

/// The generated manifest.
pub(super) fn manifest(path: &ObjectPath, record: &ObjectRecord) -> Vec<ManifestEntry> {
    let tag = record.etag.get(..TAG_DIGITS).unwrap_or_default();
    let entry = |(index, range): (u64, Range<u64>)| ManifestEntry {
        name: format!("/{}/{}{INFIX}{tag}-{index}", path.container(), path.object()),
        hash: record.etag.clone(),
        bytes: range.end - range.start,
        content_type: record.content_type.clone(),
        last_modified: iso_date(record.timestamp),
        range: None,
        sub_slo: false,
        data: None,
    };
    (0..).map_while(|index| Some((index, segment_range(record.size, index)?))).map(entry).collect()
}

/// The bytes of a segment. An empty object has one empty segment.
fn segment_range(size: u64, index: u64) -> Option<Range<u64>> {
    let start = index.checked_mul(SEGMENT_SIZE).filter(|start| *start < size.max(1))?;
    Some(start..size.min(start + SEGMENT_SIZE))
}

/// The parts of a virtual segment's name.
#[derive(Debug, PartialEq, Eq)]
struct SegmentName<'a> {
    object: &'a str,
    tag: &'a str,
    index: u64,
}

impl SegmentName<'_> {
    fn parse(name: &str) -> Option<SegmentName<'_>> {
        let (object, rest) = name.rsplit_once(INFIX)?;
        let (tag, index) = rest.split_once('-')?;
        let valid = tag.len() == TAG_DIGITS && tag.bytes().all(|digit| digit.is_ascii_hexdigit());
        (valid && !object.is_empty()).then_some(SegmentName { object, tag, index: index.parse().ok()? })
    }
}

/// A virtual segment, ready to be read.
pub(super) struct VirtualSegment {
    /// The multipart object.
    pub(super) object: OpenObject,
    /// The segment's range of it.
    pub(super) content: Large,
}

impl SwiftFront {
    /// The virtual segment that a request names. A stored object of the same name takes precedence.
    pub(super) async fn virtual_segment(
        &self,
        call: &Call,
        container: &Directory,
    ) -> Result<Option<VirtualSegment>, SwiftError> {
        let Some(name) = call.target.object.as_deref().and_then(SegmentName::parse) else { return Ok(None) };
        // A signature for a name or a prefix does not cover the object that the segment belongs to.
        if call.preauthorized.is_some()
            || call.query.has("version-id")
            || !self.is_virtual_segment(container, &call.object_path()?).await?
        {
            return Ok(None);
        }
        let path = ObjectPath::new(call.account(), call.container(), name.object);
        let opened = self.store.open(&path, container.policy).await;
        let whole = call.with_object(name.object.to_owned());
        let object = self.readable(&whole, container, opened).await?;
        let etag = object.record().etag.clone();
        let range = segment_range(object.record().size, name.index)
            .filter(|_| is_multipart(object.record()) && etag.starts_with(name.tag))
            .ok_or_else(SwiftError::not_found)?;
        self.consult_account(call).await?;
        let segment = Segment { path, etag: Some(etag.clone()), range, nested: false };
        let segments = Segments::guarded(self.store.clone(), self.guard(call), vec![segment.into()], 0);
        Ok(Some(VirtualSegment { object, content: Large { segments, etag } }))
    }

    /// Whether a name has the form of a virtual segment and no object is stored under it. Clients delete
    /// segments after their object, so that object need not exist.
    pub(super) async fn is_virtual_segment(
        &self,
        container: &Directory,
        path: &ObjectPath,
    ) -> Result<bool, SwiftError> {
        if SegmentName::parse(path.object()).is_none() {
            return Ok(false);
        }
        match self.store.head(path, container.policy).await {
            Ok(_) => Ok(false),
            Err(StoreError::NoObject) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_cover_an_object_exactly() {
        let ranges = |size| (0..).map_while(|index| segment_range(size, index)).collect::<Vec<_>>();
        assert_eq!(ranges(0), [0..0]);
        assert_eq!(ranges(SEGMENT_SIZE), [0..SEGMENT_SIZE]);
        assert_eq!(ranges(SEGMENT_SIZE + 1), [0..SEGMENT_SIZE, SEGMENT_SIZE..SEGMENT_SIZE + 1]);
        assert_eq!(segment_range(1, u64::MAX), None);
    }

    #[test]
    fn only_generated_names_are_virtual_segments() {
        let name = SegmentName { object: "a/.segments/b", tag: "0123456789abcdef", index: 12 };
        assert_eq!(SegmentName::parse("a/.segments/b/.segments/0123456789abcdef-12"), Some(name));
        for name in ["a", "a/.segments/1-1", "a/.segments/0123456789abcdef-", "/.segments/0123456789abcdef-1"]
        {
            assert_eq!(SegmentName::parse(name), None, "{name}");
        }
    }
}

//! The client's operations. Each records its result in the model.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use kodiak_storage_api::{BLOCK_SIZE, INLINE_MAX};
use kodiak_tests::Answer;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::cluster::{Cluster, Layout};
use crate::model::{Model, Name, Register, Value};
use crate::{ENCRYPTED, ERASURE_INLINE_MAX, LOCKED, MIB, PLAIN, RESERVE, VERSIONED, is_versioned};

/// S3's least size of a part that is not the last.
pub const PART: usize = 5 << 20;
/// Sizes on both sides of each limit of the stored layout, with their weights.
const SIZES: [(Range<usize>, u32); 7] = [
    (0..2, 2),
    (2..ERASURE_INLINE_MAX, 8),
    (ERASURE_INLINE_MAX..ERASURE_INLINE_MAX + 2, 2),
    (ERASURE_INLINE_MAX..INLINE_MAX, 16),
    (INLINE_MAX..INLINE_MAX + 2, 4),
    (INLINE_MAX..2 << 20, 6),
    (BLOCK_SIZE..BLOCK_SIZE + 3, 1),
];

/// Every body is a random part of this.
static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
    let mut noise = vec![0; 2 * PART];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    noise.into()
});

/// The content of each XML element with this name.
pub fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let end = format!("</{name}>");
    xml.split(&format!("<{name}>")).skip(1).map(|rest| rest.split_once(&end).unwrap().0).collect()
}

pub fn text(response: &Answer) -> &str {
    std::str::from_utf8(&response.body).unwrap()
}

/// The last request of a multipart upload.
#[derive(Clone)]
struct Completion {
    name: Name,
    body: Bytes,
    document: Bytes,
}

pub struct Run {
    pub cluster: Cluster,
    pub model: Model,
    pub random: StdRng,
    /// A fault is in progress that may fail any write or delete.
    pub in_outage: bool,
    /// The number of writes and deletes so far.
    pub changes: u64,
    /// The bytes of interrupted writes and moves whose blocks are never collected.
    pub uncollected: u64,
    /// The number of moves that have succeeded, by bucket.
    pub moves: BTreeMap<&'static str, usize>,
    /// By the upload's URL.
    completions: HashMap<String, Completion>,
}

impl Run {
    pub fn new(layout: Layout, seed: u64) -> Run {
        println!("ENGINE_SEEDS={seed}..{} {layout:?}", seed + 1);
        let mut random = StdRng::seed_from_u64(seed);
        let cluster = Cluster::new(layout, &mut random);
        let run = Run {
            cluster,
            model: Model::default(),
            random,
            in_outage: false,
            changes: 0,
            uncollected: 0,
            moves: BTreeMap::new(),
            completions: HashMap::new(),
        };

        let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        let encryption = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
            <SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule>\
            </ServerSideEncryptionConfiguration>";
        let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>\
            <Rule><DefaultRetention><Mode>GOVERNANCE</Mode><Years>1</Years></DefaultRetention></Rule>\
            </ObjectLockConfiguration>";
        for bucket in run.buckets() {
            run.require("PUT", bucket, "");
            if is_versioned(bucket) {
                run.require("PUT", &format!("{bucket}?versioning"), versioning);
            }
            if bucket == LOCKED {
                run.require("PUT", &format!("{bucket}?object-lock"), lock);
            }
        }
        run.require("PUT", &format!("{ENCRYPTED}?encryption"), encryption);
        run
    }

    /// Only the layouts in which versions move have a locked bucket.
    pub fn buckets(&self) -> Vec<&'static str> {
        let locked = self.cluster.layout.needed_when_moved.map(|_| LOCKED);
        [PLAIN, VERSIONED, ENCRYPTED].into_iter().chain(locked).collect()
    }

    /// Sends a request that has to succeed.
    pub fn require(&self, method: &str, target: &str, body: &'static str) -> Answer {
        let response = self.cluster.coordinator().call(method, target, body);
        assert!(response.status.is_success(), "{method} {target}: {} {}", response.status, text(&response));
        response
    }

    /// Sends a request that may fail in an outage, or if a disk is too full for it.
    fn attempt(&mut self, method: &str, target: &str, body: Bytes) -> Option<Answer> {
        // The margin covers the index's share of the reserve, and replicas that still write the previous object.
        let len = body.len() as u64;
        let needed = RESERVE + len + 2 * MIB;
        let before = self.cluster.least_available();
        let response = self.cluster.coordinator().call(method, target, body);
        self.changes += 1;
        if response.status.is_success() {
            return Some(response);
        }

        let is_excused = match response.status.as_u16() {
            // The request may be the one that finds a damaged index.
            500 => self.in_outage,
            503 | 507 => self.in_outage || before.min(self.cluster.least_available()) < needed,
            _ => false,
        };
        assert!(is_excused, "{method} {target}: {} {}", response.status, text(&response));
        self.note_failure(target.split_once('/').map_or(target, |(bucket, _)| bucket), len);
        None
    }

    /// With one replica, the collector keeps the blocks that an outage leaves behind in a versioned bucket.
    pub fn note_failure(&mut self, bucket: &str, len: u64) {
        if self.in_outage && self.cluster.layout.copies == 1 && is_versioned(bucket) {
            self.uncollected += len;
        }
    }

    /// Returns whether the write was acknowledged.
    fn record(&mut self, name: Name, value: Value, response: Option<Answer>) -> bool {
        let Some(response) = response else {
            self.model.failed(name, value);
            return false;
        };
        let version = is_versioned(name.bucket)
            .then(|| response.headers["x-amz-version-id"].to_str().unwrap().to_owned());
        self.model.acknowledged(Name { version, ..name }, value);
        true
    }

    pub fn body(&mut self, len: usize) -> Bytes {
        let start = self.random.random_range(0..NOISE.len() - len);
        NOISE.slice(start..start + len)
    }

    /// One name in three is from a small set, so that it is overwritten.
    pub fn name_in(&mut self, bucket: &'static str) -> Name {
        let keys = if self.random.random_ratio(1, 3) { 4 } else { 1_000_000 };
        Name { bucket, key: format!("k{}", self.random.random_range(0..keys)), version: None }
    }

    pub fn name(&mut self) -> Name {
        let bucket = *self.buckets().choose(&mut self.random).unwrap();
        self.name_in(bucket)
    }

    pub fn put_at(&mut self, name: Name, body: Bytes) -> bool {
        let response = self.attempt("PUT", &name.to_string(), body.clone());
        self.record(name, Value::Object(body), response)
    }

    pub fn put(&mut self, len: usize) -> bool {
        let name = self.name();
        let body = self.body(len);
        self.put_at(name, body)
    }

    pub fn put_any(&mut self) -> bool {
        let (sizes, _) = SIZES.choose_weighted(&mut self.random, |(_, weight)| *weight).unwrap().clone();
        let len = self.random.random_range(sizes);
        self.put(len)
    }

    /// An upload that fails stays open until [`Run::abort_uploads`].
    pub fn put_multipart(&mut self, len: usize) -> bool {
        let name = self.name();
        let body = self.body(len);
        let Some(created) = self.attempt("POST", &format!("{name}?uploads"), Bytes::new()) else {
            return false;
        };
        let upload = format!("{name}?uploadId={}", elements(text(&created), "UploadId")[0]);

        let mut parts = String::new();
        for (number, part) in (1..).zip(body.chunks(PART)) {
            let target = format!("{upload}&partNumber={number}");
            let Some(stored) = self.attempt("PUT", &target, body.slice_ref(part)) else { return false };
            let etag = stored.headers["etag"].to_str().unwrap();
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }

        let document = Bytes::from(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"));
        let response = self.attempt("POST", &upload, document.clone());
        self.completions.insert(upload, Completion { name: name.clone(), body: body.clone(), document });
        self.record(name, Value::Object(body), response)
    }

    pub fn abort_uploads(&mut self) {
        for bucket in self.buckets() {
            for upload in elements(text(&self.require("GET", &format!("{bucket}?uploads"), "")), "Upload") {
                let target = format!(
                    "{bucket}/{}?uploadId={}",
                    elements(upload, "Key")[0],
                    elements(upload, "UploadId")[0]
                );
                let response = self.cluster.coordinator().call("DELETE", &target, "");
                match response.status.as_u16() {
                    // An undecided completion may have ended it.
                    204 | 404 => {}
                    409 => self.complete_again(&target),
                    status => panic!("DELETE {target}: {status} {}", text(&response)),
                }
            }
        }
    }

    /// A completion that has begun cannot be aborted. Its object may be ordered before later writes of the key.
    fn complete_again(&mut self, upload: &str) {
        let Completion { name, body, document } = self.completions[upload].clone();
        // The space check fails if this leaves parts behind.
        self.cluster.coordinator().call("POST", upload, document);
        self.model.failed(name, Value::Object(body));
    }

    pub fn put_delete_marker(&mut self) {
        let is_locked = self.buckets().contains(&LOCKED) && self.random.random();
        let name = self.name_in(if is_locked { LOCKED } else { VERSIONED });
        let response = self.attempt("DELETE", &name.to_string(), Bytes::new());
        self.record(name, Value::DeleteMarker, response);
    }

    /// Deletes objects and versions, even locked ones. A full disk is no excuse for a failure.
    pub fn delete(&mut self, names: &[Name]) {
        let element = |name: &&Name| {
            let version = name.version.as_ref().map(|id| format!("<VersionId>{id}</VersionId>"));
            format!("<Object><Key>{}</Key>{}</Object>", name.key, version.unwrap_or_default())
        };
        for bucket in self.buckets() {
            let names: Vec<&Name> = names.iter().filter(|name| name.bucket == bucket).collect();
            let response = match names[..] {
                [] => continue,
                [name] => self.cluster.coordinator().call_with_bypass("DELETE", &name.to_string(), ""),
                _ => {
                    let objects: String = names.iter().map(element).collect();
                    let document = format!("<Delete><Quiet>true</Quiet>{objects}</Delete>");
                    self.cluster.coordinator().call_with_bypass("POST", &format!("{bucket}?delete"), document)
                }
            };

            let is_done = response.status.is_success() && !text(&response).contains("<Error>");
            assert!(is_done || self.in_outage, "a delete in {bucket} failed: {}", text(&response));
            let record = if is_done { Model::acknowledged } else { Model::failed };
            self.changes += names.len() as u64;
            names.into_iter().for_each(|name| record(&mut self.model, name.clone(), Value::Absent));
        }
    }

    pub fn delete_percent(&mut self, percent: usize) {
        let mut names = self.model.names(Register::may_exist);
        names.shuffle(&mut self.random);
        self.delete(&names[..(names.len() * percent).div_ceil(100)]);
    }

    /// Random operations.
    pub fn work(&mut self, operations: usize) {
        for _ in 0..operations {
            match self.random.random_range(0..40) {
                0 => _ = self.put_multipart(PART + 1000),
                1..3 => _ = self.put_multipart(100_000),
                3..6 => self.put_delete_marker(),
                6..12 => self.delete_percent(1),
                _ => _ = self.put_any(),
            }
            if self.cluster.layout.needed_when_moved.is_some() {
                self.move_some(1);
            }
        }
    }

    /// Random operations while every node compacts.
    pub fn work_during_compaction(&mut self, operations: usize) {
        let nodes = self.cluster.nodes.clone();
        let compaction =
            std::thread::spawn(move || nodes.iter().map(|node| node.compact(0)).collect::<Vec<_>>());
        self.work(operations);
        let results = compaction.join().unwrap();
        assert!(self.in_outage || results.iter().all(Result::is_ok), "{results:?}");
    }

    /// Writes until a small object is refused.
    pub fn fill(&mut self) {
        while self.put_any() || self.put(INLINE_MAX) {}
    }
}

//! The buckets that the cases work on. Every series has `size` items, and deleted names sort before live ones.

use std::collections::HashMap;

use kodiak_proxy::store::Whose;

use crate::cluster::Cluster;

pub type Variables = HashMap<&'static str, Vec<String>>;

struct Data<'a> {
    cluster: &'a Cluster,
    size: usize,
    variables: Variables,
}

pub async fn create(cluster: &Cluster, size: usize) -> Variables {
    let mut data = Data { cluster, size, variables: Variables::new() };
    data.keys().await;
    data.versions().await;
    data.uploads().await;
    data.shards().await;
    data.swift().await;
    data.variables
}

/// The entries of a DeleteObjects request.
pub fn version_entries(key: &str, ids: &[String]) -> String {
    ids.iter().map(|id| format!("<Object><Key>{key}</Key><VersionId>{id}</VersionId></Object>")).collect()
}

/// Copies of the template, in which a serial number replaces `#`.
pub fn series(template: &str, count: usize) -> Vec<String> {
    (1..=count).map(|number| template.replace('#', &format!("{number:03}"))).collect()
}

/// Returns the ids in listing order, which is newest first.
pub async fn put_versions(cluster: &Cluster, path: &str, count: usize) -> Vec<String> {
    let mut ids = Vec::new();
    for request in series(&format!("PUT {path}\n#"), count) {
        ids.insert(0, cluster.ok(&request).await.header("x-amz-version-id"));
    }
    ids
}

impl Data<'_> {
    fn set(&mut self, name: &'static str, value: String) {
        self.variables.insert(name, vec![value]);
    }

    async fn repeat(&self, template: &str) {
        for request in series(template, self.size) {
            self.cluster.ok(&request).await;
        }
    }

    async fn keys(&mut self) {
        for bucket in ["plain", "emptied"] {
            self.cluster.ok(&format!("PUT /{bucket}")).await;
            self.repeat(&format!("PUT /{bucket}/dead#")).await;
            self.repeat(&format!("DELETE /{bucket}/dead#")).await;
        }
        self.repeat("PUT /plain/folder/#\ndata").await;
        self.repeat("PUT /plain/key#\ndata").await;
        self.set("key_entries", series("<Object><Key>key#</Key></Object>", self.size).concat());

        self.repeat("PUT /a-dead#").await;
        self.repeat("DELETE /a-dead#").await;
        self.repeat("PUT /v1/AUTH_t/bucket#\n> x-versions-enabled: true").await;
    }

    async fn versions(&mut self) {
        let cluster = self.cluster;
        cluster.create_versioned("versioned").await;
        let ids = put_versions(cluster, "/versioned/a.1", self.size).await;
        self.variables.insert("newest_first", ids);
        let ids = put_versions(cluster, "/versioned/b.1", self.size).await;
        self.variables.insert("oldest_first", ids.into_iter().rev().collect());
        let ids = put_versions(cluster, "/versioned/c.1", self.size).await;
        self.set("version_entries", version_entries("c.1", &ids));
        let ids = put_versions(cluster, "/versioned/deep", self.size).await;
        self.set("newest", ids[0].clone());
        self.set("middle", ids[self.size / 2].clone());
        self.set("oldest", ids[self.size - 1].clone());
        self.repeat("DELETE /versioned/hidden#").await;
        self.repeat("PUT /versioned/key#.1").await;

        cluster.ok("PUT /suspended").await;
        cluster.ok("PUT /suspended/deep\nnull").await;
        cluster.create_versioned("suspended").await;
        self.repeat("PUT /suspended/deep").await;
        cluster.ok("POST /v1/AUTH_t/suspended\n> x-versions-enabled: false").await;
    }

    async fn begin_upload(&self, key: &str) -> String {
        self.cluster.ok(&format!("POST /plain/{key}?uploads")).await.elements("UploadId").remove(0)
    }

    async fn uploads(&mut self) {
        for key in series("dead#", self.size) {
            let id = self.begin_upload(&key).await;
            self.cluster.ok(&format!("DELETE /plain/{key}?uploadId={id}")).await;
        }
        self.repeat("POST /plain/folder/#?uploads").await;
        let id = self.begin_upload("parts").await;
        self.repeat(&format!("PUT /plain/parts?uploadId={id}&partNumber=#\ndata")).await;
        self.set("upload", id);

        // The parts of a completed upload need 5 MiB each, so there are fewer of them.
        let id = self.begin_upload("large").await;
        let content = "x".repeat(5 << 20);
        let mut parts = Vec::new();
        for number in 1..=self.size / crate::SMALL {
            let request = format!("PUT /plain/large?uploadId={id}&partNumber={number}\n{content}");
            let etag = self.cluster.ok(&request).await.header("etag");
            parts.push(format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
        }
        self.set("large_upload", id);
        self.set("large_parts", parts.concat());
    }

    /// Two buckets whose number of shards grows with the size, and whose keys are then deleted but for the last.
    /// Only `merged` has had the background pass that merges empty shards.
    async fn shards(&self) {
        const SHARD_ROWS: u64 = 4;
        let store = &self.cluster.store;
        for bucket in ["sharded", "merged"] {
            let path = format!("AUTH_t/{bucket}");
            self.cluster.ok(&format!("PUT /{bucket}")).await;
            self.repeat(&format!("PUT /{bucket}/dead#")).await;
            self.cluster.ok(&format!("PUT /{bucket}/live")).await;
            for _ in 0..self.size.ilog2() {
                store.split_parts(&path, SHARD_ROWS).await.unwrap();
                while !store.finish_moves(&path).await.unwrap() {}
            }
            assert!(store.listing_parts(&path).await.unwrap() > self.size / SHARD_ROWS as usize);
            self.repeat(&format!("DELETE /{bucket}/dead#")).await;
        }

        store.set_split_rows(SHARD_ROWS);
        store.tell_totals("AUTH_t/merged").await.unwrap();
        for _ in 0..10 {
            store.keep_listing("AUTH_t/merged", Whose::All).await.unwrap();
        }
        assert_eq!(store.listing_parts("AUTH_t/merged").await.unwrap(), 2);
    }

    async fn swift(&mut self) {
        self.cluster.ok("PUT /v1/AUTH_t/archive").await;
        self.cluster.ok("PUT /v1/AUTH_t/stack\n> x-versions-location: archive").await;
        self.repeat("PUT /v1/AUTH_t/stack/deep\n#").await;
        self.set("segments", series(r#"{"path": "/plain/folder/#"}"#, self.size).join(","));

        let mut archive = tar::Builder::new(Vec::new());
        for name in series("file#", self.size) {
            let mut header = tar::Header::new_ustar();
            header.set_size(0);
            archive.append_data(&mut header, name, std::io::empty()).unwrap();
        }
        self.set("tar", String::from_utf8(archive.into_inner().unwrap()).unwrap());
        self.set("extracted", series("/plain/file#", self.size).join("\n"));
    }
}

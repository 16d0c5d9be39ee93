//! An image, and what may become of it.

use kodiak_service::chunks::Written;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, record, words};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::WEB;

words! {
    /// Where an image is on its way.
    pub enum Status {
        /// It has no bytes yet.
        Queued = "queued",
        /// Its bytes are coming in.
        Saving = "saving",
        /// Its bytes are coming in, or have come in, to be imported.
        Uploading = "uploading",
        /// It is being imported.
        Importing = "importing",
        /// It can be used.
        Active = "active",
        /// It could be used, if somebody had not said that it is not to be.
        Deactivated = "deactivated",
    }
}

words! {
    /// Who sees an image.
    pub enum Visibility {
        /// Everybody.
        Public = "public",
        /// Everybody who asks for it; lists leave it out.
        Community = "community",
        /// Its project, and those that it is shared with.
        Shared = "shared",
        /// Its project.
        Private = "private",
    }
}

record! {
    /// An image.
    #[derive(Clone, Debug)]
    pub struct Image in "images" {
        pub id: String,
        pub name: Option<String>,
        pub status: Status,
        pub visibility: Visibility,
        /// A project.
        pub owner: Option<String>,
        /// Whether it cannot be deleted.
        pub protected: bool,
        /// Whether lists leave it out.
        pub os_hidden: bool,
        pub disk_format: Option<String>,
        pub container_format: Option<String>,
        /// Gigabytes.
        pub min_disk: i64,
        /// Megabytes.
        pub min_ram: i64,
        pub tags: Vec<String>,
        /// Texts that the service does not know.
        pub properties: Map<String, Value>,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
        /// Of its chunks. The bytes of what is `uploading` are there when this is.
        pub manifest: Option<String>,
        pub size: Option<i64>,
        pub virtual_size: Option<i64>,
        /// MD5.
        pub checksum: Option<String>,
        pub os_hash_algo: Option<String>,
        pub os_hash_value: Option<String>,
        pub busy_until: Option<Timestamp>,
        /// Which upload brings its bytes.
        pub upload: Option<String>,
        /// A manifest of the first bytes, if the last upload was cut off.
        pub partial: Option<String>,
        /// How many these are.
        pub partial_size: i64,
        /// How long they are kept for somebody to go on.
        pub partial_until: Option<Timestamp>,
        /// Which store has the bytes of its manifest.
        pub store: String,
        /// Manifests of copies in other stores, by these.
        pub copies: Map<String, Value>,
        /// Copies of its bytes here, which its project is charged for.
        pub places: i64,
        /// Addresses on the web that have its bytes. They are asked if there is no manifest.
        pub locations: Vec<String>,
        /// What is said of each.
        pub location_metadata: Map<String, Value>,
    }
}

/// The cloud's own store, as clients call it.
pub const STORE: &str = "objects";

/// What is known of bytes that have been taken in.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Content {
    /// Where they are.
    pub written: Written,
    /// Size of the disk that they hold.
    pub virtual_size: Option<u64>,
    /// MD5, in hex digits.
    pub checksum: String,
    /// `sha512`, …
    pub algorithm: String,
    /// That one's hex digits.
    pub hash: String,
    /// The `disk_format` that was found inside a compressed file.
    #[serde(default)]
    pub unpacked_format: Option<String>,
}

fn number(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

impl Image {
    /// One that has nothing yet.
    pub fn new(owner: Option<String>, now: Timestamp) -> Image {
        Image {
            id: Uuid::new_v4().to_string(),
            name: None,
            status: Status::Queued,
            visibility: Visibility::Shared,
            owner,
            protected: false,
            os_hidden: false,
            disk_format: None,
            container_format: None,
            min_disk: 0,
            min_ram: 0,
            tags: Vec::new(),
            properties: Map::new(),
            created_at: now,
            updated_at: now,
            manifest: None,
            size: None,
            virtual_size: None,
            checksum: None,
            os_hash_algo: None,
            os_hash_value: None,
            busy_until: None,
            upload: None,
            partial: None,
            partial_size: 0,
            partial_until: None,
            store: STORE.into(),
            copies: Map::new(),
            places: 1,
            locations: Vec::new(),
            location_metadata: Map::new(),
        }
    }

    /// Whether its bytes can be looked at: clients see sums of nothing else.
    pub fn has_data(&self) -> bool {
        matches!(self.status, Status::Active | Status::Deactivated)
    }

    /// Whether its bytes wait to be imported.
    pub fn is_staged(&self) -> bool {
        matches!(self.status, Status::Uploading | Status::Importing)
    }

    /// Refuses bytes for an image of which nobody has said what they will be.
    pub fn check_formats(&self) -> Result<()> {
        let formats = [("disk_format", &self.disk_format), ("container_format", &self.container_format)];
        match formats.into_iter().find(|(_, format)| format.is_none()) {
            Some((name, _)) => {
                Err(Error::invalid(format!("Property {name} must be set prior to saving data.")))
            }
            None => Ok(()),
        }
    }

    /// Bytes that it has more here when so many take the place of its own, and of those that were to become its own.
    pub fn growth(&self, size: u64) -> u64 {
        let own = self.size.filter(|_| self.manifest.is_some());
        let own = own.and_then(|size| u64::try_from(size).ok()).unwrap_or(0);
        size.saturating_sub(own).saturating_sub(self.offset())
    }

    /// Whether an upload that found the image so when it began is still the one that brings its bytes.
    pub fn awaits(&self, begun: &Image) -> bool {
        self.upload.is_some() && self.upload == begun.upload
    }

    /// Where an upload can go on: behind what came of the last one.
    pub fn offset(&self) -> u64 {
        u64::try_from(self.partial_size).unwrap_or(0)
    }

    /// Keeps what came of an upload for who goes on with it; the manifest of what there was before.
    pub fn begin_with(&mut self, came: &Written, until: Timestamp) -> Option<String> {
        (self.partial_size, self.partial_until) = (number(came.size), Some(until));
        self.partial.replace(came.id.clone())
    }

    /// Forgets what came of an upload that was cut off; its manifest.
    pub fn begin_anew(&mut self) -> Option<String> {
        (self.partial_size, self.partial_until) = (0, None);
        self.partial.take()
    }

    /// Refuses bytes that add up to something else than was said of them.
    pub fn believes(&self, checksum: &str, hash: &str) -> Result<()> {
        for (said, is) in [(&self.checksum, checksum), (&self.os_hash_value, hash)] {
            if said.as_ref().is_some_and(|said| !said.eq_ignore_ascii_case(is)) {
                return Err(Error::invalid(format!("Checksum mismatch: the image data hashes to {is}.")));
            }
        }
        Ok(())
    }

    /// Whether its data is meant to be one disk. Kernels, ramdisks and declared archives are not.
    pub(crate) fn is_disk(&self) -> bool {
        let formats = [self.disk_format.as_deref(), self.container_format.as_deref()];
        !formats.iter().any(|format| matches!(format, Some("aki" | "ari" | "compressed" | "docker" | "ova")))
    }

    /// Takes bytes as its own.
    pub fn fill(&mut self, content: &Content) {
        if let Some(format) = &content.unpacked_format {
            self.disk_format = Some(format.clone());
            self.container_format = Some("bare".into());
        }
        self.manifest = Some(content.written.id.clone());
        self.size = Some(number(content.written.size));
        self.virtual_size = content.virtual_size.map(number);
        self.checksum = Some(content.checksum.clone());
        self.os_hash_algo = Some(content.algorithm.clone());
        self.os_hash_value = Some(content.hash.clone());
        (self.busy_until, self.upload) = (None, None);
        self.count();
    }

    /// The stores that have its bytes. The first one is read.
    pub fn stores(&self) -> Vec<&str> {
        let own = self.manifest.iter().map(|_| self.store.as_str());
        let web = self.locations.first().map(|_| WEB);
        own.chain(self.copies.keys().map(String::as_str)).chain(web).collect()
    }

    /// All its manifests.
    pub fn manifests(&self) -> Vec<String> {
        let copies = self.copies.values().filter_map(Value::as_str).map(ToOwned::to_owned);
        self.manifest.iter().cloned().chain(copies).collect()
    }

    /// Has a copy in another store from now on.
    pub fn add_copy(&mut self, store: &str, manifest: &str) {
        self.copies.insert(store.to_owned(), manifest.into());
        if store == STORE {
            // The cloud's own one is the nearest.
            self.read_from(STORE);
        }
        self.count();
    }

    /// Has none there any longer; its manifest, if there was one. Not the only one.
    pub fn take_copy(&mut self, store: &str) -> Option<String> {
        if self.stores() == [store] {
            return None;
        }
        if store == WEB {
            self.locations.clear();
            self.location_metadata.clear();
        }
        if store == self.store
            && let Some(other) = self.copies.keys().next().cloned()
        {
            self.read_from(&other);
        }
        let taken = if store == self.store {
            self.manifest.take()
        } else {
            self.copies.remove(store).and_then(|it| it.as_str().map(ToOwned::to_owned))
        };
        self.count();
        taken
    }

    /// Says how many copies there are here.
    pub(super) fn count(&mut self) {
        self.places = self.manifests().len().try_into().unwrap_or(i64::MAX);
    }

    fn read_from(&mut self, store: &str) {
        if let Some(manifest) = self.copies.remove(store).and_then(|it| it.as_str().map(ToOwned::to_owned)) {
            let before = std::mem::replace(&mut self.store, store.to_owned());
            if let Some(old) = self.manifest.replace(manifest) {
                self.copies.insert(before, old.into());
            }
        }
    }

    /// Goes back to where bytes can come in again; the manifests that it had. What came of an upload that was cut off stays.
    pub fn empty(&mut self) -> Vec<String> {
        let manifests = self.manifests();
        (self.manifest, self.store, self.places) = (None, STORE.into(), 1);
        self.copies.clear();
        self.locations.clear();
        self.location_metadata.clear();
        self.status = Status::Queued;
        (self.size, self.virtual_size, self.checksum) = (None, None, None);
        (self.os_hash_algo, self.os_hash_value) = (None, None);
        (self.busy_until, self.upload) = (None, None);
        manifests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_store_is_read_if_it_has_a_copy() {
        let mut image = Image::new(None, Timestamp::now());
        (image.store, image.manifest) = ("nas".into(), Some("n".into()));
        assert_eq!(image.take_copy("nas"), None, "it is the only one");
        image.add_copy("s3", "s");
        image.add_copy(STORE, "o");
        assert_eq!((image.stores(), image.manifest.as_deref()), (vec![STORE, "nas", "s3"], Some("o")));
        assert_eq!((image.places, image.manifests().len()), (3, 3));
        assert_eq!(image.take_copy(STORE), Some("o".into()));
        assert_eq!((image.stores(), image.manifest.as_deref()), (vec!["nas", "s3"], Some("n")));
        assert_eq!((image.take_copy("missing"), image.places), (None, 2));
        assert_eq!(image.empty(), ["n", "s"]);
        assert!(image.stores().is_empty());
    }

    #[test]
    fn what_came_of_an_upload_counts_until_the_rest_is_there() {
        let mut image = Image::new(None, Timestamp::now());
        let came = |id: &str, size| Written { id: id.into(), size };
        assert_eq!((image.begin_with(&came("a", 30), Timestamp::now()), image.offset()), (None, 30));
        assert_eq!(image.begin_with(&came("b", 40), Timestamp::now()), Some("a".into()));
        assert_eq!((image.growth(100), image.growth(10)), (60, 0));
        assert!(image.empty().is_empty() && image.manifests().is_empty());
        assert_eq!((image.begin_anew(), image.offset(), image.growth(100)), (Some("b".into()), 0, 100));
    }

    #[test]
    fn an_upload_knows_whether_another_one_has_begun() {
        let mut image = Image::new(None, Timestamp::now());
        assert!(!image.awaits(&image.clone()));
        image.upload = Some("a".into());
        let begun = image.clone();
        assert!(image.awaits(&begun));
        image.upload = Some("b".into());
        assert!(!image.awaits(&begun));
    }

    #[test]
    fn what_is_on_the_web_is_read_there_until_a_store_has_it() {
        let mut image = Image::new(None, Timestamp::now());
        (image.status, image.size) = (Status::Active, Some(5));
        image.locations = vec!["http://a/".into()];
        assert_eq!((image.stores(), image.growth(5)), (vec![WEB], 5));
        assert_eq!(image.take_copy(WEB), None, "it is the only one");
        (image.store, image.manifest) = ("nas".into(), Some("n".into()));
        image.add_copy("s3", "s");
        assert_eq!((image.stores(), image.places), (vec!["nas", "s3", WEB], 2));
        assert_eq!(image.whereabouts().len(), 3);
        assert_eq!((image.take_copy("nas"), image.take_copy("s3")), (Some("n".into()), Some("s".into())));
        assert_eq!((image.stores(), image.places), (vec![WEB], 0));
        (image.store, image.manifest) = ("nas".into(), Some("n".into()));
        assert_eq!((image.take_copy(WEB), image.stores()), (None, vec!["nas"]));
    }
}

//! Places on the web that have an image's bytes, which stay there.

use http::StatusCode;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{Image, Status};
use crate::digests::Algorithm;

/// What clients call the store of all that is on web servers.
pub const WEB: &str = "http";
/// Locations of an image.
const MOST: usize = 10;
/// Digits of an MD5.
const MD5: usize = 32;

/// A place on the web that has an image's bytes.
#[derive(Clone, Debug, Deserialize)]
pub struct Location {
    /// Its address.
    pub url: String,
    /// Whatever clients say of it.
    #[serde(default)]
    pub metadata: Map<String, Value>,
    /// What the bytes add up to.
    #[serde(default)]
    pub validation_data: Sums,
    /// Bytes, as its server says.
    #[serde(skip)]
    pub size: u64,
}

/// What somebody says that bytes add up to. That is believed until they come into a store.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Sums {
    checksum: Option<String>,
    os_hash_algo: Option<String>,
    os_hash_value: Option<String>,
}

impl Sums {
    /// Refuses what is no sum.
    pub fn check(&self) -> Result<()> {
        let is_hex =
            |text: &str, digits| text.len() == digits && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        let is_hash = match (&self.os_hash_algo, &self.os_hash_value) {
            (None, None) => true,
            (Some(algorithm), Some(value)) => {
                Algorithm::called(algorithm).is_some_and(|algorithm| is_hex(value, algorithm.digits()))
            }
            _ => false,
        };
        if is_hash && self.checksum.as_deref().is_none_or(|checksum| is_hex(checksum, MD5)) {
            return Ok(());
        }
        let message = "Invalid validation_data: 'os_hash_value' must be a hex digest for 'os_hash_algo' \
                       (sha512, sha256 or blake2b), and 'checksum' a hex MD5 digest.";
        Err(Error::invalid(message))
    }
}

/// A change of an image's locations. Places are those in [`Image::whereabouts`]; none is the last one.
#[derive(Clone, Debug)]
pub enum Relocation {
    /// One more.
    Add(Option<usize>, Location),
    /// The first ones of an image, or what is said of those that it has.
    Replace(Vec<Location>),
    /// One less.
    Remove(Option<usize>),
}

impl Relocation {
    /// The locations that it names.
    pub fn locations(&mut self) -> &mut [Location] {
        match self {
            Relocation::Add(_, location) => std::slice::from_mut(location),
            Relocation::Replace(locations) => locations,
            Relocation::Remove(_) => &mut [],
        }
    }

    /// Changes an image; those locations have been measured that are new to it.
    pub fn apply(&self, image: &mut Image) -> Result<()> {
        match self {
            Relocation::Add(at, location) => image.locate(*at, location),
            Relocation::Replace(locations) if locations.is_empty() => {
                Err(Error::Refused("Cannot set locations to empty list.".into()))
            }
            Relocation::Replace(locations) if image.status == Status::Queued => {
                locations.iter().try_for_each(|location| image.locate(None, location))
            }
            Relocation::Replace(locations) => image.describe(locations),
            Relocation::Remove(at) => image.dislocate(*at),
        }
    }
}

/// Refuses more locations than an image may have.
pub fn few(locations: usize) -> Result<()> {
    if locations <= MOST {
        return Ok(());
    }
    let message = format!("The limit has been exceeded on the number of allowed image locations, {MOST}.");
    Err(Error::OverQuota { status: StatusCode::PAYLOAD_TOO_LARGE, message })
}

fn not_now(what: &str, status: Status) -> Error {
    Error::Conflict(format!("It's not allowed to {what} locations if image status is {}.", status.word()))
}

impl Image {
    /// Where its bytes are, and what is said of each place: stores, whose addresses only this service understands, and
    /// then locations.
    pub fn whereabouts(&self) -> Vec<(String, Value)> {
        if !self.has_data() {
            return Vec::new();
        }
        let stores = self.stores().into_iter().filter(|store| *store != WEB);
        let stores = stores.map(|store| (format!("kodiak://{store}/{}", self.id), json!({ "store": store })));
        let said = |url: &String| self.location_metadata.get(url).cloned().unwrap_or_else(|| json!({}));
        stores.chain(self.locations.iter().map(|url| (url.clone(), said(url)))).collect()
    }

    /// Has its bytes at one more place. One that had none can be used then.
    fn locate(&mut self, at: Option<usize>, location: &Location) -> Result<()> {
        if !matches!(self.status, Status::Queued | Status::Active) {
            return Err(not_now("add", self.status));
        }
        self.check_formats()?;
        few(self.locations.len() + 1)?;
        if self.locations.contains(&location.url) {
            return Err(Error::invalid(format!("The location {} already exists", location.url)));
        }
        let size = i64::try_from(location.size).map_err(Error::internal)?;
        if self.status == Status::Active && self.size != Some(size) {
            let message = format!("The size of {} ({size} bytes) differs from the image size.", location.url);
            return Err(Error::Conflict(message));
        }
        self.believe(&location.validation_data)?;
        let (stores, last) =
            (self.stores().iter().filter(|store| **store != WEB).count(), self.locations.len());
        let at = at.map_or(last, |at| at.saturating_sub(stores).min(last));
        self.locations.insert(at, location.url.clone());
        self.say(location);
        (self.status, self.size) = (Status::Active, Some(size));
        // The data is not read here, so only the size of a raw disk is known.
        if self.disk_format.as_deref() == Some("raw") && self.container_format.as_deref() == Some("bare") {
            self.virtual_size = Some(size);
        }
        self.count();
        Ok(())
    }

    /// Takes sums as its own that nobody has made here.
    fn believe(&mut self, sums: &Sums) -> Result<()> {
        let is_new = self.status == Status::Queued;
        for (name, own, said) in [
            ("checksum", &mut self.checksum, &sums.checksum),
            ("os_hash_algo", &mut self.os_hash_algo, &sums.os_hash_algo),
            ("os_hash_value", &mut self.os_hash_value, &sums.os_hash_value),
        ] {
            let message = match (own.as_ref(), said) {
                (_, None) => continue,
                (Some(own), Some(said)) if own == said => continue,
                (Some(_), Some(_)) => format!("{name} is already set with a different value"),
                (None, Some(said)) if is_new => {
                    *own = Some(said.clone());
                    continue;
                }
                (None, Some(_)) => {
                    format!("New value(s) for {name} may only be provided when image status is 'queued'")
                }
            };
            return Err(Error::Conflict(message));
        }
        Ok(())
    }

    fn say(&mut self, location: &Location) {
        let mut metadata = location.metadata.clone();
        metadata.insert("store".into(), WEB.into());
        self.location_metadata.insert(location.url.clone(), metadata.into());
    }

    /// Has the same locations, of which something else is said.
    fn describe(&mut self, locations: &[Location]) -> Result<()> {
        if self.status != Status::Active {
            return Err(not_now("replace", self.status));
        }
        let known = self.whereabouts();
        if !locations.iter().map(|location| &location.url).eq(known.iter().map(|(url, _)| url)) {
            let message = "Cannot replace the locations of an image with data. Add or remove each one.";
            return Err(Error::invalid(message));
        }
        for location in locations {
            self.believe(&location.validation_data)?;
            if self.locations.contains(&location.url) {
                self.say(location);
            }
        }
        Ok(())
    }

    /// Has its bytes at one place less.
    fn dislocate(&mut self, at: Option<usize>) -> Result<()> {
        if self.status != Status::Active {
            return Err(not_now("remove", self.status));
        }
        let known = self.whereabouts();
        if known.len() < 2 {
            return Err(Error::Refused("Cannot remove last location in the image.".into()));
        }
        let found = known.get(at.unwrap_or(known.len() - 1));
        let (url, _) = found.ok_or_else(|| Error::invalid("Invalid position for removing a location."))?;
        if !self.locations.contains(url) {
            let message =
                "This is the place of a store: DELETE /v2/stores/STORE/IMAGE takes the image out of it.";
            return Err(Error::Refused(message.into()));
        }
        self.locations.retain(|known| known != url);
        self.location_metadata.remove(url);
        Ok(())
    }
}

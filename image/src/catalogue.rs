//! The catalogue: cloud images on the web that clients offer to import.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::checksum::{Checksum, is_web_url};
use crate::model::{self, Image};

/// A client looks up the image of each entry.
const MAX_ENTRIES: usize = 100;
const MAX_NAME: usize = 64;

/// The section `[image_catalogue]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CatalogueSettings {
    /// Whether there is a catalogue. Default true.
    pub enabled: bool,
    /// A file that replaces the built-in catalogue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
}

impl Default for CatalogueSettings {
    fn default() -> CatalogueSettings {
        CatalogueSettings { enabled: true, file: None }
    }
}

/// A validated catalogue. It serializes as the response of `GET /v2/info/catalogue`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Catalogue {
    #[serde(rename(deserialize = "image"))]
    images: Vec<Entry>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    title: String,
    url: String,
    checksum: String,
    login_user: String,
    #[serde(default = "qcow2")]
    disk_format: String,
    min_disk: u32,
    #[serde(default)]
    min_ram: u32,
    #[serde(default)]
    properties: BTreeMap<String, String>,
}

fn qcow2() -> String {
    "qcow2".into()
}

impl CatalogueSettings {
    /// Reads and validates the catalogue.
    pub fn load(&self) -> Result<Catalogue> {
        match &self.file {
            _ if !self.enabled => Ok(Catalogue::default()),
            None => Catalogue::parse(include_str!("catalogue.toml")),
            Some(file) => std::fs::read_to_string(file)
                .map_err(|error| Error::invalid(error.to_string()))
                .and_then(|text| Catalogue::parse(&text))
                .map_err(|error| {
                    Error::invalid(format!("cannot use image_catalogue.file {}: {error}", file.display()))
                }),
        }
    }
}

impl Catalogue {
    fn parse(text: &str) -> Result<Catalogue> {
        let catalogue: Catalogue = toml::from_str(text).map_err(|error| Error::invalid(error.to_string()))?;
        if catalogue.images.len() > MAX_ENTRIES {
            return Err(Error::invalid(format!("it has more than {MAX_ENTRIES} images")));
        }
        let mut names = BTreeSet::new();
        for entry in &catalogue.images {
            entry.check().map_err(|error| Error::invalid(format!("image {:?}: {error}", entry.name)))?;
            if !names.insert(entry.name.to_ascii_lowercase()) {
                return Err(Error::invalid(format!("two images are named {:?}", entry.name)));
            }
        }
        Ok(catalogue)
    }
}

impl Entry {
    fn check(&self) -> Result<()> {
        for (key, value) in [("name", &self.name), ("login_user", &self.login_user)] {
            let is_plain =
                value.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter));
            if !is_plain || value.len() > MAX_NAME || !value.starts_with(char::is_alphanumeric) {
                return Err(Error::invalid(format!(
                    "{key} must be a word of up to {MAX_NAME} letters, digits and \"_-.\""
                )));
            }
        }
        if !is_web_url(&self.url) {
            return Err(Error::invalid(format!("url must be an HTTP or HTTPS URL, not {:?}", self.url)));
        }
        Checksum::parse(&self.checksum)?;
        let mut image = Image::new(None, Timestamp::now());
        model::set(&mut image, "disk_format", self.disk_format.as_str().into())?;
        for (name, value) in &self.properties {
            model::set(&mut image, name, value.as_str().into())?;
            if !image.properties.contains_key(name) {
                return Err(Error::invalid(format!("{name} is not a property; remove it from properties")));
            }
        }
        Ok(())
    }
}

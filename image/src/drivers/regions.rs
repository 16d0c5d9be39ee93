//! Images of the cloud's other regions, asked with the token of whoever wants one.
//!
//! Where a region's images are is in the catalog, which is the operator's: unlike addresses that users name (see
//! [`super::web`]) it may lead inside.

use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use http::StatusCode;
use kodiak_service::client::client;
use kodiak_service::context::AUTH_TOKEN;
use kodiak_service::request::passed_on;
use kodiak_service::{Error, Result};
use reqwest::{Client, RequestBuilder, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::web::Pieces;
use crate::model::Source;

/// Bytes of an image may be on their way for so long.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// Asks Keystone where images are, and the image services there for them.
pub struct Regions {
    http: Client,
    keystone: String,
}

#[derive(Deserialize)]
struct Catalog {
    catalog: Vec<Service>,
}

#[derive(Deserialize)]
struct Service {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    endpoints: Vec<Endpoint>,
}

#[derive(Deserialize)]
struct Endpoint {
    interface: String,
    region: Option<String>,
    url: String,
}

impl Catalog {
    /// Where the images of a region are, without `/v2`. Glance does not mind how the region is capitalized.
    fn images(&self, (region, interface): (&str, &str)) -> Option<&str> {
        let services = self.catalog.iter().filter(|service| service.kind == "image");
        let mut endpoints = services.flat_map(|service| &service.endpoints);
        let found = endpoints.find(|endpoint| {
            let is_there = endpoint.region.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(region));
            is_there && endpoint.interface == interface
        });
        let url = found?.url.trim_end_matches('/');
        Some(url.strip_suffix("/v2").unwrap_or(url))
    }
}

impl Regions {
    /// Those in the catalog of a Keystone at `…/v3`. Its certificates, and those of the image services, are of the authorities
    /// in this file, or of those that the system trusts.
    pub fn new(keystone: &str, authorities: Option<&Path>) -> Result<Regions> {
        Ok(Regions::with_client(keystone, client(authorities)?))
    }

    /// Like [`Regions::new`], with a client that trusts the certificates of Keystone and the image services.
    pub fn with_client(keystone: &str, http: reqwest::Client) -> Regions {
        Regions { http, keystone: keystone.trim_end_matches('/').to_owned() }
    }

    /// The address of an image.
    pub async fn address(&self, token: &str, place: (&str, &str), id: &str) -> Result<String> {
        let asked = self.http.get(format!("{}/auth/catalog", self.keystone));
        let catalog: Catalog = read(ask(asked, token, "The catalog").await?).await?;
        let (region, interface) = place;
        let none = || {
            let message =
                format!("The catalog of your token has no {interface} image service in {region:?}.");
            Error::invalid(message)
        };
        Ok(format!("{}/v2/images/{id}", catalog.images(place).ok_or_else(none)?))
    }

    /// What is known of the image at an address.
    pub async fn find(&self, token: &str, address: &str) -> Result<Source> {
        read(ask(self.http.get(address), token, "The image in the remote region").await?).await
    }

    /// Its bytes.
    pub async fn fetch(&self, token: &str, address: &str) -> Result<Pieces> {
        let asked = self.http.get(format!("{address}/file")).timeout(LONGEST);
        let answer = ask(asked, token, "The image in the remote region").await?;
        Ok(answer.bytes_stream().map(|piece| piece.map_err(|error| silent(&error))).boxed())
    }
}

async fn ask(question: RequestBuilder, token: &str, what: &str) -> Result<Response> {
    let answer =
        passed_on(question).header(AUTH_TOKEN, token).send().await.map_err(|error| silent(&error))?;
    match answer.status() {
        StatusCode::OK => Ok(answer),
        StatusCode::UNAUTHORIZED => Err(Error::invalid(format!("{what} cannot be read with your token."))),
        status if status.is_server_error() => {
            Err(Error::Unavailable(format!("{what} is temporarily unavailable: {status}.")))
        }
        // An image without bytes answers with 204.
        status => Err(Error::invalid(format!("{what} cannot be read: {status}."))),
    }
}

async fn read<T: DeserializeOwned>(answer: Response) -> Result<T> {
    answer.json().await.map_err(|error| silent(&error))
}

fn silent(error: &reqwest::Error) -> Error {
    tracing::warn!(%error, "request to a remote region failed");
    Error::Unavailable("The remote region is unavailable.".into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_catalog_says_where_a_regions_images_are() {
        let at = |region: &str, interface: &str, url: &str| json!({ "id": "e", "region": region, "region_id": region, "interface": interface, "url": url });
        let catalog = json!({ "catalog": [
            { "type": "identity", "endpoints": [at("RegionTwo", "public", "http://keystone/v3")] },
            { "type": "image", "endpoints": [
                at("RegionOne", "public", "http://one"),
                at("RegionTwo", "internal", "http://inside/image/v2/"),
                at("RegionTwo", "public", "http://two:9292/"),
            ] },
        ], "links": {} });
        let catalog: Catalog = serde_json::from_value(catalog).unwrap();
        for (region, interface, url) in [
            ("RegionOne", "public", Some("http://one")),
            ("regiontwo", "public", Some("http://two:9292")),
            ("RegionTwo", "internal", Some("http://inside/image")),
            ("RegionOne", "internal", None),
            ("RegionThree", "public", None),
        ] {
            assert_eq!(catalog.images((region, interface)), url, "{region} {interface}");
        }
    }
}

//! The checksum that a request states for its body.

use http::HeaderMap;
pub(super) use kodiak_store::checksum::{Algorithm, Hasher, of_parts};

use super::error::S3Error;
use crate::http::header;

/// What a request says of the checksum of its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Expected {
    pub(super) algorithm: Algorithm,
    pub(super) value: Value,
}

/// Where the value of a checksum comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// A header had it.
    Given(String),
    /// A trailer was announced, and must come.
    InTrailer,
    /// Only an algorithm is named: nothing is compared.
    Made,
}

/// The algorithm and value of a request's only `x-amz-checksum-ALGORITHM` header.
pub(super) fn in_header(headers: &HeaderMap) -> Result<Option<(Algorithm, &str)>, S3Error> {
    let mut given = headers.iter().filter_map(|(name, value)| {
        Some((Algorithm::parse(name.as_str().strip_prefix("x-amz-checksum-")?)?, value))
    });
    match (given.next(), given.next()) {
        (None, _) => Ok(None),
        (Some((algorithm, value)), None) => {
            Ok(Some((algorithm, value.to_str().map_err(|_| invalid_header(algorithm.header()))?)))
        }
        (Some(_), Some(_)) => Err(S3Error::invalid_request("Expecting a single x-amz-checksum- header")),
    }
}

fn invalid_header(name: &str) -> S3Error {
    S3Error::invalid_request(format!("Value for {name} header is invalid."))
}

impl Expected {
    /// Reads the headers of a request.
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Option<Expected>, S3Error> {
        let named = header(headers, "x-amz-sdk-checksum-algorithm");
        if let Some((algorithm, value)) = in_header(headers)? {
            if algorithm.decode(value).is_none() {
                return Err(invalid_header(algorithm.header()));
            }
            if named.is_some_and(|name| Algorithm::parse(name) != Some(algorithm)) {
                return Err(invalid_header("x-amz-sdk-checksum-algorithm"));
            }
            return Ok(Some(Expected { algorithm, value: Value::Given(value.to_owned()) }));
        }
        if let Some(expected) = Expected::in_trailer(headers)? {
            return Ok(Some(expected));
        }
        let Some(name) = named.or_else(|| header(headers, "x-amz-checksum-algorithm")) else {
            return Ok(None);
        };
        let algorithm = Algorithm::parse(name).ok_or_else(|| {
            let supported = Algorithm::ALL.map(Algorithm::name).join(", ");
            S3Error::invalid_request(format!(
                "The checksum algorithm {name} is unsupported. Use one of {supported}."
            ))
        })?;
        Ok(Some(Expected { algorithm, value: Value::Made }))
    }

    /// The checksum that `x-amz-trailer` announces.
    pub(super) fn in_trailer(headers: &HeaderMap) -> Result<Option<Expected>, S3Error> {
        let Some(trailer) = header(headers, "x-amz-trailer") else { return Ok(None) };
        let algorithm = Algorithm::ALL.into_iter().find(|a| a.header().eq_ignore_ascii_case(trailer.trim()));
        let unknown =
            || S3Error::invalid_request("The value specified in the x-amz-trailer header is not supported");
        Ok(Some(Expected { algorithm: algorithm.ok_or_else(unknown)?, value: Value::InTrailer }))
    }
}

//! The text with which a machine joins: a join token, a dot, and an [`Offer`].
//!
//! The cluster sends its settings only to a node that it has admitted. The offer has what a machine must know before
//! that, to check itself and to show its plan. The offer is in postcard's encoding and URL-safe Base64.

use std::str::FromStr;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kodiak_cluster::JoinToken;
use serde::{Deserialize, Serialize};

use super::plan::{Cloud, Hypervisor};

/// Begins the offer. Postcard has no field names, so every change of the offer needs a new number.
const FORMAT: u8 = 1;
const DAMAGED: &str = "the line is incomplete, or from another version of Kodiak. Paste all of it, or get a new one \
                       with `sudo kodiak setup` on a member";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub token: JoinToken,
    pub offer: Offer,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub cloud: Cloud,
    /// Servers move only between machines with the same one.
    pub hypervisor: Option<Hypervisor>,
    pub vacancy: Option<Vacancy>,
}

/// The place of a dead machine, which the new one takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vacancy {
    pub name: String,
    pub region: u32,
    pub zone: u32,
    pub devices: Vec<String>,
}

impl Line {
    pub fn text(&self) -> Result<String> {
        let offer = postcard::to_vec(&(FORMAT, &self.offer))?;
        Ok(format!("{}.{}", self.token.text(), URL_SAFE_NO_PAD.encode(offer)))
    }
}

impl FromStr for Line {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Line> {
        let Some((token, offer)) = text.trim().split_once('.') else {
            if text.parse::<JoinToken>().is_ok() {
                bail!(
                    "this is only a token for `kodiak cluster join`. Paste the whole line, or get a new one with \
                     `sudo kodiak setup` on a member"
                );
            }
            bail!(DAMAGED);
        };

        let bytes = URL_SAFE_NO_PAD.decode(offer).ok().context(DAMAGED)?;
        let offer = bytes.strip_prefix(&[FORMAT]).and_then(|rest| postcard::from_bytes(rest).ok());
        Ok(Line { token: token.parse().ok().context(DAMAGED)?, offer: offer.context(DAMAGED)? })
    }
}

#[cfg(test)]
mod tests {
    use kodiak_cluster::{ClusterId, Fingerprint};

    use super::super::plan::Database;
    use super::*;

    #[test]
    fn a_line_is_read_as_it_was_written_and_a_cut_one_is_refused() {
        let cloud = Cloud {
            database: Database::Managed,
            has_servers: true,
            has_https: true,
            s3_port: 8080,
            address: Some([10, 1, 0, 240].into()),
            lan: "10.1.0.200-10.1.0.239".parse().ok(),
            raises_replicas: false,
        };
        let line = Line {
            token: JoinToken::new(ClusterId([1; 16]), Fingerprint([7; 32]), 99, Vec::new()),
            offer: Offer { cloud, hypervisor: Some(Hypervisor::Kvm), vacancy: None },
        };

        let text = line.text().unwrap();
        assert_eq!(text.parse::<Line>().unwrap(), line);
        for length in 0..text.len() {
            assert!(text[..length].parse::<Line>().is_err(), "{length}");
        }
    }
}

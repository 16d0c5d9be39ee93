//! Login tokens: a profile in one line, whose key works only to get the real one.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::{Context, Error, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use super::pin::Pin;

/// Join tokens start with `kodiak1-` too.
const PREFIX: &str = "kodiak1-login-";

/// The fields are encoded in this order, so a later release can add one only with another prefix.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoginToken {
    pub pin: Pin,
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
    /// The S3 URL of each node.
    pub nodes: BTreeMap<String, String>,
}

impl LoginToken {
    pub(crate) fn text(&self) -> Result<String> {
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(postcard::to_vec(self)?)))
    }
}

impl FromStr for LoginToken {
    type Err = Error;

    /// Ignores white space, which a terminal or a mail program may add where it wraps the line.
    fn from_str(text: &str) -> Result<LoginToken> {
        let text: String = text.trim_start_matches('\u{feff}').split_whitespace().collect();
        ensure!(
            text.parse::<kodiak_cluster::JoinToken>().is_err(),
            "this token lets a node join a cluster. `kodiak admin token NAME` prints one for a login"
        );
        let bytes = text.strip_prefix(PREFIX).and_then(|encoded| URL_SAFE_NO_PAD.decode(encoded).ok());
        let token = bytes.and_then(|bytes| postcard::from_bytes(&bytes).ok());
        token.context("invalid login token: pass the complete token that `kodiak admin token NAME` prints")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_token_is_accepted_and_a_cut_one_is_refused() {
        let token = LoginToken {
            pin: Pin::of_cloud(&[7; 32]).unwrap(),
            region: "us-east-1".into(),
            access_key: "KDAK".into(),
            secret_key: Secret::new("secret"),
            nodes: [("n1".to_owned(), "http://n1:8080".to_owned())].into(),
        };
        let text = token.text().unwrap();

        let wrapped = format!("{}\r\n  {}\n", &text[..40], &text[40..]);
        assert_eq!(wrapped.parse::<LoginToken>().unwrap().nodes, token.nodes);
        for length in 0..text.len() {
            assert!(text[..length].parse::<LoginToken>().is_err(), "{length}");
        }
    }
}

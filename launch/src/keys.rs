//! The user's ssh public key.

use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::api::{COMPUTE, Cloud, Error, Request, Result};

/// The key that a server accepts.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Key {
    /// The name of one of the user's key pairs.
    Pair(String),
    /// The text of an OpenSSH public key. It becomes a key pair unless the user has one for it.
    Public(String),
}

#[derive(Deserialize)]
struct Listed {
    keypair: KeyPair,
}

#[derive(Deserialize)]
struct KeyPair {
    name: String,
    public_key: String,
}

/// The only key in a text. Nothing else is sent, in case the text is a private key.
fn key_line(text: &str) -> Result<String> {
    if text.contains("PRIVATE KEY") || text.contains("PuTTY-User-Key-File") {
        return Err(Error::invalid(
            "This is a private key. Use the public key, whose file name ends in .pub.",
        ));
    }
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    match lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect::<Vec<_>>()[..] {
        [line] if ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| line.starts_with(kind)) => {
            Ok(line.split_whitespace().collect::<Vec<_>>().join(" "))
        }
        _ => Err(Error::invalid(
            "The public key must be one line in OpenSSH's format, as in ~/.ssh/id_ed25519.pub.",
        )),
    }
}

/// The key's comment, and a digest that keeps two keys with one comment apart.
fn pair_name(line: &str) -> String {
    let is_allowed = |letter: &char| letter.is_ascii_alphanumeric() || "_-@.".contains(*letter);
    let comment: String =
        line.split(' ').nth(2).unwrap_or_default().chars().filter(is_allowed).take(64).collect();
    let comment = if comment.is_empty() { "key" } else { &comment };
    format!("{comment}-{}", &blake3::hash(line.as_bytes()).to_hex()[..6])
}

impl Cloud {
    /// The name of the key pair for `key`.
    pub(crate) async fn key_pair(&self, key: &Key) -> Result<String> {
        let line = match key {
            Key::Pair(name) => {
                return self.send(Request::get(COMPUTE, &["os-keypairs", name])).await.map(|()| name.clone());
            }
            Key::Public(text) => key_line(text)?,
        };
        if let Some(name) = self.find_pair(&line).await? {
            return Ok(name);
        }
        let name = pair_name(&line);
        let body = json!({ "keypair": { "name": name, "public_key": line } });
        match self.send(Request::post(COMPUTE, &["os-keypairs"], body)).await {
            // Another launch was faster.
            Err(error) if error.status == StatusCode::CONFLICT => self.find_pair(&line).await?.ok_or(error),
            created => created.map(|()| name),
        }
    }

    async fn find_pair(&self, line: &str) -> Result<Option<String>> {
        let pairs: Vec<Listed> = self.fetch(Request::get(COMPUTE, &["os-keypairs"]), "keypairs").await?;
        let is_same = |pair: &KeyPair| {
            key_line(&pair.public_key).is_ok_and(|other| other.split(' ').take(2).eq(line.split(' ').take(2)))
        };
        Ok(pairs.into_iter().map(|listed| listed.keypair).find(is_same).map(|pair| pair.name))
    }
}

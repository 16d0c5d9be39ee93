//! Profiles: what `kodiak login` saves, so that commands reach a cloud from another computer.

mod connect;
pub mod pin;
pub mod token;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::data;
pub use connect::encrypted_url;
use pin::Pin;

const EXTENSION: &str = "toml";
const MAX_NAME: usize = 63;
/// The name of `proxy.public_url` or the shared address among the nodes. It is no valid node name, and sorts first.
pub(crate) const PUBLIC_URL: &str = "(public)";

/// One cloud, and a key for it. Nothing changes the file after the login.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Profile {
    #[serde(skip)]
    pub file: PathBuf,
    /// A node that must not get the next command.
    #[serde(skip)]
    pub avoided_node: Option<String>,
    /// The key's name in `kodiak admin list`.
    pub key_name: String,
    pub access_key: String,
    pub secret_key: Secret,
    pub region: String,
    pub pin: Pin,
    /// The S3 URLs that the user has given. They are tried first.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// The S3 URL of each node at the time of the login.
    #[serde(default)]
    pub nodes: BTreeMap<String, String>,
}

/// What commands have learned since the login. It has a file of its own, which can be lost or read-only.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Learned {
    nodes: Option<BTreeMap<String, String>>,
    last_address: Option<String>,
}

/// Checks the name of a profile or of an admin key. Also usable as a clap value parser.
pub fn parse_name(text: &str) -> Result<String> {
    let is_valid = text.len() <= MAX_NAME
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte));
    ensure!(is_valid, "use up to {MAX_NAME} letters, digits and `-_.@`, and start with a letter or digit");
    Ok(text.to_owned())
}

/// The ID of an admin key's OpenStack user, and of that user's application credential.
pub fn openstack_id(access_key: &str) -> String {
    hex::encode(&Sha256::digest(access_key)[..16])
}

fn folder() -> Option<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(base.join("kodiak/profiles"))
}

/// The file of a profile, which need not exist. A name with a slash is a path.
pub fn file_of(name: &str) -> Result<PathBuf> {
    // The text may be a profile's content, so no error must quote it.
    ensure!(
        !name.contains('\n') && !name.contains("secret_key"),
        "--profile and KODIAK_CLIENT_PROFILE take the name or path of a profile, not its content"
    );
    if name.contains('/') {
        return Ok(std::path::absolute(name)?);
    }
    let name = parse_name(name).with_context(|| format!("invalid profile name {name:?}"))?;
    let folder = folder().context("set HOME or XDG_CONFIG_HOME, or give the profile as a path")?;
    Ok(folder.join(format!("{name}.{EXTENSION}")))
}

/// The names of this user's profiles, sorted.
pub fn names() -> Vec<String> {
    let entries = folder().and_then(|folder| std::fs::read_dir(folder).ok()).into_iter().flatten().flatten();
    let name = |entry: std::fs::DirEntry| {
        Some(entry.file_name().to_str()?.strip_suffix(EXTENSION)?.strip_suffix('.')?.to_owned())
    };
    let mut names: Vec<String> = entries.filter_map(name).filter(|name| parse_name(name).is_ok()).collect();
    names.sort();
    names
}

impl Profile {
    /// Reads the profile with this name or path.
    pub fn load(name: &str) -> Result<Profile> {
        let file = file_of(name)?;
        let text = match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound && Path::new(name).is_file() => {
                bail!("there is no profile {name}. For the file in this directory, write ./{name}")
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("there is no profile {name}. Create it with `kodiak login`, or see `kodiak profiles`")
            }
            text => text.with_context(|| format!("cannot read {}", file.display()))?,
        };
        // The parser's own message would quote a line, which may be the secret.
        let profile: Profile = toml::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| anyhow::anyhow!("{} is not a profile: {}", file.display(), error.message()))?;
        Ok(Profile { file, ..profile })
    }

    /// The user's only profile, or `None`. It fails if there are several, because none of them is a safe guess.
    pub fn only() -> Result<Option<Profile>> {
        match &names()[..] {
            [] => Ok(None),
            [name] => Profile::load(name).map(Some),
            all => bail!("choose a cloud with --profile or KODIAK_CLIENT_PROFILE: {}", all.join(", ")),
        }
    }

    /// Its name in messages and in `--profile`.
    pub fn name(&self) -> String {
        let is_in_folder = self.file.parent() == folder().as_deref();
        let stem = self.file.file_stem().filter(|_| is_in_folder);
        stem.map_or(self.file.as_path(), Path::new).display().to_string()
    }

    pub fn save(&self) -> Result<()> {
        self.file.parent().map(data::make_folder).transpose()?;
        let text = format!("# Written by `kodiak login`. It holds a secret key.\n{}", toml::to_string(self)?);
        data::write_secret(&self.file, text.as_bytes())?;
        self.remove_companions();
        Ok(())
    }

    pub fn remove(&self) -> Result<()> {
        self.remove_companions();
        std::fs::remove_file(&self.file).with_context(|| format!("cannot remove {}", self.file.display()))
    }

    fn remove_companions(&self) {
        for file in [self.learned_file(), self.ca_file()] {
            let _ = std::fs::remove_file(file);
        }
    }

    /// Where the certificate of the cloud's HTTPS authority is kept for other programs.
    pub fn ca_file(&self) -> PathBuf {
        self.file.with_added_extension("ca.pem")
    }

    fn learned_file(&self) -> PathBuf {
        self.file.with_added_extension("addresses")
    }

    fn learned(&self) -> Learned {
        let text = std::fs::read(self.learned_file()).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    fn learn(&self, change: impl FnOnce(&mut Learned)) {
        let before = self.learned();
        let mut after = before.clone();
        change(&mut after);
        if after != before && self.file.exists() {
            let _ = serde_json::to_vec(&after).map(|text| data::write_secret(&self.learned_file(), &text));
        }
    }

    /// Takes over a node's list of the members. One whose address that node does not know keeps its old one.
    pub(crate) fn learn_nodes(&self, members: BTreeMap<String, Option<String>>) {
        self.learn(|learned| {
            let known = learned.nodes.as_ref().unwrap_or(&self.nodes);
            let address = |(name, url): (String, Option<String>)| {
                let url = url.or_else(|| known.get(&name).cloned())?;
                Some((name, url))
            };
            let nodes: BTreeMap<_, _> = members.into_iter().filter_map(address).collect();
            learned.nodes = (nodes != self.nodes).then_some(nodes);
        });
    }

    /// The members that had an address when a node last said.
    pub fn node_names(&self) -> Vec<String> {
        let nodes = self.learned().nodes.unwrap_or_else(|| self.nodes.clone());
        nodes.into_keys().filter(|name| name != PUBLIC_URL).collect()
    }

    /// Every S3 URL to try, starting with the one that worked last.
    pub fn urls(&self) -> Vec<String> {
        let Learned { nodes, last_address } = self.learned();
        let nodes = nodes.as_ref().unwrap_or(&self.nodes);
        let mut urls = self.addresses.clone();
        for url in nodes.values() {
            urls.extend((!urls.contains(url)).then(|| url.clone()));
        }
        urls.sort_by_key(|url| Some(url) != last_address.as_ref());

        if let Some(avoided) = &self.avoided_node {
            urls.retain(|url| nodes.get(avoided) != Some(url));
            // A load balancer may choose that node.
            urls.sort_by_key(|url| self.addresses.contains(url) || nodes.get(PUBLIC_URL) == Some(url));
        }
        urls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_follows_the_members_and_keeps_the_address_of_a_silent_one() {
        let folder = tempfile::tempdir().unwrap();
        let url = |name: &str| format!("http://{name}:8080");
        let profile = Profile {
            file: folder.path().join("lab.toml"),
            avoided_node: None,
            key_name: "laptop".into(),
            access_key: "a".into(),
            secret_key: Secret::new("s"),
            region: "r".into(),
            pin: Pin::of_cloud(&[7; 32]).unwrap(),
            addresses: vec![url("tunnel")],
            nodes: ["n1", "n2"].map(|name| (name.to_owned(), url(name))).into(),
        };
        profile.save().unwrap();

        profile.learn_nodes([("n2".into(), None), ("n3".into(), Some(url("n3")))].into());

        let loaded = Profile::load(profile.file.to_str().unwrap()).unwrap();
        assert_eq!(loaded.urls(), ["tunnel", "n2", "n3"].map(url));
        assert_eq!(Profile { avoided_node: Some("n2".into()), ..loaded }.urls(), ["n3", "tunnel"].map(url));
    }

    #[test]
    fn a_name_cannot_leave_the_folder_or_look_like_an_option() {
        for name in ["", "..", ".hidden", "-x", "a b", "a\n", &"x".repeat(64)] {
            assert!(parse_name(name).is_err(), "{name:?}");
        }
        assert!(parse_name("ada@laptop-2.lab").is_ok());
    }
}

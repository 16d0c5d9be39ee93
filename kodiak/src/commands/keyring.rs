//! `kodiak keyring`: the master keys of encryption at rest.

mod credentials;

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use hyper::Method;
use kodiak_node::config::data;
use kodiak_node::output::say;
use kodiak_node::s3_client::Target;
use kodiak_proxy::s3::KEYRING_ROUTE;
use kodiak_proxy::store::KeyVersion;

const BACK_UP: &str = "Back up the keyring with `kodiak keyring export FILE`.";

/// See `kodiak keyring --help`.
#[derive(Subcommand, Debug)]
pub enum KeyringCommand {
    /// Create a master key for SSE-KMS. Clients use its name as the key ID.
    #[command(after_help = "Example: kodiak keyring create finance")]
    Create {
        /// 1 to 64 letters, digits, '-', '_' or '.'.
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// List all versions of all master keys, and check that the node can unwrap them.
    #[command(after_help = "Example: kodiak keyring list --data /srv/kodiak")]
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Add a version to a master key. New objects use it, and existing objects stay readable.
    #[command(after_help = "Example: kodiak keyring rotate finance")]
    Rotate {
        /// The key. SSE-S3 uses `default`.
        #[arg(default_value = "default")]
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Wrap the keyring with the first key in the node's root key file.
    #[command(after_help = "Example: kodiak keyring rewrap
First give every node the new key: see proxy.encryption.root_key.")]
    Rewrap {
        #[command(flatten)]
        target: Target,
    },
    /// Write a backup of the keyring. It is useless without the root key.
    #[command(after_help = "Example: kodiak keyring export keyring.json")]
    Export {
        /// The file to create.
        file: PathBuf,
        #[command(flatten)]
        target: Target,
    },
    /// Add the key versions in a backup that the keyring lacks.
    #[command(after_help = "Example: kodiak keyring import keyring.json")]
    Import {
        /// A file from `kodiak keyring export`.
        file: PathBuf,
        #[command(flatten)]
        target: Target,
    },
    /// Rotate the key that derives the secrets of access keys and encrypts session tokens.
    #[command(subcommand)]
    Credentials(credentials::CredentialsCommand),
}

/// Runs the command.
pub fn run(command: KeyringCommand) -> Result<()> {
    match command {
        KeyringCommand::Credentials(command) => credentials::run(command)?,
        KeyringCommand::Create { name, target } => add_version(&target, "create", &name)?,
        KeyringCommand::Rotate { name, target } => add_version(&target, "rotate", &name)?,
        KeyringCommand::List { json, target } => print(&list(&target)?, json),
        KeyringCommand::Rewrap { target } => {
            let versions = call(&target, Method::POST, "rewrap", Vec::new())?;
            say!("Key versions rewrapped: {}. {BACK_UP}", versions.len());
        }
        KeyringCommand::Export { file, target } => {
            // An older backup may hold keys that the keyring has lost.
            ensure!(!file.exists(), "{} already exists: choose another file", file.display());
            let versions = list(&target)?;
            data::write_secret(&std::path::absolute(&file)?, &serde_json::to_vec_pretty(&versions)?)?;
            say!("Key versions written to {}: {}.", file.display(), versions.len());
        }
        KeyringCommand::Import { file, target } => {
            let versions = call(&target, Method::POST, "import", serde_json::to_vec(&read_backup(&file)?)?)?;
            say!("Key versions added: {}.", versions.len());
        }
    }
    Ok(())
}

fn call(target: &Target, method: Method, action: &str, body: Vec<u8>) -> Result<Vec<KeyVersion>> {
    let response = target.call(method, KEYRING_ROUTE, action, body)?;
    serde_json::from_slice(&response)
        .context("unexpected response: the server may be too old to have a keyring")
}

fn list(target: &Target) -> Result<Vec<KeyVersion>> {
    call(target, Method::GET, "", Vec::new())
}

fn add_version(target: &Target, action: &str, name: &str) -> Result<()> {
    for version in call(target, Method::POST, action, name.into())? {
        say!("The key {} now encrypts with version {}. {BACK_UP}", version.name, version.id);
    }
    Ok(())
}

fn read_backup(file: &Path) -> Result<Vec<KeyVersion>> {
    let bytes = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let json = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    // The parser's message is left out: it could quote a key file that was named by mistake.
    serde_json::from_slice(json).ok().with_context(|| format!("{} is not a keyring backup", file.display()))
}

/// `versions` is ordered by age.
fn print(versions: &[KeyVersion], json: bool) {
    let is_current = |version: &KeyVersion| {
        versions.iter().rfind(|other| other.active && other.name == version.name) == Some(version)
    };
    let created = |version: &KeyVersion| {
        let at = time::OffsetDateTime::from(UNIX_EPOCH + Duration::from_micros(version.created));
        format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
    };
    if json {
        let entry = |version| {
            let (current, created) = (is_current(version), created(version));
            serde_json::json!({ "name": version.name, "id": version.id, "created": created, "current": current })
        };
        say!("{:#}", versions.iter().map(entry).collect::<serde_json::Value>());
        return;
    }
    say!("{:<16}  {:<20}  {:<7}  NAME", "VERSION", "CREATED", "CURRENT");
    for version in versions {
        let current = if is_current(version) { "yes" } else { "no" };
        say!("{}  {}  {current:<7}  {}", version.id, created(version), version.name);
    }
}

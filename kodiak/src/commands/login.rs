//! `kodiak login`, `kodiak logout` and `kodiak profiles`.

use std::io::IsTerminal;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_node::command::admin_keys::{self, IssuedKey};
use kodiak_node::command::{Request, client};
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::destination::{Destination, PROFILE_HELP, has_default_node};
use kodiak_node::output::{complain, say};
use kodiak_node::profile::token::LoginToken;
use kodiak_node::profile::{self, Profile};
use kodiak_node::text::table;
use reqwest::Url;
use serde_json::json;

use crate::cloud_client::read_text;
use crate::invocation::Printer;

const LOGIN: &str = "Examples:
  kodiak login kodiak1-login-...                     `kodiak admin token NAME` prints this on a node
  kodiak login kodiak1-login-... --profile lab       a further cloud
  kodiak login --address localhost:8080 < token      through a forwarded port
Profiles are in `$XDG_CONFIG_HOME/kodiak/profiles` or `~/.config/kodiak/profiles`.";

/// See `kodiak login --help`.
#[derive(Args, Debug)]
#[command(after_help = LOGIN)]
pub struct Login {
    /// The token. Default: read from standard input.
    token: Option<String>,
    /// The name or path under which to save the profile.
    #[arg(long, env = "KODIAK_CLIENT_PROFILE", value_name = "NAME", default_value = "default")]
    profile: String,
    /// An address of the S3 port to try before the nodes' own, such as a load balancer's. Repeatable.
    #[arg(long, value_name = "HOST:PORT")]
    address: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn read_token(given: Option<String>) -> Result<LoginToken> {
    let text = match given {
        Some(text) => text,
        None if std::io::stdin().is_terminal() => crate::prompt::secret("Token: ")?,
        None => read_text("/dev/stdin".as_ref())?,
    };
    text.trim().trim_start_matches("kodiak login").parse()
}

/// An address without a scheme gets that of the nodes' own URLs.
fn parse_address(address: &str, token: &LoginToken) -> Result<String> {
    let is_https = token.nodes.values().any(|url| url.starts_with("https://"));
    let scheme = if is_https { "https" } else { "http" };
    let url = if address.contains("://") { address.to_owned() } else { format!("{scheme}://{address}") };
    let is_origin = |url: &Url| {
        ["http", "https"].contains(&url.scheme()) && url.as_str() == url.origin().ascii_serialization() + "/"
    };
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let url = Url::parse(&url).ok().filter(|url| is_origin(url) && (has_port || address.contains("://")));
    Ok(url
        .with_context(|| format!("--address must be HOST:PORT, not {address:?}"))?
        .origin()
        .ascii_serialization())
}

pub fn login(arguments: Login) -> Result<()> {
    let token = read_token(arguments.token)?;
    let invited = Profile {
        file: profile::file_of(&arguments.profile)?,
        avoided_node: None,
        key_name: String::new(),
        addresses: arguments.address.iter().map(|it| parse_address(it, &token)).collect::<Result<_>>()?,
        access_key: token.access_key,
        secret_key: token.secret_key,
        region: token.region,
        pin: token.pin,
        nodes: token.nodes,
    };
    let replaced = check_replaceable(&invited)?;

    let request = Request::new::<admin_keys::Login>(json!({}));
    let key: IssuedKey = client::ask(&Destination::Profile(invited.clone().into()), &request)?;
    let profile =
        Profile { key_name: key.name, access_key: key.access_key, secret_key: key.secret_key, ..invited };
    profile.save().with_context(|| {
        format!("the token is used up. Revoke the key {}, and start again", profile.key_name)
    })?;

    let name = profile.name();
    if let Some(old) = replaced.map(|old| old.key_name).filter(|old| *old != profile.key_name) {
        complain(format_args!(
            "Warning: the profile {name} had the key {old}. If no other computer uses it, run: kodiak admin revoke {old}"
        ));
    }
    if arguments.json {
        let file = &profile.file;
        say!(
            "{:#}",
            json!({ "profile": name, "file": file, "key": profile.key_name, "access": key.access, "expires": key.expires })
        );
        return Ok(());
    }
    let until = key.expires.map(|time| format!(", until {time}")).unwrap_or_default();
    say!(
        "Logged in with the key {} (access: {}{until}). Saved the profile {name}.",
        profile.key_name,
        key.access
    );
    if has_default_node() || profile::names() != [name.clone()] {
        say!(
            "Commands use it with --profile {0}, or after: export KODIAK_CLIENT_PROFILE={0}",
            shell_word(&name)
        );
    } else {
        say!("Commands now use it. Try: kodiak status");
    }
    Ok(())
}

/// Fails before the token is used up, if the profile could not be saved or would replace another cloud's.
/// Returns the profile that it replaces.
fn check_replaceable(new: &Profile) -> Result<Option<Profile>> {
    let old = new.file.exists().then(|| Profile::load(&new.file.to_string_lossy())).transpose()?;
    if let Some(old) = &old {
        ensure!(
            old.pin == new.pin,
            "the profile {} belongs to another cloud. Choose another name with --profile",
            old.name()
        );
    }
    let probe = Profile { file: new.file.with_added_extension("new"), ..new.clone() };
    probe.save()?;
    probe.remove()?;
    Ok(old)
}

/// See `kodiak logout --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak logout --profile lab")]
pub struct Logout {
    #[arg(long, env = "KODIAK_CLIENT_PROFILE", value_name = "NAME", help = PROFILE_HELP)]
    profile: Option<String>,
    /// Only delete the profile, as for a cloud that is gone or a key that is already revoked.
    #[arg(long)]
    forget: bool,
}

/// The named profile, or the only one.
pub fn chosen(name: Option<&str>) -> Result<Profile> {
    match name {
        Some(name) => Profile::load(name),
        None => Profile::only()?.context("there is no profile. Create one with `kodiak login`"),
    }
}

pub fn logout(arguments: Logout) -> Result<()> {
    let profile = chosen(arguments.profile.as_deref())?;
    if !arguments.forget {
        let request = Request::new::<admin_keys::Logout>(json!({}));
        client::run(&Destination::Profile(profile.clone().into()), &request, Rc::new(Printer::new(false)))
            .context("cannot revoke the key (--forget deletes the profile anyway)")?;
    }
    profile.remove()?;
    say!("Deleted the profile {}.", profile.name());
    Ok(())
}

/// See `kodiak profiles --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak profiles")]
pub struct Profiles {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn profiles(arguments: Profiles) -> Result<()> {
    let profiles = profile::names().iter().map(|name| Profile::load(name)).collect::<Result<Vec<_>>>()?;
    if arguments.json {
        let entry = |it: &Profile| json!({ "name": it.name(), "key": it.key_name, "file": it.file, "addresses": it.urls() });
        say!("{:#}", json!(Vec::from_iter(profiles.iter().map(entry))));
    } else if profiles.is_empty() {
        say!("No profiles. Create one with `kodiak login`.");
    } else {
        let row = |it: &Profile| [it.name(), it.key_name.clone(), it.urls().join(" ")];
        say!("{}", table(["PROFILE", "KEY", "ADDRESSES"], profiles.iter().map(row)));
    }
    Ok(())
}

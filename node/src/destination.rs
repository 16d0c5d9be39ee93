//! Which cloud a command acts on: the node in a data directory, an S3 endpoint, or a profile's.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use hyper::Uri;

use crate::config::{data, host_folder};
use crate::profile::Profile;

/// The help of `--profile`.
pub const PROFILE_HELP: &str =
    "A profile of `kodiak login`, by name or path. Default: the only one, unless this machine has a node";

#[derive(Args, Clone, Debug, Default)]
#[group(skip)]
struct Flags {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// S3 URL to use instead of a data directory. Reads `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_DEFAULT_REGION` and `AWS_CA_BUNDLE`.
    #[arg(long, value_name = "URL")]
    endpoint: Option<Uri>,
    #[arg(long, env = "KODIAK_CLIENT_PROFILE", value_name = "NAME", help = PROFILE_HELP)]
    profile: Option<String>,
}

/// The options that choose a [`Destination`].
#[derive(Clone, Debug, Default)]
pub struct Choice {
    flags: Flags,
    /// The values come from the command line, not from variables.
    has_data_flag: bool,
    has_profile_flag: bool,
}

pub enum Destination {
    /// The path of a node's configuration file.
    Local(PathBuf),
    Endpoint(Uri),
    Profile(Box<Profile>),
}

/// Whether a command without options could mean a node on this machine. A profile must then be named.
pub fn has_default_node() -> bool {
    std::env::var_os("KODIAK_DATA").is_some()
        || holds_node(&data::default_folder())
        || Path::new(data::SYSTEM).join(data::CONFIG).exists()
}

/// A directory that cannot be read may hold one.
fn holds_node(folder: &Path) -> bool {
    [data::CONFIG, data::WAITING].iter().any(|name| folder.join(name).try_exists().unwrap_or(true))
        || host_folder::is_host(folder)
}

impl Choice {
    pub fn local(folder: &Path) -> Choice {
        let flags = Flags { data: Some(folder.to_owned()), ..Flags::default() };
        Choice { flags, has_data_flag: true, has_profile_flag: false }
    }

    /// Whether the command line names another computer's cloud.
    pub fn is_explicitly_remote(&self) -> bool {
        self.has_profile_flag || self.flags.endpoint.is_some()
    }

    /// Flags win over variables, and a node on this machine wins over a profile that is not named.
    pub fn resolve(&self) -> Result<Destination> {
        let Flags { data, endpoint, profile } = &self.flags;
        ensure!(
            !(self.has_profile_flag && (self.has_data_flag || endpoint.is_some())),
            "--profile cannot be combined with --data or --endpoint"
        );
        if let Some(endpoint) = endpoint {
            return Ok(Destination::Endpoint(endpoint.clone()));
        }
        let named = profile.as_deref().filter(|name| self.has_profile_flag || !name.is_empty());
        if let Some(name) = named.filter(|_| !self.has_data_flag) {
            return Ok(Destination::Profile(Profile::load(name)?.into()));
        }

        if data.is_none()
            && !has_default_node()
            && let Some(profile) = Profile::only()?
        {
            return Ok(Destination::Profile(profile.into()));
        }
        Ok(Destination::Local(data.clone().unwrap_or_else(data::default_folder).join(data::CONFIG)))
    }
}

impl FromArgMatches for Choice {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Choice, clap::Error> {
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        Ok(Choice {
            flags: Flags::from_arg_matches(matches)?,
            has_data_flag: is_flag("data"),
            has_profile_flag: is_flag("profile"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Choice::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl Args for Choice {
    fn augment_args(command: Command) -> Command {
        Flags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args_for_update(command)
    }
}

/// The directory of a configuration file.
pub fn folder_of(config: &Path) -> &Path {
    config.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

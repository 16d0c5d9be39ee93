//! The command line of `kodiak setup`.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Result, bail};
use clap::{Args, value_parser};
use kodiak_auth::Secret;

use super::line::Line;
use super::plan::{Hypervisor, Range};

const EXAMPLES: &str = "Examples:
  sudo kodiak setup                 on the first machine: create a cloud, or grow a standalone node into one
  sudo kodiak setup kodiak1-...     on each other machine, with a line that the first has printed
  sudo kodiak setup                 on a member: start what is not running, and print a new line
  sudo kodiak setup --replace n2    on a member: print the line for the successor of the dead machine n2
  sudo kodiak setup --yes --disk /dev/sdb --address 192.168.1.240 --lan 192.168.1.200-192.168.1.239
If the command fails or is interrupted, run it again.";

/// See `kodiak setup --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Setup {
    /// The line that a member has printed. It admits one machine within an hour.
    // Not parsed by clap, whose errors print the value.
    #[arg(env = "KODIAK_TOKEN", hide_env_values = true, value_parser = secret)]
    line: Option<Secret>,
    /// This machine's name: a-z, 0-9 and '-'. Default: its host name.
    #[arg(long)]
    pub(super) name: Option<String>,
    /// This machine's fixed IPv4 address. Default: the one that leads to the other machines or the default gateway.
    #[arg(long)]
    pub(super) ip: Option<Ipv4Addr>,
    /// An empty block device to format and mount, or an empty directory on a mounted disk. Repeatable. Default: a
    /// directory in the data directory.
    #[arg(long, value_name = "PATH")]
    pub(super) disk: Vec<PathBuf>,
    /// A failure domain that several machines share, such as a rack. Default: 1.
    #[arg(long)]
    pub(super) zone: Option<u32>,
    /// How servers run. Default: as on the other machines, or else kvm if it works and qemu if not.
    #[arg(long, value_enum, conflicts_with = "object_storage_only")]
    pub(super) hypervisor: Option<Hypervisor>,
    /// First machine: an unused address of the LAN, on which the whole cloud answers, or `none`. Default with --yes:
    /// none.
    #[arg(long, value_name = "IP")]
    pub(super) address: Option<OrNone<Ipv4Addr>>,
    /// First machine: unused addresses of the LAN for servers, or `none`. Default with --yes: none.
    #[arg(long, value_name = "FIRST-LAST", conflicts_with = "object_storage_only")]
    pub(super) lan: Option<OrNone<Range>>,
    /// First machine: serve only S3, Swift and their dashboard. That needs no database and no hypervisor.
    #[arg(long)]
    pub(super) object_storage_only: bool,
    /// First machine: serve plain HTTP, as for the clients of an existing node or behind a reverse proxy.
    #[arg(long)]
    pub(super) no_https: bool,
    /// First machine: the URL of an empty PostgreSQL database that you run. Prefer the variable: other users can see a
    /// command line. Default: Kodiak runs the database.
    #[arg(long, value_name = "URL", env = "KODIAK_DATABASE", hide_env_values = true, value_parser = secret)]
    #[arg(conflicts_with = "object_storage_only")]
    pub(super) database: Option<Secret>,
    /// On a member: give up this dead machine, and print the line for its successor.
    #[arg(long, value_name = "NAME", conflicts_with = "lines")]
    pub(super) replace: Option<String>,
    /// How many lines to print for further machines. Default: enough for three machines, or else one on a member.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u8).range(..=20))]
    pub(super) lines: Option<u8>,
    /// Ask nothing: use the defaults, and apply the plan. Required without a terminal.
    #[arg(long, short)]
    pub(super) yes: bool,
    /// The user who runs Kodiak. Default: the owner of the data directory, or else kodiak.
    #[arg(long)]
    pub(super) user: Option<String>,
    /// Data directory. Default: /var/lib/kodiak.
    #[arg(long, env = "KODIAK_DATA")]
    pub(super) data: Option<PathBuf>,
    /// Carries out one step for the parent process.
    #[arg(long, hide = true)]
    pub(super) step: bool,
}

fn secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::new(text))
}

impl Setup {
    pub(super) fn line(&self) -> Result<Option<Line>> {
        let Some(text) = &self.line else { return Ok(None) };
        let line = text.expose().parse()?;

        let for_the_cloud = [
            ("--address", self.address.is_some()),
            ("--lan", self.lan.is_some()),
            ("--object-storage-only", self.object_storage_only),
            ("--no-https", self.no_https),
            ("--database", self.database.is_some()),
        ];
        refuse(
            &for_the_cloud,
            "is decided by the first machine, and the line carries it. Leave it out here",
        )?;
        refuse(
            &[("--replace", self.replace.is_some())],
            "belongs on a running member. Run `sudo kodiak setup --replace NAME` there, and use the line that it prints",
        )?;
        Ok(Some(line))
    }
}

/// Fails with the first of the flags that was given.
pub fn refuse(flags: &[(&str, bool)], reason: &str) -> Result<()> {
    match flags.iter().find(|(_, is_given)| *is_given) {
        Some((flag, _)) => bail!("{flag} {reason}"),
        None => Ok(()),
    }
}

/// An answer that may be the word `none`.
#[derive(Clone, Copy, Debug)]
pub struct OrNone<T>(pub Option<T>);

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<OrNone<T>, T::Err> {
        if text == "none" { Ok(OrNone(None)) } else { text.parse().map(|value| OrNone(Some(value))) }
    }
}

//! `kodiak address`: the helper for the shared address of `cluster.address`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::address::helper;
use kodiak_node::config::data;
use kodiak_node::{operator, process};

const SERVE: &str = "Example: sudo kodiak address serve --data /srv/kodiak
Run it on every node that has cluster.address in kodiak.toml, before or after the node starts.
It needs CAP_NET_ADMIN, CAP_NET_RAW and iproute2. The package has it as kodiak-address.service.";

/// See `kodiak address --help`.
#[derive(Subcommand, Debug)]
pub enum AddressCommand {
    /// Run the helper that gives this machine the shared address while its node is elected.
    #[command(after_help = SERVE)]
    Serve {
        /// The node's data directory. Default: /var/lib/kodiak for root if Kodiak has run there, or else
        /// `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
        #[arg(long, env = "KODIAK_DATA")]
        data: Option<PathBuf>,
    },
}

/// Runs the command.
pub fn run(AddressCommand::Serve { data }: AddressCommand) -> Result<()> {
    let packaged = || data::packaged_folder().filter(|_| rustix::process::geteuid().is_root());
    let folder = data.or_else(packaged).unwrap_or_else(data::default_folder);
    process::log();
    operator::runtime()?.block_on(helper::serve(&folder))
}

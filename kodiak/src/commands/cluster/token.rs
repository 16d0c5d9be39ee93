//! `kodiak cluster token`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_cluster::{Change, JoinToken};
use kodiak_node::config::data;
use kodiak_node::operator::Operator;
use kodiak_node::output::say;
use serde_json::json;

use super::seconds;

pub const EXAMPLES: &str = "Examples:
  kodiak cluster token --data /srv/kodiak
  kodiak cluster token --data /srv/kodiak --minutes 10 --json
A token lets one node join. Keep it secret until it has been used.";

/// See [`super::ClusterCommand::Token`].
#[derive(Args, Debug)]
pub struct MakeToken {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Token lifetime in minutes, at most 10080 (one week).
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Creates a token and registers it with the cluster.
pub(super) fn issue(operator: &mut Operator, minutes: u64) -> Result<JoinToken> {
    let expires = seconds() + minutes * 60;
    let up = operator.map().members.iter().filter(|member| member.address.port() != 0);
    let members = up.map(|member| (member.name.clone(), member.address)).collect();
    let token = JoinToken::new(operator.map().cluster, operator.authority(), expires, members);
    operator.change(Change::AddToken { hash: token.hash(), expires })?;
    Ok(token)
}

/// Makes a token; the cluster keeps its hash.
pub fn run(arguments: MakeToken) -> Result<()> {
    ensure!(
        arguments.minutes <= 7 * 24 * 60,
        "--minutes must be at most 10080 (one week), got {}",
        arguments.minutes
    );
    let mut operator = Operator::open(&arguments.data.unwrap_or_else(data::default_folder))?;
    let token = issue(&mut operator, arguments.minutes)?;
    if arguments.json {
        say!("{:#}", json!({ "token": token.text(), "expires": token.expires }));
        return Ok(());
    }
    say!(
        "This token is valid for {} minutes and can be used once. On the new node, run:
kodiak cluster join --node NAME --listen ADDRESS:8080 --cluster-listen ADDRESS:8081 --token {}",
        arguments.minutes,
        token.text()
    );
    Ok(())
}

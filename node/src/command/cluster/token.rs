//! `kodiak cluster token`.

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_cluster::{Change, JoinToken};
use serde_json::json;

use super::seconds;
use crate::command::{Command, Context, Effect, Outcome};
use crate::operator::Operator;
use crate::output::say;

const EXAMPLES: &str = "Examples:
  kodiak cluster token --data /srv/kodiak
  kodiak cluster token --data /srv/kodiak --minutes 10 --json
A token lets one node join. Keep it secret until it has been used.";

/// Create a single-use join token for a new node.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct MakeToken {
    /// Token lifetime in minutes, at most 10080 (one week).
    #[arg(long, default_value_t = 60)]
    minutes: u64,
}

/// Creates a token and registers it with the cluster.
pub fn issue(operator: &mut Operator, minutes: u64) -> Result<JoinToken> {
    let expires = seconds() + minutes * 60;
    let up = operator.map().members.iter().filter(|member| member.address.port() != 0);
    let members = up.map(|member| (member.name.clone(), member.address)).collect();
    let token = JoinToken::new(operator.map().cluster, operator.authority(), expires, members);
    operator.change(Change::AddToken { hash: token.hash(), expires })?;
    Ok(token)
}

impl Command for MakeToken {
    const NAME: &'static str = "cluster token";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let minutes = self.minutes;
        ensure!(minutes <= 7 * 24 * 60, "--minutes must be at most 10080 (one week), got {minutes}");
        let token = issue(&mut Operator::open(context.folder())?, minutes)?;
        say!(
            "This token is valid for {minutes} minutes and can be used once. On the new node, run:
kodiak cluster join --node NAME --listen ADDRESS:8080 --cluster-listen ADDRESS:8081 --token {}",
            token.text()
        );
        Outcome::of(json!({ "token": token.text(), "expires": token.expires }))
    }
}

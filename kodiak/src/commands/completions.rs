//! `kodiak completions`: prints a shell completion script.

use anyhow::{Context, Result};
use clap::Args;
use clap_complete::Shell;
use kodiak_node::output::say;

const EXAMPLES: &str = "Examples:
  kodiak completions bash > ~/.local/share/bash-completion/completions/kodiak
  kodiak completions zsh > ~/.zfunc/_kodiak
  kodiak completions fish > ~/.config/fish/completions/kodiak.fish";

/// See `kodiak completions --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Completions {
    /// The shell that will load the script.
    shell: Shell,
}

/// Prints the script that completes `command`.
pub fn run(arguments: Completions, mut command: clap::Command) -> Result<()> {
    // The generator panics on a write error, such as a closed pipe, so it writes to memory.
    let mut script = Vec::new();
    let name = command.get_name().to_owned();
    clap_complete::generate(arguments.shell, &mut command, name, &mut script);
    let script = String::from_utf8(script).context("the completion script is not valid UTF-8")?;
    say!("{}", script.trim_end());
    Ok(())
}

//! `kodiak manpages`: writes a man page for each command.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use kodiak_node::output::say;

/// See `kodiak manpages --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak manpages ~/.local/share/man/man1")]
pub struct Manpages {
    /// Directory for the pages, created if missing. Existing Kodiak pages are replaced.
    directory: PathBuf,
}

/// Writes the pages of `command` and all its subcommands.
pub fn run(arguments: Manpages, command: Command) -> Result<()> {
    let directory = &arguments.directory;
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create directory {}", directory.display()))?;
    let mut command = command.disable_help_subcommand(true);
    // This gives subcommands their full names, such as `kodiak-cluster-join`.
    command.build();
    let count = write_pages(&command, directory)?;
    say!("Wrote {count} man pages to {}.", directory.display());
    Ok(())
}

fn write_pages(command: &Command, directory: &Path) -> Result<usize> {
    // A header with an empty date would shift the fields after it, so the quotes are explicit.
    let source = format!("Kodiak {}", kodiak_node::process::version());
    let page = Man::new(command.clone()).date("\"\"").source(source).manual("Kodiak Manual");
    let path = directory.join(page.get_filename());
    let mut text = Vec::new();
    render(&page, command, &mut text)?;
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    let mut count = 1;
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        count += write_pages(subcommand, directory)?;
    }
    Ok(count)
}

/// Like [`Man::render`], which would join the example commands into one paragraph.
fn render(page: &Man, command: &Command, out: &mut dyn Write) -> io::Result<()> {
    page.render_title(out)?;
    page.render_name_section(out)?;
    page.render_synopsis_section(out)?;
    page.render_description_section(out)?;
    page.render_options_section(out)?;
    if command.has_subcommands() {
        page.render_subcommands_section(out)?;
    }
    let Some(examples) = command.get_after_help().map(ToString::to_string) else { return Ok(()) };
    let examples =
        examples.strip_prefix("Examples:\n").or(examples.strip_prefix("Example: ")).unwrap_or(&examples);
    let mut section = Roff::new();
    section.control("SH", ["EXAMPLES"]);
    for line in examples.lines() {
        section.text([roman(line.strip_prefix("  ").unwrap_or(line))]).control("br", []);
    }
    section.to_writer(out)
}

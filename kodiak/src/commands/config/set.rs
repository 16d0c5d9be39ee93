//! The part of `kodiak config set` that runs on the caller's machine: it reads files and standard input.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_node::command::shared_settings::Set;
use kodiak_node::config::layers::shared::history::MAX_BYTES;
use kodiak_node::config::layers::shared::keys;
use serde_json::Value;
use toml::Table;

use crate::invocation::Invocation;
use crate::prompt;

const STDIN: &str = "-";

#[derive(Args, Debug)]
pub struct SetWithFiles {
    #[command(flatten)]
    invocation: Invocation<Set>,
    /// A TOML file with the settings, in the form of kodiak.toml. `-` reads standard input.
    #[arg(long, conflicts_with = "toml")]
    file: Option<PathBuf>,
}

impl SetWithFiles {
    pub fn run(self) -> Result<()> {
        let SetWithFiles { mut invocation, file } = self;
        let pairs = invocation.parameter("pairs").cloned().map(serde_json::from_value::<Vec<String>>);
        let mut pairs = pairs.transpose()?.unwrap_or_default();
        let from_stdin =
            pairs.iter().map(Path::new).chain(file.as_deref()).filter(|it| *it == Path::new(STDIN));
        ensure!(
            from_stdin.count() <= 1,
            "only one value can come from standard input. Use --file for several"
        );

        for pair in pairs.as_chunks_mut::<2>().0 {
            if keys::holds_file(&keys::parse(&pair[0])?) {
                pair[1] = read(Path::new(&pair[1]))?;
            } else if pair[1] == STDIN {
                pair[1] = read_secret(&pair[0])?;
            }
        }
        let document = file.as_deref().map(read_document).transpose()?;
        let size: usize = pairs.iter().chain(&document).map(String::len).sum();
        ensure!(size <= MAX_BYTES, "the settings are larger than {} KiB", MAX_BYTES >> 10);

        invocation.set_parameter("pairs", pairs.into());
        if let Some(document) = document {
            invocation.set_parameter("toml", Value::String(document));
        }
        invocation.run()
    }
}

fn read(file: &Path) -> Result<String> {
    let load = || {
        let source: Box<dyn Read> = if file == Path::new(STDIN) {
            Box::new(io::stdin())
        } else {
            Box::new(std::fs::File::open(file)?)
        };
        let mut bytes = Vec::new();
        source.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() <= MAX_BYTES, "it is larger than {} KiB", MAX_BYTES >> 10);

        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let text = text.context("it is not UTF-8 text. Save it as UTF-8")?;
        ensure!(!text.trim().is_empty(), "it is empty");
        Ok(text.trim_start_matches('\u{feff}').to_owned())
    };
    let name = if file == Path::new(STDIN) { Path::new("standard input") } else { file };
    load().with_context(|| format!("cannot read {}", name.display()))
}

fn read_secret(key: &str) -> Result<String> {
    match io::stdin().is_terminal() {
        true => Ok(prompt::secret(&format!("{key}: "))?),
        false => Ok(read(Path::new(STDIN))?.trim_end_matches(['\r', '\n']).to_owned()),
    }
}

/// The file's settings, with the contents of the files that it names.
fn read_document(file: &Path) -> Result<String> {
    let mut document = keys::parse_document(file, &read(file)?)?;
    inline_files(&mut document, file.parent().unwrap_or(Path::new(".")), &[])?;
    Ok(document.to_string())
}

fn inline_files(table: &mut Table, folder: &Path, parent: &[String]) -> Result<()> {
    for (name, value) in table {
        let key = [parent, std::slice::from_ref(name)].concat();
        match value {
            toml::Value::Table(section) => inline_files(section, folder, &key)?,
            toml::Value::String(path) if keys::holds_file(&key) => *path = read(&folder.join(&*path))?,
            _ => {}
        }
    }
    Ok(())
}

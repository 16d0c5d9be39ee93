//! The files in `live/bridge`, and the programs that read them.

use std::fs::{self, File};
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Context, Error, Result};
use crate::folder::Folder;
use crate::{Host, process};

pub(super) const FOLDER: &str = "live/bridge";

pub(super) fn path(folder: &Folder, name: &str) -> PathBuf {
    folder.join(FOLDER).join(name)
}

pub(super) fn read(host: &Host, name: &str) -> Option<String> {
    fs::read_to_string(path(host.folder(), name)).ok()
}

/// Replaces the file atomically, unless it has this content. Needs the folder's lock.
pub(super) fn write(host: &Host, name: &str, content: &str) -> Result<()> {
    if read(host, name).as_deref() == Some(content) {
        return Ok(());
    }
    let target = path(host.folder(), name);
    let written = kodiak_fs::replace(&target, content.as_bytes(), kodiak_fs::SHARED);
    written.context(format!("write {}", target.display()))
}

pub(super) fn load<T: DeserializeOwned>(host: &Host, name: &str) -> Option<T> {
    serde_json::from_str(&read(host, name)?).ok()
}

pub(super) fn save(host: &Host, name: &str, value: &impl Serialize) -> Result<()> {
    write(host, name, &serde_json::to_string(value).context(format!("encode {name}"))?)
}

pub(super) fn open(host: &Host, name: &str) -> Result<File> {
    let path = path(host.folder(), name);
    File::open(&path).context(format!("open {}", path.display()))
}

/// Runs a program with `input` as its standard input. The input is too long for an argument.
pub(super) async fn run(host: &Host, program: &str, arguments: &[&str], input: &str) -> Result<()> {
    write(host, "input", input)?;
    let mut command = host.namespace()?.command(program);
    process::run(program, command.args(arguments).stdin(open(host, "input")?)).await.map(drop)
}

/// Runs commands of `ip` or `bridge`. A failed command does not stop the others.
pub(super) async fn run_batch(host: &Host, program: &str, commands: &[String]) -> Result<()> {
    if commands.is_empty() {
        return Ok(());
    }
    run(host, program, &["-force", "-batch", "-"], &(commands.join("\n") + "\n")).await
}

/// Runs a program that prints JSON.
pub(super) async fn query<T: DeserializeOwned>(host: &Host, program: &str, arguments: &[&str]) -> Result<T> {
    let output = process::run(program, host.namespace()?.command(program).args(arguments)).await?;
    let parsed = serde_json::from_str(&output);
    parsed.map_err(|error| Error::program(program, format!("unexpected output: {error}")))
}

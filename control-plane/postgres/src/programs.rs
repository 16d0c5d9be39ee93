//! Finds the distribution's PostgreSQL, Patroni and etcd, and refuses versions that can lose commits.

use std::path::PathBuf;

use kodiak_host::process::{self, search_path};
use tokio::process::Command;

use crate::error::Context;
use crate::{Error, Result};

/// Where Debian installs each major version.
const POSTGRES_ROOT: &str = "/usr/lib/postgresql";
const OLDEST_POSTGRES: u32 = 15;
/// They have the v2 API. With the v3 API, Patroni 3.0 lets a primary that was cut off take the lead back.
const ETCD_VERSIONS: [&str; 2] = ["3.4.", "3.5."];
const PATRONI_VERSIONS: [&str; 2] = ["3.0.", "4.0."];
const INSTALL: &str =
    "Install the package kodiak-cloud, or postgresql, patroni, etcd-server and python3-etcd";

/// Checks that this machine can run the database. Blocks.
pub fn check_programs() -> Result<()> {
    newest_postgres()?;
    check_version("etcd", &output("etcd", &["--version"])?, &ETCD_VERSIONS)?;
    check_version("patroni", &output("patroni", &["--version"])?, &PATRONI_VERSIONS)
}

/// PostgreSQL refuses to run as root.
pub(crate) fn check_user() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let problem = "the managed database does not run as root. Run Kodiak as another user, such as kodiak";
    Err(Error::Refused(problem.into()))
}

pub(crate) fn postgres_folder(version: u32) -> Result<PathBuf> {
    let folder = PathBuf::from(format!("{POSTGRES_ROOT}/{version}/bin"));
    if folder.join("postgres").exists() {
        return Ok(folder);
    }
    Err(Error::Refused(format!(
        "the database is on PostgreSQL {version}, which is not installed. Install the package postgresql-{version}"
    )))
}

pub(crate) fn postgres_command(version: u32, program: &str) -> Result<Command> {
    Ok(process::command(&postgres_folder(version)?.join(program).display().to_string()))
}

/// It has no time limit, because the work can grow with the database.
pub(crate) async fn run(name: &str, command: &mut Command) -> Result<()> {
    let output = command.kill_on_drop(true).output().await.context(format_args!("run {name}"))?;
    if output.status.success() {
        return Ok(());
    }
    // pg_upgrade reports its errors on the standard output.
    let printed =
        String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    Err(Error::failed(format_args!("run {name}"), printed.trim()))
}

pub(crate) fn newest_postgres() -> Result<u32> {
    let entries = std::fs::read_dir(POSTGRES_ROOT).into_iter().flatten().flatten();
    let versions = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let newest =
        versions.filter(|version| *version >= OLDEST_POSTGRES && postgres_folder(*version).is_ok()).max();
    newest.ok_or_else(|| {
        Error::Refused(format!("{POSTGRES_ROOT} has no PostgreSQL {OLDEST_POSTGRES} or later. {INSTALL}"))
    })
}

fn output(program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = std::process::Command::new(program);
    command.args(arguments).env_clear().env("PATH", search_path()).current_dir("/");
    match command.output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => {
            Err(Error::failed(format_args!("run {program}"), String::from_utf8_lossy(&output.stderr).trim()))
        }
        Err(error) => Err(Error::Refused(format!("cannot run {program} ({error}). {INSTALL}"))),
    }
}

fn check_version(program: &str, printed: &str, supported: &[&str]) -> Result<()> {
    let found = printed.lines().next().and_then(|line| line.split_whitespace().last()).unwrap_or("unknown");
    if supported.iter().any(|prefix| found.starts_with(prefix)) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "the managed database does not support {program} {found}. Install version {}x",
        supported.join("x or ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etcd_without_the_v2_api_is_refused() {
        let check =
            |printed| check_version("etcd", printed, &ETCD_VERSIONS).map_err(|error| error.to_string());
        assert_eq!(check("etcd Version: 3.4.23\nGo Version: go1.19.8\n"), Ok(()));
        assert_eq!(check("etcd Version: 3.5.16\n"), Ok(()));
        assert!(
            check("etcd Version: 3.6.1\n").unwrap_err().contains("3.6.1. Install version 3.4.x or 3.5.x")
        );
        assert!(check("etcd Version: 3.40.0\n").is_err());
        assert!(check("").is_err());
    }
}

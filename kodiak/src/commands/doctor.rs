//! `kodiak doctor`: checks whether this machine can run servers.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_compute::HostClient;
use kodiak_host::{Check, Host, Role};
use kodiak_node::config::data;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::host_folder;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::compute;
use kodiak_node::diagnosis::{self, Findings};
use kodiak_node::operator;
use kodiak_node::output::say;
use serde::Serialize;

const EXAMPLES: &str = "Example: kodiak doctor
A running node does the checks itself. It starts libvirt, the network daemons and a test guest for them.
The exit status is 1 if something is missing. The object store and the other services need none of this.";

/// See `kodiak doctor --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Doctor {
    /// Data directory. If it is a hypervisor host's, only what its host.toml needs is checked. Default:
    /// `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`, or /var/lib/kodiak if only that exists.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report {
    ok: bool,
    kvm: bool,
    checks: Vec<Check>,
    /// Whether the running node did the checks.
    asked_node: bool,
    notes: Vec<String>,
}

fn libvirt_support() -> Check {
    let ok = cfg!(feature = "libvirt");
    let unless_ok = |text: &str| if ok { String::new() } else { text.to_owned() };
    Check {
        name: "libvirt support".into(),
        ok,
        problem: unless_ok("this binary was built without the libvirt feature"),
        fix: unless_ok("make build"),
    }
}

/// The user's own node, or else the packaged one.
fn default_folder() -> PathBuf {
    let own = data::default_folder();
    data::packaged_folder().filter(|packaged| !own.exists() && packaged.read_dir().is_ok()).unwrap_or(own)
}

/// The failed check for a configuration that did not load, or `None` if there is none yet.
fn configuration(file: &Path, error: &anyhow::Error) -> Option<Check> {
    let fix = match std::fs::File::open(file).map_err(|error| error.kind()) {
        Err(ErrorKind::NotFound) => return None,
        Err(ErrorKind::PermissionDenied) => "run this command with sudo".into(),
        _ => format!("kodiak config check {}", shell_word(file)),
    };
    Some(Check { name: "configuration".into(), ok: false, problem: error.to_string(), fix })
}

/// Prints each check, and how to fix those that fail.
pub fn run(arguments: Doctor) -> Result<()> {
    let data = data::resolve(&arguments.data.unwrap_or_else(default_folder));
    let (mut joined, mut unreadable) = (None, None);
    let host_folder = if host_folder::is_host(&data) {
        let role = Role::Joined(HostClient::open(&data.join(host_folder::CREDENTIALS))?.name().into());
        Some(joined.insert(Host::with_role(host_folder::load(&data)?.host, role)).settings().folder.clone())
    } else {
        let file = data.join(data::CONFIG);
        let loaded = Settings::load(&file).inspect_err(|error| unreadable = configuration(&file, error));
        loaded.ok().map(|settings| settings.host.folder)
    };
    let runtime = operator::runtime()?;
    let asked =
        host_folder.map(|folder| runtime.block_on(diagnosis::ask(&data, &folder))).transpose()?.flatten();
    let asked_node = asked.is_some();
    let Findings { kvm, mut checks, mut notes } = asked.unwrap_or_else(|| Findings {
        kvm: runtime.block_on(kodiak_host::probe_kvm()),
        checks: joined.as_ref().map_or_else(kodiak_host::prerequisites, Host::prerequisites),
        notes: Vec::from_iter(unreadable.is_none().then(|| {
            format!("No node with servers runs in {}, so its service was not checked.", data.display())
        })),
    });
    checks.insert(0, libvirt_support());
    checks.extend(unreadable);
    if !asked_node && data::packaged_folder().is_some_and(|packaged| data::resolve(&packaged) != data) {
        notes.push("To check the packaged service, run: sudo -u kodiak kodiak doctor".into());
    }
    checks.extend(joined.map(|host| host.check_ovn_version()));
    let failed = checks.iter().filter(|check| !check.ok).count();
    let report = Report { ok: failed == 0, kvm, checks, asked_node, notes };
    if arguments.json {
        say!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    ensure!(report.ok, "this machine cannot run servers: {failed} of {} checks failed", report.checks.len());
    Ok(())
}

fn print(report: &Report) {
    for Check { name, ok, problem, fix } in &report.checks {
        match ok {
            true => say!("ok       {name}"),
            false => say!("MISSING  {name}: {problem}\n         Fix: {fix}"),
        }
    }
    match report.kvm {
        true => say!("ok       KVM"),
        false => say!("note     {}", compute::why_not_kvm()),
    }
    report.notes.iter().for_each(|note| say!("note     {note}"));
}

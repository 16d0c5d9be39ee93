//! What the command prints at its end.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_node::config::data;
use kodiak_node::config::endpoints::{Endpoints, shell_word};
use kodiak_node::config::settings::Settings;
use kodiak_node::recovery::kit;
use kodiak_node::text::count;

use super::account::{Account, capture};
use super::member::{LINE_MINUTES, Overview};
use super::plan::{MACHINES, Task};
use super::steps::Step;
use super::{Setup, apply, services};

/// The store keeps the login's key, and may be moving its first replicas.
const STORE_TIMEOUT: Duration = Duration::from_secs(120);

/// For a machine that has just been set up.
pub fn new_machine(account: &Account, options: &Setup, task: Task) -> Result<String> {
    let report = Report::gather(account)?;
    let missing = if task == Task::Join { 0 } else { report.missing_machines() };

    let mut paragraphs = vec![report.state(), report.addresses()?, report.login()?];
    paragraphs.extend(report.lines(options, missing)?);
    if task != Task::Join {
        paragraphs.extend(report.recovery_kit());
    }
    Ok(paragraphs.join("\n\n"))
}

/// For a member that was set up earlier.
pub fn member(account: &Account, options: &Setup) -> Result<String> {
    let report = Report::gather(account)?;
    let mut paragraphs = vec![report.state(), report.addresses()?];
    paragraphs.extend(report.lines(options, report.missing_machines().max(1))?);
    if let Some(dead) = report.overview.down.first() {
        paragraphs.push(format!("If {dead} is lost for good, run: sudo kodiak setup --replace {dead}"));
    }
    Ok(paragraphs.join("\n\n"))
}

/// For a member that was given its own line again.
pub fn repeated_join(account: &Account, options: &Setup) -> Result<String> {
    let report = Report::gather(account)?;
    let mut paragraphs = vec![report.state(), report.addresses()?];
    paragraphs.extend(report.lines(options, 0)?);
    Ok(paragraphs.join("\n\n"))
}

struct Report<'a> {
    account: &'a Account,
    settings: Settings,
    overview: Overview,
}

impl Report<'_> {
    fn gather(account: &Account) -> Result<Report<'_>> {
        let settings = Settings::load(&account.folder.join(data::CONFIG))?;
        Ok(Report { account, settings, overview: Step::Survey.run(account)? })
    }

    fn missing_machines(&self) -> usize {
        MACHINES.saturating_sub(self.overview.machines)
    }

    fn state(&self) -> String {
        let name = &self.settings.cluster.node;
        let machines = count(self.overview.machines, "machine");
        let mut text = format!("{name} is running. The cloud has {machines}");
        text += match self.missing_machines() {
            0 => ".",
            _ => ", and needs three to survive the loss of one.",
        };
        for other in &self.overview.down {
            text += &format!("\nWarning: {other} does not respond. Check that machine and the firewall.");
        }
        for other in &self.overview.one_way {
            text +=
                &format!("\nWarning: {other} cannot connect to this machine. Check this machine's firewall.");
        }
        text += &format!("\nTo see what may fail, run: {}", self.account.shown("status"));
        if !services::uses_systemd(self.account) {
            text +=
                "\nKodiak runs in the background, not under systemd. After a reboot, run this command again.";
        }
        text
    }

    fn addresses(&self) -> Result<String> {
        let settings = &self.settings;
        let url = |listen: SocketAddr| match settings.cluster.address {
            Some(address) => {
                format!("{}://{}", settings.scheme(), SocketAddr::from((address, listen.port())))
            }
            None => settings.url(listen),
        };
        let endpoints = Endpoints::load(&self.account.folder).context("the node has stopped")?;

        let mut rows = Vec::new();
        if let Some(dashboard) = &settings.dashboard {
            let login = match (&endpoints.identity, &settings.identity) {
                (Some(login), _) => format!("as {}, with the password {}", login.user, login.password),
                (None, Some(_)) => "as admin, with the password that the first machine has printed".into(),
                (None, None) => "with the S3 keys".into(),
            };
            rows.push(format!("Dashboard  {} {login}", url(dashboard.listen)));
        }
        rows.push(format!("S3         {}", url(settings.proxy.listen)));
        if let Some(s3) = endpoints.s3.filter(|_| settings.identity.is_none()) {
            rows.push(format!("S3 keys    {} {}", s3.access_key, s3.secret_key));
        }
        rows.extend(
            settings.ca_file().map(|file| format!("Authority  {}, for browsers to trust", shell_word(file))),
        );
        Ok(rows.join("\n"))
    }

    fn login(&self) -> Result<String> {
        let name = format!("setup-{}", data::random_text(6));
        let create = || capture(&mut self.account.kodiak(&["admin", "token", &name]));
        let printed = apply::wait_for("the store", STORE_TIMEOUT, create).context("cannot create a login")?;
        Ok(format!(
            "To administer the cloud from your computer, run this there within 60 minutes:\n  {}",
            printed.trim()
        ))
    }

    fn lines(&self, options: &Setup, default: usize) -> Result<Option<String>> {
        let wanted = options.lines.map_or(default, usize::from);
        let mut text = match wanted {
            0 => return Ok(None),
            1 => format!("To add a machine, run this on it within {LINE_MINUTES} minutes:"),
            _ => format!("To add machines, run one of these lines on each within {LINE_MINUTES} minutes:"),
        };
        for _ in 0..wanted {
            let line: String = Step::Invite { successor_of: None }.run(self.account)?;
            text += &format!("\n  sudo kodiak setup {line}");
        }
        Ok(Some(text))
    }

    fn recovery_kit(&self) -> Option<String> {
        kit::reminder(&self.account.folder)?;
        Some(format!(
            "The disks are unreadable without the cloud's keys. Write one recovery kit, and keep it elsewhere:\n  sudo \
             kodiak recovery create cloud.kit --data {}",
            shell_word(&self.account.folder)
        ))
    }
}

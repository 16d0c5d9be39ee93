//! Turns the flags, the line and the operator's answers into a [`Plan`].

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Result, anyhow, ensure};
use kodiak_cluster::map::check_name;
use kodiak_node::config::managed;
use kodiak_node::config::settings::Settings;
use kodiak_node::output::complain;

use super::line::{Line, Vacancy};
use super::options::{OrNone, refuse};
use super::plan::{Cloud, Database, Hypervisor, Plan, Range, S3_PORT, Task};
use super::{Setup, disks, member, network};

/// Asks what the flags have left open. With `--yes` it takes the defaults instead.
pub fn ask(options: &Setup, standalone: Option<&Settings>, line: Option<&Line>) -> Result<Plan> {
    refuse(
        &[("--replace", options.replace.is_some())],
        "needs a running member of the cloud, and this is none",
    )?;
    let vacancy = line.and_then(|line| line.offer.vacancy.as_ref());
    let task = match (line, standalone) {
        (Some(_), _) => Task::Join,
        (None, Some(_)) => Task::Grow,
        (None, None) => Task::Create,
    };

    let name = name(options, vacancy)?;
    let ip = ip(options, line)?;
    let disks = disks(options, task)?;
    let cloud = match line {
        Some(line) => line.offer.cloud.clone(),
        None => cloud(options, standalone, ip)?,
    };
    let no_servers = !cloud.has_servers && options.hypervisor.is_some();
    refuse(&[("--hypervisor", no_servers)], "has no use, because this cloud runs no servers")?;
    if let Some(vacancy) = vacancy {
        check_successor(options, vacancy, &disks)?;
    }

    let inherited = line.and_then(|line| line.offer.hypervisor).or(standalone.and_then(Hypervisor::of));
    Ok(Plan {
        task,
        name,
        ip,
        zone: vacancy.map(|vacancy| vacancy.zone).or(options.zone).unwrap_or(1),
        disks,
        hypervisor: options.hypervisor.or(inherited).filter(|_| cloud.has_servers),
        is_successor: vacancy.is_some(),
        cloud,
    })
}

/// Fails unless the operator agrees to the plan.
pub fn confirm(options: &Setup) -> Result<()> {
    if options.yes {
        return Ok(());
    }
    ensure!(io::stdin().is_terminal(), "nothing was changed: add --yes to apply this plan");
    ensure!(question::<YesOrNo>(options, "Apply this plan?", "no")?.0, "nothing was changed");
    Ok(())
}

pub fn is_interactive(options: &Setup) -> bool {
    !options.yes && io::stdin().is_terminal()
}

/// Repeats the question until the answer can be parsed.
pub fn question<T: FromStr<Err: Display>>(options: &Setup, text: &str, default: &str) -> Result<T> {
    if !is_interactive(options) {
        return default.parse().map_err(|error| anyhow!("{text}: cannot use {default:?}: {error}"));
    }
    loop {
        write!(io::stderr(), "{text} [{default}]: ")?;
        let mut typed = String::new();
        ensure!(io::stdin().read_line(&mut typed)? > 0, "nothing was changed");

        let answer = Some(typed.trim()).filter(|answer| !answer.is_empty()).unwrap_or(default);
        match answer.parse() {
            Ok(value) => return Ok(value),
            Err(error) => complain(format_args!("Cannot use {answer:?}: {error}")),
        }
    }
}

struct YesOrNo(bool);

impl FromStr for YesOrNo {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<YesOrNo, &'static str> {
        match text.to_lowercase().as_str() {
            "y" | "yes" => Ok(YesOrNo(true)),
            "n" | "no" => Ok(YesOrNo(false)),
            _ => Err("answer yes or no"),
        }
    }
}

struct Name(String);

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Name, String> {
        check_name(text).map(|()| Name(text.to_owned()))
    }
}

fn name(options: &Setup, vacancy: Option<&Vacancy>) -> Result<String> {
    let given = options.name.as_ref().or(vacancy.map(|vacancy| &vacancy.name));
    if let Some(name) = given {
        check_name(name).map_err(|problem| anyhow!("invalid --name: {problem}"))?;
        return Ok(name.clone());
    }

    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let proposal = host_name.trim().split('.').next().unwrap_or_default().to_lowercase();
    ensure!(
        is_interactive(options) || check_name(&proposal).is_ok(),
        "the host name {proposal:?} cannot name a machine. Choose a name with --name"
    );
    Ok(question::<Name>(options, "Name of this machine", &proposal)?.0)
}

fn ip(options: &Setup, line: Option<&Line>) -> Result<Ipv4Addr> {
    let members = line.iter().flat_map(|line| &line.token.members);
    let peer = members.map(|(_, address)| address.ip()).find_map(|ip| match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    });
    let ip = match options.ip {
        Some(ip) => ip,
        None => question(options, "Its fixed IP address", &network::main_address(peer)?.to_string())?,
    };
    network::find(ip)?;
    Ok(ip)
}

fn disks(options: &Setup, task: Task) -> Result<Vec<PathBuf>> {
    if task == Task::Grow {
        let reason = "is for a new machine. This node keeps its disks: add more with `kodiak device add`";
        refuse(&[("--disk", !options.disk.is_empty())], reason)?;
        return Ok(Vec::new());
    }
    if !options.disk.is_empty() || !is_interactive(options) {
        return Ok(options.disk.clone());
    }

    // They are never the default answer: only a disk that the operator has typed is formatted.
    for (device, size) in disks::blank() {
        complain(format_args!(
            "{} ({size}) is blank. It is formatted only if you name it.",
            device.display()
        ));
    }
    let answer: OrNone<String> = question(options, "Disks to format, or empty directories to use", "none")?;
    Ok(answer
        .0
        .unwrap_or_default()
        .split([' ', ','])
        .filter(|it| !it.is_empty())
        .map(PathBuf::from)
        .collect())
}

/// The cluster map keeps the dead machine's place, with its zone and the names of its devices.
fn check_successor(options: &Setup, vacancy: &Vacancy, disks: &[PathBuf]) -> Result<()> {
    let Vacancy { name, zone, devices, .. } = vacancy;
    let differing = [
        ("--name", options.name.as_ref().is_some_and(|given| given != name)),
        ("--zone", options.zone.is_some_and(|given| given != *zone)),
    ];
    refuse(&differing, &format!("differs from the line, which is for {name} in zone {zone}. Leave it out"))?;
    ensure!(
        disks.is_empty() || disks.len() >= devices.len(),
        "{name} had {} disks, so its successor needs as many, not {}. To use fewer, join with an ordinary line and \
         another name, and then run `kodiak node replace {name} NEW`",
        devices.len(),
        disks.len()
    );
    Ok(())
}

fn cloud(options: &Setup, standalone: Option<&Settings>, ip: Ipv4Addr) -> Result<Cloud> {
    let database = database(options, standalone)?;
    let has_servers = database != Database::None;
    let present_lan = standalone.map(member::lan).transpose()?.flatten();
    let has_tls = standalone.is_some_and(|settings| settings.tls.is_some());
    refuse(
        &[("--no-https", options.no_https && has_tls)],
        "cannot turn off this node's HTTPS. Leave it out",
    )?;
    refuse(&[("--lan", options.lan.is_some() && !has_servers)], "has no use in a cloud without servers")?;
    refuse(
        &[("--lan", present_lan.is_some() && options.lan.is_some_and(|lan| lan.0 != present_lan))],
        "differs from this node's range. Leave it out, or first change that with `kodiak lan`",
    )?;

    let asks_for_lan = has_servers && options.lan.is_none() && present_lan.is_none();
    let needs_proposal = is_interactive(options) && (options.address.is_none() || asks_for_lan);
    let proposal = if needs_proposal { network::propose(&network::find(ip)?)? } else { None };
    if needs_proposal {
        complain(format_args!(
            "No other machine or DHCP server may use the next addresses. `none` leaves them out."
        ));
    }

    let address = match options.address {
        Some(address) => address,
        None => {
            let default = proposal.map_or("none".into(), |(_, address)| address.to_string());
            question(options, "One address for the whole cloud", &default)?
        }
    };
    let lan: Option<Range> = if asks_for_lan {
        let default = proposal.map_or("none".into(), |(range, _)| range.to_string());
        question::<OrNone<Range>>(options, "LAN addresses for servers", &default)?.0
    } else {
        present_lan.or(options.lan.and_then(|lan| lan.0))
    };

    let s3_port = standalone.map(|settings| settings.proxy.listen.port()).filter(|port| *port != 0);
    Ok(Cloud {
        database,
        has_servers,
        has_https: !options.no_https,
        s3_port: s3_port.unwrap_or(S3_PORT),
        address: address.0,
        lan,
        raises_replicas: standalone.is_some(),
    })
}

fn database(options: &Setup, standalone: Option<&Settings>) -> Result<Database> {
    let wanted = options.database.as_ref().map_or(Database::Managed, |url| Database::at(url.expose()));
    let Some(settings) = standalone else {
        let implies_services =
            options.database.is_some() || options.lan.is_some() || options.hypervisor.is_some();
        let is_store = options.object_storage_only
            || !implies_services
                && question::<YesOrNo>(options, "Object storage only, without servers?", "no")?.0;
        return Ok(if is_store { Database::None } else { wanted });
    };

    if settings.identity.is_none() {
        let reason =
            "has no use, because this node has no identity service. First run `kodiak enable identity`";
        refuse(&[("--database", options.database.is_some())], reason)?;
        return Ok(Database::None);
    }
    let reason = "would drop this node's users, images and volumes. Leave it out";
    refuse(&[("--object-storage-only", options.object_storage_only)], reason)?;

    let Some(present) = &settings.database.url else { return Ok(wanted) };
    let differs =
        options.database.as_ref().is_some_and(|url| url.expose() != managed::portable(present).expose());
    refuse(&[("--database", differs)], "differs from this node's database.url. Leave it out")?;
    Ok(Database::of(settings))
}

//! What a run is going to do, and how that is shown.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use clap::ValueEnum;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{managed, ports};
use serde::{Deserialize, Serialize};

use super::account::Account;
use super::disks::Disk;

pub const S3_PORT: u16 = 8080;
pub const CLUSTER_PORT: u16 = 8081;
pub const METRICS_PORT: u16 = 8082;
pub const IDENTITY_PORT: u16 = 5000;
pub const CONSOLE_PORT: u16 = 6080;
/// The gateway through which a guest reaches a disk that another machine exports.
pub const HOSTS_PORT: u16 = 8775;
/// The number of machines, and of replicas, with which any one machine may fail.
pub const MACHINES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    Create,
    /// Makes a standalone node the first machine.
    Grow,
    Join,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub enum Hypervisor {
    /// Hardware virtualization.
    Kvm,
    /// An emulated CPU, which is slow.
    Qemu,
    /// Servers have states, but no guest runs.
    Test,
}

impl Hypervisor {
    /// Its value in `compute.hypervisor.driver`.
    pub fn driver(self) -> &'static str {
        match self {
            Hypervisor::Kvm => "kvm",
            Hypervisor::Qemu => "qemu",
            Hypervisor::Test => "test",
        }
    }

    pub fn of(settings: &Settings) -> Option<Hypervisor> {
        match settings.compute.as_ref()?.hypervisor.driver {
            kodiak_compute::Driver::Kvm => Some(Hypervisor::Kvm),
            kodiak_compute::Driver::Qemu => Some(Hypervisor::Qemu),
            kodiak_compute::Driver::Test => Some(Hypervisor::Test),
            kodiak_compute::Driver::Xen => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Database {
    None,
    Managed,
    External,
}

impl Database {
    /// SQLite counts as none, because no other machine can use it.
    pub fn of(settings: &Settings) -> Database {
        match &settings.database.url {
            None => Database::None,
            Some(url) => Database::at(managed::portable(url).expose()),
        }
    }

    pub fn at(url: &str) -> Database {
        if url == managed::URL { Database::Managed } else { Database::External }
    }
}

/// Consecutive addresses of the LAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub first: Ipv4Addr,
    pub last: Ipv4Addr,
}

impl Range {
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }
}

impl FromStr for Range {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Range, &'static str> {
        crate::commands::lan::parse_range(text).map(|(first, last)| Range { first, last })
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

/// The answers that all machines share. A [`super::line::Line`] carries them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cloud {
    pub database: Database,
    /// Every machine runs guests, and can take the routers over.
    pub has_servers: bool,
    pub has_https: bool,
    pub s3_port: u16,
    pub address: Option<Ipv4Addr>,
    pub lan: Option<Range>,
    /// The third machine raises the replica count, because the cloud began as a node with fewer than three replicas.
    pub raises_replicas: bool,
}

impl Cloud {
    pub fn scheme(&self) -> &'static str {
        if self.has_https { "https" } else { "http" }
    }

    /// The TCP ports on which every machine listens.
    pub fn ports(&self) -> Vec<u16> {
        let mut all = vec![self.s3_port, CLUSTER_PORT, METRICS_PORT, ports::DASHBOARD];
        if self.database != Database::None {
            all.extend([IDENTITY_PORT, ports::IMAGE, ports::VOLUME]);
        }
        if self.database == Database::Managed {
            let cluster = SocketAddr::from((Ipv4Addr::UNSPECIFIED, CLUSTER_PORT));
            all.extend(kodiak_node::database::ports(cluster).map(|address| address.port()));
        }
        if self.has_servers {
            all.extend([ports::NETWORK, ports::COMPUTE, CONSOLE_PORT, HOSTS_PORT]);
        }
        all
    }

    /// Those of them to which the machines connect themselves.
    pub fn ports_between_machines(&self) -> Vec<u16> {
        let mut all = self.ports();
        all.retain(|port| ![METRICS_PORT, CONSOLE_PORT, ports::DASHBOARD].contains(port));
        all
    }
}

/// It holds no secret, because an unfinished run leaves it in the data directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub task: Task,
    pub name: String,
    pub ip: Ipv4Addr,
    pub zone: u32,
    /// As the operator has named them.
    pub disks: Vec<PathBuf>,
    /// The checks choose one if the operator has not.
    pub hypervisor: Option<Hypervisor>,
    /// It takes the place of a dead machine with the same name.
    pub is_successor: bool,
    pub cloud: Cloud,
}

impl Plan {
    /// `HOST:PORT` on this machine.
    pub fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    pub fn describe(&self, disks: &[Disk], account: &Account) -> String {
        let Plan { name, ip, cloud, .. } = self;
        let title = match self.task {
            Task::Create => "create a cloud",
            Task::Grow => "make this node the first machine of a cloud",
            Task::Join if self.is_successor => "take the place of a dead machine",
            Task::Join => "join the cloud",
        };
        let folder = shell_word(&account.folder);

        let mut rows = vec![("Machine", format!("{name} at {ip}"))];
        rows.push(("Data", format!("{folder}, as the user {}", account.name)));
        rows.extend(disks.iter().map(|disk| ("Disk", disk.to_string())));
        if disks.is_empty() {
            let place = if self.task == Task::Grow { "the node's present ones" } else { "a directory there" };
            rows.push(("Disk", format!("{place}; nothing is formatted")));
        }
        if self.task == Task::Create || cloud.raises_replicas {
            rows.push(("Replicas", "three, on different machines as soon as there are three".into()));
        }
        rows.extend(self.services());
        rows.push(("HTTPS", if cloud.has_https { "yes" } else { "no" }.into()));
        rows.push((
            "Address",
            cloud.address.map_or("none; clients name a machine".into(), |it| it.to_string()),
        ));
        if cloud.has_servers {
            let without = "none; only `kodiak ssh` reaches servers";
            rows.push(("LAN range", cloud.lan.map_or(without.into(), |range| range.to_string())));
        }

        let mut text = format!("Plan: {title}\n");
        text.extend(rows.iter().map(|(label, value)| format!("  {label:<11}{value}\n")));
        if self.task == Task::Grow {
            text += "The node and its servers stop, and start again with their data and credentials. Clients may need \
                     new URLs.\nA cloud cannot become a standalone node again.\n";
        }
        text
    }

    fn services(&self) -> Vec<(&'static str, String)> {
        let database = match self.cloud.database {
            Database::None => return vec![("Services", "S3, Swift and their dashboard".into())],
            Database::Managed => "PostgreSQL, run by Kodiak on up to three machines",
            Database::External => "your PostgreSQL",
        };
        let services = match self.cloud.has_servers {
            true => "S3, Swift, identity, images, volumes, networks, servers and the dashboard",
            false => "those of the other machines, without networks and servers",
        };
        let hypervisor = self.hypervisor.map(|hypervisor| match hypervisor {
            Hypervisor::Kvm => "KVM",
            Hypervisor::Qemu => "an emulated CPU, which is slow",
            Hypervisor::Test => "the test driver, which runs no guests",
        });

        let mut rows = vec![("Services", services.into()), ("Database", database.into())];
        rows.extend(hypervisor.map(|text| ("Servers", text.into())));
        rows
    }
}

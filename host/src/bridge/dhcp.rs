//! One dnsmasq for each network, alone in a network namespace. It serves this host's ports only.
//!
//! It has the same link-local address on every host, so it needs no address from the subnet and a guest can renew its
//! lease after a migration. It stores no leases, and is restarted when its configuration changes.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::links::{DHCP, Links};
use super::{Network, State, Subnet, files};
use crate::error::{Context, Error, Result};
use crate::folder::Folder;
use crate::ports::device_name;
use crate::process::{self, POLL, Process, WRITE_RECORD};
use crate::{Host, METADATA_ADDRESS};

pub(super) const MAC: &str = "fa:16:3f:fe:a9:fd";
const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 253);
const LEASE_SECONDS: u32 = 12 * 3600;
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Keeps the guests' namespace open as descriptor 3, and runs the script `$2` in a new one.
const UNSHARE: &str = r#"
    ip link delete dev "$1" 2> /dev/null || true
    device=$1 script=$2; shift 2
    exec unshare --net sh -ec "$script" "$0" "$device" "$@" 3< /proc/self/ns/net"#;
/// dnsmasq keeps only the capabilities that it needs. Its log is discarded, because guests could flood it.
const SERVE: &str = r#"
    if [ -d /proc/sys/net/ipv6 ]; then echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6; fi
    ip link add eth0 address "$2" type veth peer name "$1" netns /proc/self/fd/3
    ethtool --offload eth0 tx off > /dev/null
    ip address add "$3/32" dev eth0
    ip link set eth0 up
    ip route add default dev eth0
    shift 3
    exec setpriv --no-new-privs --bounding-set=-all,+net_admin,+net_raw,+net_bind_service,+setuid,+setgid \
        dnsmasq --keep-in-foreground --conf-file=- --log-facility=- --pid-file= "$@" 2> /dev/null 3<&-"#;

/// The running servers.
pub(crate) fn processes(folder: &Folder) -> Vec<Process> {
    devices(folder).iter().filter_map(|device| running(folder, device)).collect()
}

/// The devices whose servers have been configured.
fn devices(folder: &Folder) -> Vec<String> {
    let files = fs::read_dir(folder.join(files::FOLDER)).into_iter().flatten().flatten();
    files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".conf")?.to_owned())).collect()
}

fn running(folder: &Folder, device: &str) -> Option<Process> {
    Process::recorded(&files::path(folder, &format!("{device}.pid")))
}

/// Starts and stops servers. Returns the failures by network id.
pub(super) async fn apply(host: &Host, state: &State, links: &Links) -> Result<BTreeMap<String, String>> {
    let mut unwanted = devices(host.folder());
    let mut problems = BTreeMap::new();
    for (id, network) in &state.networks {
        let Some(configuration) = configuration(network) else { continue };
        let device = device_name(DHCP, id);
        unwanted.retain(|other| *other != device);
        let is_current = links.contains_key(&device)
            && running(host.folder(), &device).is_some()
            && files::read(host, &format!("{device}.conf")).as_ref() == Some(&configuration);
        if !is_current && let Err(error) = restart(host, &device, &configuration).await {
            problems.insert(id.clone(), error.to_string());
        }
    }
    for device in unwanted {
        process::terminate(running(host.folder(), &device).as_slice()).await?;
        for suffix in ["pid", "conf"] {
            let _ = fs::remove_file(files::path(host.folder(), &format!("{device}.{suffix}")));
        }
    }
    Ok(problems)
}

async fn restart(host: &Host, device: &str, configuration: &str) -> Result<()> {
    let (folder, file) = (host.folder(), format!("{device}.conf"));
    process::terminate(running(folder, device).as_slice()).await?;
    files::write(host, &file, configuration)?;
    let mut command = host.namespace()?.command("setsid");
    command.args(["sh", "-ec", UNSHARE]).arg(files::path(folder, &format!("{device}.pid")));
    command.args([device, &format!("{WRITE_RECORD}\n{SERVE}"), MAC, &ADDRESS.to_string()]);
    // The private namespace has one user. Elsewhere dnsmasq changes to nobody.
    if !host.is_system() {
        command.args(["--user=root", "--group="]);
    }
    command.stdin(files::open(host, &file)?).stdout(Stdio::null()).stderr(Stdio::piped());
    // Tokio reaps the child after its handle is dropped.
    let mut child = command.spawn().context("start dnsmasq")?;
    let deadline = Instant::now() + START_TIMEOUT;
    while !running(folder, device).is_some_and(is_listening) {
        if child.try_wait().context("wait for dnsmasq")?.is_some() || Instant::now() > deadline {
            let _ = child.start_kill();
            let output = child.wait_with_output().await.context("wait for dnsmasq")?;
            let (message, path) = (String::from_utf8_lossy(&output.stderr), files::path(folder, &file));
            let advice = format!("Run `dnsmasq --test --conf-file={}`", path.display());
            return Err(Error::program(
                "dnsmasq",
                format!("{} ({}). {advice}", message.trim(), output.status),
            ));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Whether UDP port 67 is bound in the process's namespace.
fn is_listening(process: Process) -> bool {
    fs::read_to_string(format!("/proc/{}/net/udp", process.pid)).is_ok_and(|table| table.contains(":0043 "))
}

/// `None` if no port has a lease.
fn configuration(network: &Network) -> Option<String> {
    let leases = network.ports.values().filter_map(|port| Some((port.mac, port.lease?)));
    let leases: String = leases.map(|(mac, address)| format!("dhcp-host={mac},{address}\n")).collect();
    let subnets: String =
        network.subnets.iter().enumerate().map(|(at, subnet)| options(at, subnet)).collect();
    let fixed = "port=0\ninterface=eth0\nbind-interfaces\nno-hosts\nno-resolv\nno-ping\nleasefile-ro\n\
        dhcp-authoritative\ndhcp-ignore-clid\ndhcp-ignore-names\ndhcp-lease-max=65536\nquiet-dhcp";
    (!leases.is_empty()).then(|| format!("{fixed}\ndhcp-option=26,{}\n{subnets}{leases}", network.mtu))
}

/// An option without a value keeps dnsmasq from offering itself as the router (3) or DNS server (6).
fn options(tag: usize, subnet: &Subnet) -> String {
    let first = subnet.prefix.address;
    let mask = Ipv4Addr::from_bits(!u32::MAX.checked_shr(subnet.prefix.length.into()).unwrap_or(0));
    let router: String = subnet.gateway.iter().map(|gateway| format!(",{gateway}")).collect();
    let dns: String = subnet.dns.iter().map(|server| format!(",{server}")).collect();
    let mut routes = format!(",{METADATA_ADDRESS}/32,0.0.0.0,{ADDRESS}/32,0.0.0.0");
    routes.extend(subnet.routes.iter().map(|route| format!(",{},{}", route.destination, route.nexthop)));
    // A client that receives classless routes (121) ignores the router option.
    if subnet.routes.iter().all(|route| route.destination.length > 0) {
        routes.extend(subnet.gateway.map(|gateway| format!(",0.0.0.0/0,{gateway}")));
    }
    format!(
        "shared-network=eth0,{first}\ndhcp-range=set:s{tag},{first},static,{mask},{LEASE_SECONDS}\n\
        dhcp-option=tag:s{tag},3{router}\ndhcp-option=tag:s{tag},6{dns}\ndhcp-option=tag:s{tag},121{routes}\n"
    )
}

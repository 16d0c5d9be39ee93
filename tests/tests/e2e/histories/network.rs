//! A network namespace for each node. The test's own namespace routes between them, and can drop their packets.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Runs a command and returns what it printed.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn ip(mut command: Command, arguments: &str) -> Result<()> {
    output(command.args(arguments.split(' '))).map(drop)
}

pub struct Network {
    /// Each holds a namespace until its standard input is closed.
    holders: Vec<Child>,
}

impl Network {
    pub fn create(nodes: usize) -> Result<Network> {
        let isolated = std::env::var_os("KODIAK_ISOLATED").is_some();
        ensure!(isolated, "this test changes routes: run it through scripts/isolated");
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        let mut network = Network { holders: Vec::new() };
        for node in 0..nodes {
            let mut holder = Command::new("unshare");
            holder.args(["--net", "sh", "-c", "echo ready && exec cat"]);
            let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            BufReader::new(holder.stdout.take().context("no pipe")?).read_line(&mut String::new())?;
            let (pid, router) = (holder.id(), format!("10.92.{node}.1"));
            network.holders.push(holder);
            for arguments in [
                format!("link add name node{node} type veth peer name eth0 netns {pid}"),
                format!("address add {router}/24 dev node{node}"),
                format!("link set dev node{node} up"),
            ] {
                ip(Command::new("ip"), &arguments)?;
            }
            for arguments in [
                "link set dev lo up".to_owned(),
                format!("address add {}/24 dev eth0", Network::address(node)),
                "link set dev eth0 up".to_owned(),
                format!("route add 10.92.0.0/16 via {router}"),
            ] {
                ip(network.command(node, "ip"), &arguments)?;
            }
        }
        Ok(network)
    }

    pub fn address(node: usize) -> String {
        format!("10.92.{node}.2")
    }

    /// A command that runs in a node's namespace.
    pub fn command(&self, node: usize, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.holders[node].id())).arg(program);
        command
    }

    /// Starts or stops dropping the packets between two nodes. Clients still reach both.
    pub fn set_cut(&self, one: usize, other: usize, cut: bool) -> Result<()> {
        let verb = if cut { "add" } else { "del" };
        for (from, to) in [(one, other), (other, one)] {
            let (from, to) = (Network::address(from), Network::address(to));
            ip(Command::new("ip"), &format!("rule {verb} from {from} to {to} blackhole"))?;
        }
        Ok(())
    }
}

//! `kodiak ssh`: runs OpenSSH's client, with this program as its `ProxyCommand`.

mod route;

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_launch::{Login, POLL_INTERVAL};
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::operator;

use crate::cloud_client::{CloudOptions, Session};
use route::Route;

/// Passes the route to the `ProxyCommand`, which then needs no password. Arguments would show the token in `ps`.
const ROUTE_VARIABLE: &str = "KODIAK_SSH_ROUTE";

const EXAMPLES: &str = "Examples:
  kodiak ssh web
  kodiak ssh root@web uptime
  kodiak ssh -L 8000:localhost:80 web
  scp -o ProxyCommand='kodiak ssh --stdio %n' notes.txt debian@web:
The connection passes through the network API, so this computer needs no route to the server.
scp and rsync remember a host key by the name. After a rebuild, run `ssh-keygen -R web` for them.";

/// See `kodiak ssh --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Ssh {
    /// The server's name or id. Default user: the image's login user, or else root.
    #[arg(value_name = "[USER@]SERVER")]
    server: String,
    /// A command to run instead of a shell.
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
    /// The private key, as for ssh.
    #[arg(short, value_name = "FILE")]
    identity: Vec<String>,
    /// An option of ssh_config, such as ForwardAgent=yes.
    #[arg(short)]
    option: Vec<String>,
    /// Forward a local port, as for ssh.
    #[arg(short = 'L', value_name = "PORT:HOST:PORT")]
    forward: Vec<String>,
    /// Give the command a terminal.
    #[arg(short)]
    terminal: bool,
    /// First add the security group, router and floating IP that the server lacks.
    #[arg(long)]
    allow: bool,
    /// How long to wait for a booting server.
    #[arg(long, default_value = "3m", value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Duration,
    /// Connect standard input and output to the ssh port, as the ProxyCommand of ssh, scp or rsync.
    #[arg(long, conflicts_with_all = ["command", "identity", "option", "forward", "terminal"])]
    stdio: bool,
    #[command(flatten)]
    cloud: CloudOptions,
}

/// Becomes ssh, so the exit status is that of the remote command.
pub fn run(arguments: Ssh) -> Result<()> {
    let runtime = operator::runtime()?;
    let inherited = std::env::var(ROUTE_VARIABLE).ok().and_then(|it| serde_json::from_str::<Route>(&it).ok());
    let route = match inherited.filter(|route| arguments.stdio && route.server == arguments.server) {
        Some(route) => route,
        None => runtime.block_on(arguments.route())?,
    };
    if arguments.stdio {
        return runtime.block_on(route.relay());
    }
    Err(arguments.ssh(&route)?.exec()).context("cannot run ssh: install OpenSSH's client")
}

/// Returns once each port of the server that uses the LAN's DHCP server has an address.
pub(super) async fn wait_for_lease(
    cloud: &kodiak_launch::Cloud,
    server: &kodiak_launch::Server,
    limit: Duration,
) -> Result<()> {
    let started = std::time::Instant::now();
    let notice = std::sync::Once::new();
    while cloud.awaits_lease(&server.id).await? {
        notice.call_once(|| {
            kodiak_node::output::complain(format_args!("Waiting for an address from the LAN's DHCP server."));
        });
        ensure!(
            started.elapsed() < limit,
            "{} has no address from the LAN's DHCP server yet. Check that its guest uses DHCP, and `kodiak lan show` on its host",
            server.name
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl Ssh {
    async fn route(&self) -> Result<Route> {
        let (user, name) = self.server.split_once('@').unwrap_or(("", &self.server));
        let session = Session::open(&self.cloud).await?;
        let cloud = session.cloud();
        let mut server = cloud.find_server(name).await?;
        let started = std::time::Instant::now();
        while (server.is_building()? || server.is_starting()) && started.elapsed() < self.wait {
            tokio::time::sleep(POLL_INTERVAL).await;
            server = cloud.server(&server.id).await?;
        }
        ensure!(!server.is_starting(), "{name} is still starting. Try again, or increase --wait");
        ensure!(!server.is_stopped(), "{name} is not running: its status is {}", server.status);
        ensure!(!server.is_host_down(), "the host of {name} is down: see `kodiak server show`");
        if self.allow {
            cloud.allow_ssh(&server.id).await?;
        }
        if cloud.login(&server).await?.is_none() {
            wait_for_lease(&cloud, &server, self.wait.saturating_sub(started.elapsed())).await?;
        }
        let mut login: Login = cloud.login(&server).await?.with_context(|| {
            format!("{name} lacks a floating IP or a security group that allows ssh: add them with --allow")
        })?;
        if !user.is_empty() {
            user.clone_into(&mut login.user);
        }
        Ok(Route {
            host_key_alias: cloud.host_key_alias(&server).await?,
            server: server.id,
            login,
            network_url: session.endpoint("network")?,
            token: session.token(),
            trust: session.trust(),
            wait: self.wait.saturating_sub(started.elapsed()),
        })
    }

    fn ssh(&self, route: &Route) -> Result<Command> {
        let program = std::env::current_exe().context("cannot find this program's file")?;
        let proxy = format!("{} ssh --stdio {}", shell_word(program), shell_word(&route.server));
        let defaults = vec![
            format!("ProxyCommand={}", proxy.replace('%', "%%")),
            format!("HostKeyAlias={}", route.host_key_alias),
            "StrictHostKeyChecking=accept-new".into(),
            // Reverse proxies close an idle connection, often after 30 seconds.
            "ServerAliveInterval=20".into(),
            format!("User={}", route.login.user),
        ];
        let mut ssh = Command::new("ssh");
        // ssh keeps the first value of an option, so the user's come first.
        for (flag, values) in
            [("-i", &self.identity), ("-L", &self.forward), ("-o", &self.option), ("-o", &defaults)]
        {
            ssh.args(values.iter().flat_map(|value| [flag, value.as_str()]));
        }
        ssh.args(self.terminal.then_some("-t"))
            .arg("--")
            .arg(route.login.address.to_string())
            .args(&self.command);
        ssh.env(ROUTE_VARIABLE, serde_json::to_string(route)?);
        Ok(ssh)
    }
}

//! `kodiak connect`: relays standard input and output to a TCP port of a server.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use kodiak_host::Host;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::operator;

/// A security group drops packets silently, so a blocked port shows as a timeout.
const TIMEOUT: Duration = Duration::from_secs(20);

const EXAMPLES: &str = "Example: ssh -o ProxyCommand='kodiak connect %h %p' root@203.0.113.10
Without `kodiak lan`, floating IPs exist only in Kodiak's network namespace. Run this as the user who runs Kodiak.";

/// See `kodiak connect --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Connect {
    /// The floating IP.
    ip: IpAddr,
    /// The TCP port.
    port: u16,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Relays until the server closes the connection.
pub fn run(arguments: Connect) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let host = Host::new(Settings::load(&folder.join(data::CONFIG))?.host);
    let address = SocketAddr::new(arguments.ip, arguments.port);
    let stream = operator::runtime()?.block_on(async {
        let connected = tokio::time::timeout(TIMEOUT, host.connect(address)).await.ok();
        let connected = connected.with_context(|| {
            format!("{address} did not respond. Check that the server's security group allows this port")
        })?;
        anyhow::Ok(connected?.into_std()?)
    })?;
    relay(stream).with_context(|| format!("the connection to {address} failed"))
}

fn relay(stream: TcpStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    let upstream = stream.try_clone()?;
    std::thread::spawn(move || {
        // A failed write also fails the read below, which reports it.
        let _ = copy(io::stdin(), &upstream);
        let _ = upstream.shutdown(Shutdown::Write);
    });
    copy_to_stdout(&stream)
}

pub(super) fn copy_to_stdout(from: impl Read) -> io::Result<()> {
    // `Stdout` would hold data back until a newline.
    match copy(from, File::from(io::stdout().as_fd().try_clone_to_owned()?)) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        copied => copied,
    }
}

/// Unlike `io::copy`, this does not use splice(2), which keeps a pipe locked while it waits for the socket.
pub(super) fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => to.write_all(&buffer[..length])?,
        }
    }
}

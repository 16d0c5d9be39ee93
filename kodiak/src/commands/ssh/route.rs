//! The connection to a server's ssh port: a tunnel through the network service, or else plain TCP.

use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use kodiak_host::Stream;
use kodiak_launch::{Error, Login};
use kodiak_node::output::complain;
use reqwest::{Client, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::cloud_client::{Trust, send};
use crate::commands::connect::{copy, copy_to_stdout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The status of a server that may still be booting.
const NOT_YET: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

/// Everything that connecting needs.
#[derive(Serialize, Deserialize)]
pub struct Route {
    /// The server's id.
    pub server: String,
    pub host_key_alias: String,
    pub login: Login,
    pub network_url: String,
    pub token: String,
    pub trust: Trust,
    pub wait: Duration,
}

impl Route {
    /// Relays standard input and output until the server closes the connection.
    pub async fn relay(&self) -> Result<()> {
        let mut server = self.wait_for_server().await?;
        // Standard input and output may be files, which cannot be polled, so threads copy them to a socket.
        let (near, input) = UnixStream::pair()?;
        near.set_nonblocking(true)?;
        let (mut near, output) = (tokio::net::UnixStream::from_std(near)?, input.try_clone()?);
        std::thread::spawn(move || copy(io::stdin(), &input).and(input.shutdown(Shutdown::Write)));
        // When the connection fails, this closes the socket, and ssh reports it.
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut server).await });
        let copied = tokio::task::spawn_blocking(move || copy_to_stdout(&output)).await?;
        copied.with_context(|| format!("the connection to {} failed", self.login.address))
    }

    async fn wait_for_server(&self) -> Result<Box<dyn Stream>> {
        let client = self.trust.client()?;
        let (started, mut has_complained) = (Instant::now(), false);
        loop {
            let error = match self.connect(&client).await {
                Err(error) if error.status == NOT_YET => error,
                other => return Ok(other?),
            };
            if started.elapsed() >= self.wait {
                bail!("{error} Check the server's log and its security groups.");
            }
            if !std::mem::replace(&mut has_complained, true) {
                complain(format_args!("{error} Waiting for the server."));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn connect(&self, client: &Client) -> Result<Box<dyn Stream>, Error> {
        let Some(id) = &self.login.floating_ip else { return self.connect_directly().await };
        let request = client.get(format!("{}/floatingips/{id}/ssh", self.network_url));
        let request = request.header("connection", "upgrade").header("upgrade", "kodiak-ssh");
        match send(request.header("x-auth-token", &self.token)).await {
            Ok(response) => match response.upgrade().await {
                Ok(tunnel) => Ok(Box::new(tunnel)),
                Err(error) => {
                    Err(Error::new(StatusCode::BAD_GATEWAY, format!("cannot open the tunnel: {error}")))
                }
            },
            Err(error) if self.login.is_internal() => Err(error),
            // An address on a LAN or a provider network works without the tunnel.
            Err(_) => self.connect_directly().await,
        }
    }

    async fn connect_directly(&self) -> Result<Box<dyn Stream>, Error> {
        let address = self.login.address;
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((address, 22))).await;
        let connected = connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        match connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream)) {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(Error::new(NOT_YET, format!("Port 22 of {address}: {}.", error.kind()))),
        }
    }
}

//! `kodiak address serve`: the privileged process that adds the shared address to an interface.
//!
//! It reads no configuration: the node's user could edit that anyway. The node names the address, and the helper limits
//! the damage that a wrong or malicious order can do. It holds one address at a time, and only one that `network`
//! accepts and that no other machine responds for.

mod arp;
mod holder;
mod netlink;
mod network;

use std::convert::Infallible;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

use self::holder::Holder;
use super::channel::{self, Channel};

/// A standby node that sends nothing for this long must connect again, so that it cannot block its successor.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The bits of `CAP_NET_ADMIN` and `CAP_NET_RAW`.
const CAPABILITIES: u64 = (1 << 12) | (1 << 13);

/// Serves the node of a data directory, which need not exist yet, until SIGTERM or SIGINT.
pub async fn serve(folder: &Path) -> Result<()> {
    check_capabilities()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let listener = UnixListener::bind(channel::socket_name(folder)).with_context(|| {
        format!("cannot listen for the node in {}: check whether its helper already runs", folder.display())
    })?;
    tracing::info!(data = %folder.display(), "waiting for the node's orders");

    let mut holder = Holder::default();
    tokio::select! {
        never = accept(&listener, folder, &mut holder) => match never {},
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    holder.release().await;
    Ok(())
}

fn check_capabilities() -> Result<()> {
    let status = std::fs::read_to_string("/proc/self/status").context("cannot read /proc/self/status")?;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    ensure!(
        effective & CAPABILITIES == CAPABILITIES,
        "the address helper needs CAP_NET_ADMIN and CAP_NET_RAW: run it as root, or start kodiak-address.service"
    );
    Ok(())
}

async fn accept(listener: &UnixListener, folder: &Path, holder: &mut Holder) -> Infallible {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let owner = folder.metadata().ok().map(|metadata| metadata.uid());
        let Err(error) = match Channel::new(stream, owner) {
            Ok(channel) => follow_orders(channel, holder).await,
            Err(error) => Err(error),
        };
        tracing::debug!(%error, "a connection has ended");
        holder.release().await;
    }
}

/// Ends when the node disconnects, or lets its lease expire.
async fn follow_orders(mut channel: Channel, holder: &mut Holder) -> Result<Infallible> {
    let deadline = |holder: &Holder| holder.lease_end().unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT);
    loop {
        let order = timeout_at(deadline(holder), channel.read()).await??;
        let status = holder.follow(order).await;
        timeout_at(deadline(holder), channel.write(status)).await??;
    }
}

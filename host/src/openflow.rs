//! Hands the integration bridge to an external OpenFlow controller. Kodiak installs no flows.
//!
//! The system's Open vSwitch connects to the controller itself. A private one has no route to it, and connects to a Unix
//! socket that this process relays.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Host;
use crate::error::{Context, Error, Result};
use crate::folder::MOUNT_POINT;

const SOCKET: &str = "live/openflow.sock";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the namespace, and with it the socket, was replaced.
const POLL: Duration = Duration::from_millis(200);

/// `$1` is the controller and `$2` the provider bridge.
const CONFIGURE: &str = r#"
    ovs-vsctl --timeout=60 --if-exists del-port patch-provider -- --if-exists del-port patch-int \
        -- add-port br-int patch-provider -- set interface patch-provider type=patch options:peer=patch-int \
        -- add-port "$2" patch-int -- set interface patch-int type=patch options:peer=patch-provider \
        -- set-controller br-int "$1"
    exec ovs-vsctl --timeout=60 set controller br-int max_backoff=1000"#;
/// Succeeds if [`CONFIGURE`] has nothing to do. Repeating it would renumber the ports in the controller's flows.
const COMPARE: &str = r#"
    [ "$(ovs-vsctl --timeout=60 get-controller br-int)" = "$1" ] &&
        [ "$(ovs-vsctl --timeout=60 port-to-br patch-int)" = "$2" ] &&
        [ "$(ovs-vsctl --timeout=60 port-to-br patch-provider)" = br-int ]"#;
const WAIT_UNTIL_CONNECTED: &str =
    "exec ovs-vsctl --timeout=60 wait-until controller br-int is_connected=true";

/// The `[host.openflow]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The controller's TCP address. Required.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controller: Option<SocketAddr>,
}

fn controller(settings: &crate::Settings) -> Result<SocketAddr, String> {
    let problem = "host.openflow.controller is not set; set it to the controller's IP address and port";
    settings.openflow.controller.ok_or_else(|| problem.into())
}

pub(crate) fn check(settings: &crate::Settings) -> Result<(), String> {
    controller(settings)?;
    match &settings.system {
        Some(system) if system.bridge_mappings.len() != 1 => {
            Err("the openflow back end has one network; give host.system.bridge_mappings one entry".into())
        }
        Some(system) if system.gateway => {
            Err("the openflow back end has no routers; remove host.system.gateway".into())
        }
        _ => Ok(()),
    }
}

pub(crate) async fn configure(host: &Host) -> Result<()> {
    let settings = host.settings();
    let address = controller(settings).map_err(Error::Settings)?;
    let (target, bridge) =
        match settings.system.as_ref().and_then(|system| system.bridge_mappings.values().next()) {
            Some(bridge) => (format!("tcp:{address}"), bridge.as_str()),
            None if host.has_provider_bridge() => (format!("unix:{MOUNT_POINT}/{SOCKET}"), "br-ex"),
            None => {
                let problem =
                    "a joined host with the openflow back end needs a physical network; add [host.system]";
                return Err(Error::Settings(problem.into()));
            }
        };
    let (namespace, arguments) = (host.namespace()?, [target.as_str(), bridge]);
    if namespace.script("ovs-vsctl", COMPARE, &arguments).await.is_err() {
        namespace.script("setting the OpenFlow controller", CONFIGURE, &arguments).await?;
    }
    Ok(())
}

/// A controller reports nothing about a port, so this waits only for its connection.
pub(crate) async fn wait_until_installed(host: &Host, port: &str) -> Result<()> {
    let address = controller(host.settings()).map_err(Error::Settings)?;
    let name = format!("waiting for the OpenFlow controller at {address} to serve port {port}");
    host.namespace()?.script(&name, WAIT_UNTIL_CONNECTED, &[]).await.map(drop)
}

/// Relays a private switch's connections to the controller. It never returns.
pub(crate) async fn serve(host: &Host) {
    let Some(address) = host.settings().openflow.controller.filter(|_| !host.is_system()) else {
        return std::future::pending().await;
    };
    loop {
        if let Some(instance) = host.instance() {
            let replaced = async {
                while host.instance().as_ref() == Some(&instance) {
                    sleep(POLL).await;
                }
            };
            tokio::select! {
                () = replaced => {}
                Err(error) = listen(host, address) => {
                    tracing::warn!(%error, "cannot relay the OpenFlow connection; retrying");
                    sleep(CONNECT_TIMEOUT).await;
                }
            }
        }
        sleep(POLL).await;
    }
}

async fn listen(host: &Host, address: SocketAddr) -> Result<Infallible> {
    let path = host.folder().socket(SOCKET);
    // An earlier process leaves its socket behind. If it cannot be removed, binding reports that.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).context(format!("bind {}", path.display()))?;
    let (mut relays, mut is_failing) = (JoinSet::new(), false);
    loop {
        let (switch, _) = listener.accept().await.context("accept the switch's OpenFlow connection")?;
        // The switch has one connection, so a new one replaces the last.
        relays.shutdown().await;
        let connecting = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        match connecting.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(controller) => {
                is_failing = false;
                relays.spawn(relay(switch, controller));
            }
            Err(error) if !is_failing => {
                is_failing = true;
                tracing::warn!(%address, %error, "cannot connect to the OpenFlow controller; retrying");
            }
            Err(_) => {}
        }
    }
}

async fn relay(mut switch: UnixStream, mut controller: TcpStream) -> std::io::Result<()> {
    controller.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut switch, &mut controller).await.map(drop)
}

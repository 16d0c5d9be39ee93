//! Carries tunnel packets between the private namespace and other machines, without privileges.
//!
//! A second slirp4netns binds the tunnel address and port on the machine. The namespace uses the same address and
//! port as its source, so slirp4netns sends everything from that one socket. Other hosts see an ordinary endpoint.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::error::{Context, Error, Result};
use crate::process::POLL;
use crate::{Backend, Datapath, Host};

pub(crate) const TUNNEL_DEVICE: &str = "tunnel";
pub(crate) const API_SOCKET: &str = "live/tunnel.sock";
pub(crate) const GENEVE_PORT: u16 = 6081;
pub(crate) const VXLAN_PORT: u16 = 4789;
const API_TIMEOUT: Duration = Duration::from_secs(30);

/// The device outlives slirp4netns. Its MTU never limits a packet: the machine fragments what its link cannot carry.
const CREATE_DEVICE: &str = r#"
    ip link show dev tunnel > /dev/null 2>&1 || ip tuntap add dev tunnel mode tap
    ip link set dev tunnel mtu 9000 up"#;
/// Gives the device `$1` the tunnel address `$2`.
const SET_ADDRESS: &str = r#"
    [ -n "$(ip -o address show dev "$1" to "$2/32")" ] || ip address flush dev "$1"
    ip address replace "$2/32" dev "$1"
    ip address replace 169.254.81.100/24 dev "$1"
    ip link set dev "$1" up"#;
/// A userspace tunnel starts at a bridge that holds the source address.
const CREATE_BRIDGE: &str = r#"
    exec ovs-vsctl --timeout=60 --may-exist add-br br-tun -- set bridge br-tun datapath_type=netdev \
        fail_mode=secure other_config:hwaddr=fa:16:3f:00:71:02 -- set interface br-tun mtu_request=9000 \
        -- --may-exist add-port br-tun tunnel"#;
/// Open vSwitch has a routing table of its own, so the kernel's default route stays with the uplink. It refuses the
/// route until it has noticed the bridge's address.
const ROUTE_GENEVE: &str = r#"
    printf '%s\n' "in_port=LOCAL,udp,tp_dst=$1,actions=mod_tp_src:$1,output:tunnel" \
        in_port=LOCAL,arp,actions=output:tunnel in_port=tunnel,actions=NORMAL | ovs-ofctl replace-flows br-tun -
    route="ovs-appctl --timeout=60 ovs/route/add 0.0.0.0/0 br-tun 169.254.81.2"
    for attempt in $(seq 50); do $route 2> /dev/null && exit; sleep 0.1; done
    exec $route"#;
/// The kernel datapath's tunnel device sends through the same bridge. Forwarded packets never take this route.
const ROUTE_KERNEL_GENEVE: &str = r#"
    for device in all br-tun; do echo 0 > /proc/sys/net/ipv4/conf/$device/rp_filter; done
    ip route replace default via 169.254.81.2 dev br-tun src "$2" table 81
    [ -n "$(ip rule list priority 81)" ] || ip rule add priority 81 iif lo ipproto 17 dport "$1" table 81"#;
const ROUTE_VXLAN: &str = "exec ip route replace default via 169.254.81.2";
const REMOVE: &str = r#"
    ip link show dev tunnel > /dev/null 2>&1 || exit 0
    if [ -S /run/live/db.sock ]; then ovs-vsctl --timeout=60 --if-exists del-br br-tun; fi
    exec ip link delete dev tunnel"#;

/// The arguments of slirp4netns, which runs in the folder of its API socket.
pub(crate) fn arguments(address: Ipv4Addr) -> Vec<String> {
    let fixed = ["--disable-dns", "--mtu=9000", "--cidr=169.254.81.0/24", "--api-socket=tunnel.sock"];
    fixed.map(String::from).into_iter().chain([format!("--outbound-addr={address}")]).collect()
}

impl Host {
    /// Creates the device to which slirp4netns attaches.
    pub(crate) async fn create_tunnel_device(&self) -> Result<()> {
        self.namespace()?.script("creating the tunnel device", CREATE_DEVICE, &[]).await.map(drop)
    }

    /// Connects the private namespace to the tunnel address, or disconnects it if there is none.
    pub(crate) async fn configure_tunnel(&self) -> Result<()> {
        const NAME: &str = "configuring the tunnel";
        let namespace = self.namespace()?;
        let Some(address) = self.settings().tunnel_address else {
            return namespace.script(NAME, REMOVE, &[]).await.map(drop);
        };
        if self.settings().backend == Backend::Linuxbridge {
            self.forward(address, VXLAN_PORT).await?;
            namespace.script(NAME, SET_ADDRESS, &[TUNNEL_DEVICE, &address.to_string()]).await?;
            return namespace.script(NAME, ROUTE_VXLAN, &[]).await.map(drop);
        }
        self.forward(address, GENEVE_PORT).await?;
        namespace.script(NAME, CREATE_BRIDGE, &[]).await?;
        namespace.script(NAME, SET_ADDRESS, &["br-tun", &address.to_string()]).await?;
        let port = GENEVE_PORT.to_string();
        if self.datapath() == Datapath::System {
            namespace.script(NAME, ROUTE_KERNEL_GENEVE, &[&port, &address.to_string()]).await?;
        }
        namespace.script(NAME, ROUTE_GENEVE, &[&port]).await.map(drop)
    }

    async fn forward(&self, address: Ipv4Addr, port: u16) -> Result<()> {
        if self.call_slirp(json!({"execute": "list_hostfwd"})).await?["entries"][0].is_object() {
            return Ok(());
        }
        let rule = json!({"proto": "udp", "host_addr": address, "host_port": port, "guest_addr": address, "guest_port": port});
        match self.call_slirp(json!({"execute": "add_hostfwd", "arguments": rule})).await?.get("return") {
            Some(_) => Ok(()),
            None => Err(Error::Settings(format!(
                "cannot listen on UDP {address}:{port}; set host.tunnel_address to an address of this machine, \
                 and check that no other program has the port"
            ))),
        }
    }

    async fn call_slirp(&self, request: Value) -> Result<Value> {
        let call = async {
            let mut stream = loop {
                match UnixStream::connect(self.folder().socket(API_SOCKET)).await {
                    // The socket's backlog holds only one connection.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => tokio::time::sleep(POLL).await,
                    connected => break connected?,
                }
            };
            stream.write_all(request.to_string().as_bytes()).await?;
            stream.shutdown().await?;
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await?;
            std::io::Result::Ok(serde_json::from_slice::<Value>(&response)?)
        };
        tokio::time::timeout(API_TIMEOUT, call).await.context("call slirp4netns")?.context("call slirp4netns")
    }
}

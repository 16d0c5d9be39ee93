//! A machine of a test's own: namespaces in which it is root, and which have no link to the real machine.

use std::path::Path;
use std::process::Stdio;

use kodiak_host::{Datapath, SystemSettings};
use kodiak_service::db::{Database, DatabaseSettings};
use kodiak_service::testing::skip;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use crate::traffic::can_run_guests;

const MARKER: &str = "KODIAK_TEST_MACHINE";

/// Runs the named test again in new namespaces, and returns true there. All its processes end with it.
pub async fn enter(test: &str) -> bool {
    if std::env::var_os(MARKER).is_some() {
        run(Path::new("/"), "ip link set lo up").await;
        return true;
    }
    if let Some(missing) = kodiak_host::prerequisites().iter().find(|check| !check.ok) {
        skip(&format!("the host lacks {}", missing.name));
        return false;
    }
    if !can_run_guests() {
        return false;
    }
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    // The shell stays as process 1, and collects orphans.
    command.args(["sh", "-c", r#""$@"; exit $?"#, "sh"]).arg(std::env::current_exe().unwrap());
    command.args([test, "--exact"]).env(MARKER, "1").env("PATH", path);
    let output = command.kill_on_drop(true).output().await.unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("ok. 1 passed"), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    false
}

/// Runs a script on the machine. `folder` is also the run directory of Open vSwitch and OVN.
pub async fn run(folder: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(folder).env("OVS_RUNDIR", folder).env("OVN_RUNDIR", folder);
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Starts the machine's own Open vSwitch, and returns the settings that use it.
pub async fn start_switch(folder: &Path) -> SystemSettings {
    let script = r#"
        quiet="--detach --no-chdir -vconsole:off -vsyslog:off"
        ovsdb-tool create conf.db /usr/share/openvswitch/vswitch.ovsschema
        ovsdb-server conf.db --remote=punix:db.sock $quiet
        ovs-vswitchd --disable-system --pidfile $quiet
        ovs-vsctl init -- set open . external_ids:system-id=the-systems-own"#;
    run(folder, script).await;
    let (ovs_folder, ovn_folder) = (folder.into(), folder.into());
    SystemSettings { ovs_folder, ovn_folder, datapath: Datapath::Netdev, ..SystemSettings::default() }
}

pub async fn database(folder: &Path) -> Database {
    Database::open(&DatabaseSettings { file: folder.join("test.db"), ..Default::default() }).await.unwrap()
}

/// Another machine with a web server. Its `eth0` leads to the device `cable` of this one.
pub async fn neighbour(folder: &Path, cable: &str, addresses: &[&str]) -> Child {
    std::fs::write(folder.join("index.html"), "outside\n").unwrap();
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", "echo; exec busybox httpd -f -p 80"]).current_dir(folder);
    let mut server = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    server.stdout.as_mut().unwrap().read_u8().await.unwrap();
    let (pid, addresses) = (server.id().unwrap(), addresses.join(" "));
    let script = format!(
        "ip link add {cable} up type veth peer name eth0 netns {pid}
        nsenter -t {pid} -n sh -ec 'ethtool -K eth0 tx off; ip link set eth0 up
            for address in {addresses}; do ip address add $address dev eth0; done'"
    );
    run(folder, &script).await;
    server
}

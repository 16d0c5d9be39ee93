//! Which daemons a host runs, and with which arguments. Both follow from its settings and its role.

use crate::daemons::Daemon;
use crate::error::{Error, Result};
use crate::failover::Stage;
use crate::{Backend, CHASSIS, Host, Role, openflow, process, southbound, tunnel};

pub(crate) const LAYOUT_FILE: &str = "live/layout";
/// The layout of a host that was started without a layout file.
const DEFAULT_LAYOUT: &str = "ovn on private daemons";

impl Host {
    /// The name by which ports are bound to this host.
    pub fn name(&self) -> &str {
        match self.role() {
            Role::Control(name) | Role::Joined(name) => name,
            Role::Network => CHASSIS,
        }
    }

    /// The name of the back end, as in the configuration.
    pub fn backend_name(&self) -> &'static str {
        self.settings().backend.name()
    }

    /// Whether guests run on the system's libvirtd and Open vSwitch, without a private namespace.
    pub fn is_system(&self) -> bool {
        self.settings().system.is_some()
    }

    pub(crate) fn is_joined(&self) -> bool {
        matches!(self.role(), Role::Joined(_))
    }

    pub(crate) fn runs_guests(&self) -> bool {
        *self.role() != Role::Network
    }

    pub(crate) fn has_provider_bridge(&self) -> bool {
        self.settings().has_provider_bridge(self.role())
    }

    pub(crate) fn runs_central_daemons(&self) -> bool {
        self.settings().backend == Backend::Ovn && self.has_provider_bridge()
    }

    /// Whether this node's own guests, or joined hosts, make it start OVN's central daemons.
    pub fn needs_builtin_ovn(&self) -> bool {
        (self.runs_central_daemons() && self.runs_guests()) || self.serves_southbound()
    }

    /// The name of this host's OVN chassis.
    pub fn chassis(&self) -> &str {
        match self.failover() {
            Some(failover) => &failover.chassis,
            None if self.runs_central_daemons() => CHASSIS,
            None => self.name(),
        }
    }

    /// Describes what cannot change while guests run.
    pub(crate) fn layout(&self) -> String {
        let daemons = if self.is_system() { "the system's daemons" } else { "private daemons" };
        let ovn = if self.settings().ovn.is_some() { "external " } else { "" };
        let failover = if self.has_ovn_failover() { " with failover" } else { "" };
        format!("{ovn}{} on {daemons}{failover}", self.backend_name())
    }

    pub(crate) fn wants(&self, daemon: Daemon) -> bool {
        let settings = self.settings();
        let is_private = !self.is_system();
        match daemon {
            Daemon::Holder => is_private,
            Daemon::Virtlogd | Daemon::Libvirtd => is_private && self.runs_guests(),
            Daemon::SwitchDatabase | Daemon::Switch => is_private && settings.backend != Backend::Linuxbridge,
            Daemon::Northbound | Daemon::Southbound => self.runs_central_daemons(),
            Daemon::Northd => self.runs_central_daemons() && self.stage() == Stage::Active,
            Daemon::Controller => {
                settings.backend == Backend::Ovn
                    && settings.system.as_ref().is_none_or(|it| it.run_controller)
            }
            Daemon::Tunnel => is_private && settings.tunnel_address.is_some(),
            Daemon::Uplink => settings.uplink && self.has_provider_bridge(),
        }
    }

    /// Configures the switch, the tunnel and the back end, once their daemons run.
    pub(crate) async fn configure_network(&self) -> Result<()> {
        let settings = self.settings();
        match &settings.system {
            _ if settings.backend == Backend::Linuxbridge => {}
            Some(system) => self.configure_system_switch(system).await?,
            None => self.configure_private_switch().await?,
        }
        self.match_fragments().await?;
        self.restore_ra_guards().await?;
        if !self.is_system() {
            self.configure_tunnel().await?;
            self.offer_underlay()?;
        }
        match settings.backend {
            Backend::Ovn if self.serves_southbound() && !self.is_standby() => self.listen_southbound().await,
            Backend::Ovn | Backend::Linuxbridge => Ok(()),
            Backend::Openflow => openflow::configure(self).await,
        }
    }

    /// Refuses to adopt a host whose guests are plugged into another kind of switch.
    pub(crate) fn check_layout(&self) -> Result<()> {
        // A power loss can leave the file empty or zeroed, and no guest survives one.
        let recorded = self.folder().read(LAYOUT_FILE)?.filter(|text| text.bytes().any(|byte| byte != 0));
        let (running, wanted) = (recorded.as_deref().unwrap_or(DEFAULT_LAYOUT), self.layout());
        if running != wanted && self.is_wanted() && (recorded.is_some() || self.private_member().is_some()) {
            return Err(Error::Settings(format!(
                "the host was started with {running}, but [host] now asks for {wanted}; run `kodiak down` first"
            )));
        }
        Ok(())
    }

    /// Ends the daemons that the settings no longer ask for, or ask for with other arguments.
    pub(crate) async fn end_outdated_daemons(&self) -> Result<()> {
        for daemon in [Daemon::Northd, Daemon::Southbound, Daemon::Controller, Daemon::Tunnel, Daemon::Uplink]
        {
            if !self.wants(daemon) || daemon.is_outdated(self)? {
                process::terminate(daemon.process(self.folder()).as_slice()).await?;
            }
        }
        Ok(())
    }

    /// The arguments that depend on the settings. A daemon restarts when they change.
    pub(crate) fn arguments(&self, daemon: Daemon) -> Vec<String> {
        let settings = self.settings();
        match daemon {
            Daemon::Southbound if self.serves_southbound() => {
                let source =
                    self.is_standby().then(|| format!("--sync-from=unix:/run/{}", southbound::RELAY_SOCKET));
                southbound::SERVER_ARGUMENTS.map(String::from).into_iter().chain(source).collect()
            }
            Daemon::Tunnel => settings.tunnel_address.map(tunnel::arguments).unwrap_or_default(),
            Daemon::Controller if !self.runs_central_daemons() => {
                [vec!["-n".to_owned(), self.chassis().to_owned()], self.ovn_tls_arguments()].concat()
            }
            _ => Vec::new(),
        }
    }

    /// The arguments with which OVN's programs reach an external southbound database.
    pub(crate) fn ovn_tls_arguments(&self) -> Vec<String> {
        let Some(files) = self.settings().ovn.as_ref().and_then(|ovn| ovn.tls_files().ok()) else {
            return Vec::new();
        };
        vec![
            format!("--ca-cert={}", files.authority.display()),
            format!("--certificate={}", files.certificate.display()),
            format!("--private-key={}", files.key.display()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn daemons(role: Role, settings: Value) -> String {
        let host = Host::with_role(serde_json::from_value(settings).unwrap(), role);
        let wanted = Daemon::ALL.into_iter().filter(|daemon| host.wants(*daemon));
        wanted.map(Daemon::name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_kind_of_host_runs_only_the_daemons_that_it_needs() {
        let joined = || Role::Joined("a".into());
        assert_eq!(
            daemons(joined(), json!({"tunnel_address": "10.0.0.1"})),
            "namespace ovsdb-switch virtlogd libvirtd ovs-vswitchd ovn-controller slirp4netns-tunnel"
        );
        assert_eq!(
            daemons(Role::Network, json!({})),
            "namespace ovsdb-switch ovsdb-northbound ovsdb-southbound ovn-northd ovs-vswitchd ovn-controller \
             slirp4netns"
        );
        assert_eq!(daemons(joined(), json!({"backend": "linuxbridge"})), "namespace virtlogd libvirtd");
        assert_eq!(daemons(joined(), json!({"system": {}})), "ovn-controller");
        assert_eq!(daemons(joined(), json!({"system": {"run_controller": false}})), "");
    }

    #[test]
    fn a_layout_that_a_power_loss_erased_does_not_block_the_start() {
        let folder = tempfile::tempdir().unwrap();
        let host = Host::new(crate::Settings { folder: folder.path().into(), ..Default::default() });
        host.folder().create("pids").and(host.folder().create("live")).unwrap();
        for (recorded, starts) in [("", true), ("\0\0", true), ("linuxbridge on private daemons", false)] {
            host.folder().write(LAYOUT_FILE, recorded).unwrap();
            assert_eq!(host.check_layout().is_ok(), starts, "{recorded:?}");
        }
    }
}

//! The changes to `kodiak.toml`. Each can be repeated, and keeps the file's comments.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kodiak_compute::ProcessRole;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::descriptor;
use kodiak_node::recovery::cloud_kit;
use toml_edit::{DocumentMut, Item, Table, Value};

use super::plan::{CONSOLE_PORT, HOSTS_PORT, IDENTITY_PORT, METRICS_PORT, Plan, Task};

/// The text of a configuration, and the settings that it had when it was read.
struct Editor {
    settings: Settings,
    before: String,
    document: DocumentMut,
}

impl Editor {
    fn open(folder: &Path) -> Result<Editor> {
        let file = folder.join(data::CONFIG);
        let before =
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(Editor { settings: Settings::load(&file)?, document: before.parse()?, before })
    }

    /// Sets a dotted key, and creates its sections.
    fn set(&mut self, key: &str, value: impl Into<Value>) {
        let mut item = self.document.as_item_mut();
        for name in key.split('.') {
            let is_in_section = item.is_table();
            item = &mut item[name];
            if item.is_none() && is_in_section {
                let mut section = Table::new();
                section.set_implicit(true);
                *item = Item::Table(section);
            }
        }
        let mut value = value.into();
        if let Some(old) = item.as_value() {
            *value.decor_mut() = old.decor().clone();
        }
        *item = Item::Value(value);
    }

    /// Writes the file only if the result is valid.
    fn save(self) -> Result<()> {
        let text = self.document.to_string();
        if text == self.before {
            return Ok(());
        }
        let layers = self.settings.layers.edited(&text)?;
        layers.settings().context("cannot extend the configuration")?.check()?;
        data::write_secret(layers.file(), text.as_bytes())
    }
}

/// Gives a standalone node the ports of a member. Its metrics are on the cluster's port by default.
pub fn prepare_conversion(folder: &Path, plan: &Plan) -> Result<()> {
    let mut editor = Editor::open(folder)?;
    editor.set("metrics.listen", plan.at(METRICS_PORT));

    let settings = editor.settings.clone();
    let mut listeners = vec![("proxy", settings.proxy.listen, plan.cloud.s3_port)];
    listeners.extend(settings.identity.iter().map(|own| ("identity", own.listen, IDENTITY_PORT)));
    listeners
        .extend(settings.compute.iter().map(|own| ("compute.console", own.console.listen, CONSOLE_PORT)));
    listeners.extend(descriptor::enabled(&settings).map(|(it, address)| (it.name, address.listen, it.port)));

    // All machines use the same ports, and the others must reach this one.
    for (section, old, port) in listeners {
        let ip = if old.ip().is_loopback() { plan.ip.into() } else { old.ip() };
        editor.set(&format!("{section}.listen"), SocketAddr::new(ip, port).to_string());
    }
    editor.save()?;

    // If the conversion is refused, the standalone node must not serve the LAN without encryption.
    if plan.cloud.has_https {
        kodiak_node::https::enable(folder)?;
    }
    Ok(())
}

/// Completes the configuration of a member that has all its services.
pub fn member(folder: &Path, plan: &Plan) -> Result<()> {
    let mut editor = Editor::open(folder)?;
    let lacks_https = plan.cloud.has_https && editor.settings.tls.is_none();
    ensure!(
        !(lacks_https && plan.task == Task::Join),
        "the cloud has certificates that Kodiak does not issue. Add a [tls] section with this machine's to {}, and run \
         this command again",
        folder.join(data::CONFIG).display()
    );
    if let Some(address) = plan.cloud.address {
        editor.set("cluster.address", address.to_string());
    }
    if plan.cloud.has_servers {
        run_guests(&mut editor, plan)?;
    }
    cloud_kit::enable(&editor.settings)?;
    editor.save()?;

    if lacks_https {
        kodiak_node::https::enable(folder)?;
    }
    Ok(())
}

/// Makes the node a hypervisor, and a standby for the routers.
fn run_guests(editor: &mut Editor, plan: &Plan) -> Result<()> {
    let settings = editor.settings.clone();
    let compute = settings.compute.as_ref().context("the configuration has no section [compute]")?;

    let mut roles = compute.roles.clone();
    roles.insert(ProcessRole::Compute);
    editor.set("compute.roles", toml::Value::try_from(roles)?.to_string().parse::<Value>()?);
    editor.set("cluster.ovn_failover", true);
    if let Some(hypervisor) = plan.hypervisor {
        editor.set("compute.hypervisor.driver", hypervisor.driver());
    }
    if compute.hosts.listen.is_none() {
        editor.set("compute.hosts.listen", plan.at(HOSTS_PORT));
    }
    if settings.host.tunnel_address.is_none() {
        editor.set("host.tunnel_address", plan.ip.to_string());
    }

    // `cluster convert` ties these two services to this machine, but now every machine serves them.
    for (service, address) in descriptor::enabled(&settings) {
        let own = format!("://{}", plan.at(address.listen.port()));
        let is_tied =
            !service.runs_on_every_member() && address.public_url.is_some_and(|url| url.ends_with(&own));
        if is_tied && let Some(section) = editor.document[service.name].as_table_like_mut() {
            section.remove("public_url");
        }
    }
    Ok(())
}

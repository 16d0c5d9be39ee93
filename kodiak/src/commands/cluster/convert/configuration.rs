//! Turns a standalone node's `kodiak.toml` into a member's, keeping its comments and layout.

use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::{Context, Result, bail};
use kodiak_node::config::settings::Settings;
use kodiak_node::config::settings::services::Address;
use kodiak_node::config::shared_volumes::missing_shared_backend;
use kodiak_node::control_plane::descriptor;
use toml_edit::{DocumentMut, Item, Table, Value};

use super::Convert;
use crate::commands::cluster::FOLDER;

/// Keys of `[cluster]` whose content moves to the cluster map.
const MOVED_TO_MAP: [&str; 6] =
    ["account_ring", "container_ring", "object_rings", "protection", "mode", "default_policy"];

/// The new text. It is valid, and this machine can listen on its new addresses.
pub fn of_member(text: &str, settings: &Settings, arguments: &Convert) -> Result<String> {
    let mut document: DocumentMut = text.parse().context("cannot parse kodiak.toml")?;
    let cluster = document["cluster"].as_table_like_mut().context("kodiak.toml has no [cluster] section")?;
    for key in MOVED_TO_MAP {
        cluster.remove(key);
    }
    set(&mut document, "cluster.node", &arguments.node);
    set(&mut document, "cluster.folder", FOLDER);
    set(&mut document, "cluster.listen", &arguments.cluster_listen.to_string());
    check_bind("--cluster-listen", arguments.cluster_listen)?;
    if let Some(listen) = arguments.listen {
        check_bind("--listen", listen)?;
        set(&mut document, "proxy.listen", &listen.to_string());
        for (section, old) in services(settings) {
            if old.ip().is_loopback() || old.ip() == settings.proxy.listen.ip() {
                let new = SocketAddr::new(listen.ip(), old.port());
                set(&mut document, &format!("{section}.listen"), &new.to_string());
            }
        }
    }
    if let Some(name) = missing_shared_backend(settings) {
        add_shared_backend(&mut document, settings, name);
    }
    let converted = validate(&document, settings)?;
    check_conflicts(&converted)?;
    pin_single_node_services(&mut document, &converted, arguments.cluster_listen.ip());
    validate(&document, settings)?;
    Ok(document.to_string())
}

fn validate(document: &DocumentMut, before: &Settings) -> Result<Settings> {
    let layers = before.layers.edited(&document.to_string())?;
    let settings = layers.settings().context("cannot convert the configuration")?;
    settings.check()?;
    Ok(settings)
}

/// Adds the volume back end that every member can reach.
fn add_shared_backend(document: &mut DocumentMut, settings: &Settings, name: &str) {
    if settings.layers.table()["volume"].get("backend").is_none() {
        // The default back end applies only while the file names none.
        set(document, "volume.backend.file.driver", "file");
        set(document, "volume.backend.file.folder", "volumes");
    }
    set(document, &format!("volume.backend.{name}.driver"), "object");
}

/// A member's catalog sends clients to the node where they logged in, but no other node serves these two.
fn pin_single_node_services(document: &mut DocumentMut, settings: &Settings, node_ip: IpAddr) {
    if settings.name.is_some() {
        // The catalog has the name for them.
        return;
    }
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    for (service, Address { mut listen, public_url }) in descriptor::enabled(settings) {
        let is_local = listen.port() == 0 || listen.ip().is_loopback();
        if matches!(service.name, "compute" | "network") && public_url.is_none() && !is_local {
            if listen.ip().is_unspecified() {
                listen.set_ip(node_ip);
            }
            set(document, &format!("{}.public_url", service.name), &format!("{scheme}://{listen}"));
        }
    }
}

/// Sets a dotted key. A comment after the old value stays.
fn set(document: &mut DocumentMut, key: &str, text: &str) {
    let mut item = document.as_item_mut();
    for part in key.split('.') {
        let in_section = item.is_table();
        item = &mut item[part];
        if item.is_none() && in_section {
            let mut section = Table::new();
            section.set_implicit(true);
            *item = Item::Table(section);
        }
    }
    let mut value = Value::from(text);
    if let Some(old) = item.as_value() {
        *value.decor_mut() = old.decor().clone();
    }
    *item = Item::Value(value);
}

/// The sections and addresses of the client listeners besides the proxy's.
fn services(settings: &Settings) -> Vec<(&'static str, SocketAddr)> {
    let identity = settings.identity.iter().map(|own| ("identity", own.listen));
    let console = settings.compute.iter().map(|own| ("compute.console", own.console.listen));
    let others = descriptor::enabled(settings).map(|(service, address)| (service.name, address.listen));
    identity.chain(console).chain(others).collect()
}

fn check_bind(flag: &str, address: SocketAddr) -> Result<()> {
    let advice = "choose an address of this machine and a free port";
    TcpListener::bind(address).map(drop).with_context(|| format!("cannot use {flag} {address}: {advice}"))
}

fn check_conflicts(settings: &Settings) -> Result<()> {
    let mut listeners = services(settings);
    listeners.push(("proxy", settings.proxy.listen));
    listeners.extend(settings.metrics.listen.map(|listen| ("metrics", listen)));
    listeners.extend(settings.cluster.listen.map(|listen| ("cluster", listen)));
    listeners.retain(|(_, address)| address.port() != 0);
    for (index, (section, address)) in listeners.iter().enumerate() {
        let overlaps = |other: &SocketAddr| {
            other.port() == address.port()
                && (other.ip() == address.ip()
                    || other.ip().is_unspecified()
                    || address.ip().is_unspecified())
        };
        if let Some((other, taken)) = listeners[..index].iter().find(|(_, other)| overlaps(other)) {
            bail!(
                "{section}.listen {address} would conflict with {other}.listen {taken}: choose another port"
            );
        }
    }
    Ok(())
}

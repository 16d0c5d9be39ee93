//! Checks of the proxy's and the control plane's sections, with the code that validates them at start-up.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use kodiak_compute::ProcessRole;
use kodiak_node::config::roles::Role;
use kodiak_node::config::settings::Settings;
use kodiak_node::object_plane::{issuers, remote_stores, webhooks};
use kodiak_service::keystone::Keystone;
use kodiak_service::vault::Vault;

use super::Findings;

pub(super) fn check(settings: &Settings, findings: &mut Findings) {
    check_proxy(settings, findings);
    if let Some(dashboard) = settings.dashboard.as_ref().filter(|_| settings.has_key_dashboard()) {
        findings.record(dashboard.check().map_err(anyhow::Error::msg));
        findings.record(kodiak_node::control_plane::dashboard::sso_providers(settings));
    }
    if !settings.has_services() {
        return;
    }
    findings.record(check_database(settings));
    if let Some(identity) = &settings.identity {
        findings.record(identity.check().map_err(explain).context("[identity]"));
        let key = check_master_key(settings, &identity.master_key, findings);
        findings.record(key);
    }
    if !settings.runs_services() {
        return;
    }
    findings.record(settings.chunks.check().map_err(explain));
    if let Some(image) = &settings.image {
        findings.record(image.check(&settings.chunks).map_err(explain).context("[image]"));
    }
    if let Some(catalogue) = &settings.image_catalogue {
        findings.record(catalogue.load().map_err(explain));
    }
    if let Some(volume) = &settings.volume {
        findings.record(kodiak_volume::policy(&volume.policy).context("[volume.policy]"));
        findings.record(kodiak_node::control_plane::volume::backend_policies(settings));
    }
    if let Some(network) = &settings.network {
        findings.record(network.check().map_err(explain).context("[network]"));
        let (driver, backend) = (network.primary().name(), settings.host.backend.name());
        if driver != backend {
            findings.errors.push(format!(
                "network.drivers begins with {driver:?}, but host.backend is {backend:?}: make them equal"
            ));
        }
        findings.record(kodiak_network::policy(&network.policy).context("[network.policy]"));
    }
    if let Some(compute) = &settings.compute {
        findings.record(compute.check().map_err(anyhow::Error::msg));
        findings.record(kodiak_compute::policy(&compute.policy).context("[compute.policy]"));
        if settings.runs_compute(ProcessRole::Conductor)
            && !compute.runs(ProcessRole::Compute)
            && compute.hosts.listen.is_none()
        {
            findings.warnings.push("this conductor accepts no hosts: set compute.hosts.listen".into());
        }
        if settings.runs_compute(ProcessRole::Compute)
            && settings.volume.is_some()
            && !settings.runs_volume_worker()
        {
            findings.warnings.push(
                "this node runs guests without the volume role: set compute.hosts.listen on the nodes that have it".into(),
            );
        }
        if !cfg!(feature = "libvirt") {
            findings.errors.push("this build has no libvirt support: remove the [compute] section".into());
        }
    }
    if let Some(dashboard) = &settings.dashboard {
        findings.record(dashboard.check().map_err(anyhow::Error::msg));
        findings.record(kodiak_node::control_plane::dashboard::sso_providers(settings));
    } else if !settings.sso.is_empty() {
        findings.warnings.push("[sso] has no effect on this node, which has no [dashboard]".into());
    }
}

/// The message of an internal error is meant for API clients, and only its source says what is wrong.
fn explain(error: kodiak_service::Error) -> anyhow::Error {
    match error {
        kodiak_service::Error::Internal(source) => anyhow!(source),
        error => error.into(),
    }
}

fn check_proxy(settings: &Settings, findings: &mut Findings) {
    let proxy = &settings.proxy;
    if settings.roles.has(Role::Proxy) && settings.users.is_empty() {
        findings.errors.push("the configuration has no [[user]] entry: add one".into());
    }
    if settings.roles.has(Role::Proxy) && proxy.server.max_connections == 0 {
        findings.errors.push("proxy.server.max_connections is 0: use at least 1".into());
    }
    findings.record(proxy.encryption.check().context("proxy.encryption.root_key"));
    findings.record(webhooks::build(&proxy.webhooks));
    findings.record(settings.alerts.iter().try_for_each(kodiak_node::alerts::check));
    findings.record(issuers::build(&proxy.issuers));
    findings.record(remote_stores::build(settings));
    if let Some(keystone) = &proxy.keystone {
        findings.record(Keystone::new(keystone.clone()).map_err(explain).context("[proxy.keystone]"));
    }
}

fn check_database(settings: &Settings) -> Result<()> {
    let database = &settings.database;
    ensure!(database.connections > 0, "database.connections is 0: use at least 1");
    match &database.url {
        Some(url) => kodiak_service::db::check_url(url.expose()).context("database.url"),
        None => check_creatable("database.file", &database.file),
    }
}

fn check_master_key(settings: &Settings, file: &Path, findings: &mut Findings) -> Result<()> {
    let shown = file.display();
    if file.exists() {
        return Vault::open(file, false).map(drop).with_context(|| format!("identity.master_key {shown}"));
    }
    if settings.database.url.is_some() || settings.database.file.exists() {
        findings.warnings.push(format!(
            "identity.master_key {shown} does not exist. Identity creates it only if its database is new"
        ));
    }
    check_creatable("identity.master_key", file)
}

/// The server creates such a file, but not its directory.
fn check_creatable(key: &str, file: &Path) -> Result<()> {
    let (shown, file) = (file.display(), std::path::absolute(file)?);
    ensure!(!file.is_dir(), "{key} is {shown}, which is a directory: name a file");
    ensure!(
        file.parent().is_some_and(Path::is_dir),
        "{key} is {shown}, whose directory does not exist: create it"
    );
    Ok(())
}

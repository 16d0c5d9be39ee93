//! `kodiak enable`: adds services to an existing data folder.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::descriptor::{
    Descriptor, NewService, SERVICES, member_address, port_or_free,
};
use kodiak_node::output::say;

const EXAMPLES: &str = "Example: kodiak enable network compute --data /srv/kodiak
This appends a section with default settings to kodiak.toml for each service. They run after the next start.";

/// See `kodiak enable --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Enable {
    /// The services to add. Each requires identity.
    #[arg(required = true, value_name = "SERVICE")]
    #[arg(value_parser = PossibleValuesParser::new(SERVICES.iter().map(|service| service.name).chain(["identity"])))]
    services: Vec<String>,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Changes the file only if the result is valid. Its existing text, comments included, stays as it is.
pub fn run(arguments: Enable) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let file = folder.join(data::CONFIG);
    let mut settings = Settings::load(&file)?;
    let before = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let (mut text, mut report) = (before.clone(), Vec::new());
    let wants_identity = arguments.services.iter().any(|name| name == "identity");
    if wants_identity && settings.identity.is_some() {
        report.push("identity is already enabled.".into());
    } else if wants_identity {
        ensure!(
            settings.cluster.folder.is_none(),
            "cannot enable identity on one member of a cluster: see docs/cluster.md"
        );
        let listen = port_or_free(settings.proxy.listen, data::identity_port(settings.proxy.listen));
        let admin_account = settings.users.first().map(|user| user.account.clone());
        let identity = kodiak_identity::Settings { listen, admin_account, ..Default::default() };
        text = format!("{text}\n{}", toml::to_string_pretty(&BTreeMap::from([("identity", identity)]))?);
        report.push(format!("Enabled identity on {listen}."));
    }
    for service in
        SERVICES.iter().filter(|service| arguments.services.iter().any(|name| name == service.name))
    {
        let name = service.name;
        if service.address(&settings).is_some() {
            report.push(format!("{name} is already enabled."));
            continue;
        }
        check_member(service, &settings)?;
        let listen = match settings.cluster.folder {
            Some(_) => member_address(settings.proxy.listen, service.port),
            None => service.default_address(settings.proxy.listen),
        };
        let note =
            (service.enable)(&mut settings, NewService { folder: &folder, listen })?.unwrap_or_default();
        let section = toml::Table::try_from(&settings)?.remove_entry(name);
        let section = section.with_context(|| format!("cannot enable {name}. {note}"))?;
        text = format!("{text}\n{}", toml::to_string_pretty(&toml::Table::from_iter([section]))?);
        report.push(format!("Enabled {name} on {listen}. {note}").trim_end().to_owned());
    }
    if text != before {
        kodiak_node::config::settings::units::parse(&text)
            .context("cannot extend the configuration")?
            .check()?;
        data::write_secret(&file, text.as_bytes())?;
        report.push(format!(
            "Restart to apply: kodiak down --keep-guests --data {0} && kodiak up -d --data {0}",
            folder.display()
        ));
    }
    say!("{}", report.join("\n"));
    Ok(())
}

/// Refuses a service that a cluster member cannot run.
fn check_member(service: &Descriptor, settings: &Settings) -> Result<()> {
    if settings.cluster.folder.is_none() {
        return Ok(());
    }
    ensure!(
        service.runs_on_every_member() || settings.database.url.is_some(),
        "this node is in a cluster, and without PostgreSQL the compute and network services support only a single \
         node. Set database.url first; see docs/database.md"
    );
    ensure!(
        settings.database.url.is_some() || settings.has_services(),
        "cannot enable {}: this cluster member has no database. Copy database.url, the [identity] section and the \
         file identity.key from a member that uses PostgreSQL, then run this command again",
        service.name
    );
    Ok(())
}

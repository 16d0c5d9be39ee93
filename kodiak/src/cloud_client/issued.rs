//! Credentials that a node issues: a profile's application credential, or a token for the node's own operator.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use kodiak_node::command::credentials::{Access, Credentials, OpenStack};
use kodiak_node::command::{Request, client};
use kodiak_node::config::{data, running};
use kodiak_node::destination::Destination;
use kodiak_node::profile::Profile;
use serde_json::json;

/// The client blocks, and this thread may be in a runtime.
fn ask(destination: &Destination, node: Option<&str>) -> Result<Access> {
    let request = Request::new::<Credentials>(json!({ "node": node }));
    let asked = std::thread::scope(|scope| scope.spawn(|| client::ask(destination, &request)).join());
    asked.map_err(|_| anyhow!("the request for credentials has crashed"))?
}

/// Asks the node that responds, and the others if it does not serve identity. Saves the CA certificate beside the profile.
pub fn access_of(profile: &Profile) -> Result<Access> {
    let destination = Destination::Profile(profile.clone().into());
    let mut access = ask(&destination, None)?;
    if access.openstack.is_none() && profile.node_names().len() > 1 {
        let mut others =
            profile.node_names().into_iter().filter_map(|node| ask(&destination, Some(&node)).ok());
        access = others.find(|other| other.openstack.is_some()).unwrap_or(access);
    }

    if let Some(pem) = &access.ca_certificate
        && std::fs::read_to_string(profile.ca_file()).ok().as_ref() != Some(pem)
    {
        // A profile can be read-only, and its own connections need this file only behind a proxy.
        let _ = data::write_secret(&profile.ca_file(), pem.as_bytes());
    }
    Ok(access)
}

pub fn of_profile(profile: &Profile) -> Result<OpenStack> {
    let Access { openstack, openstack_error, .. } = access_of(profile)?;
    openstack.with_context(|| openstack_error.unwrap_or_default())
}

/// A token from the node in `folder`, and the node's CA file. It fails unless the node runs and serves this user.
pub fn of_local_node(folder: &Path) -> Result<(OpenStack, Option<PathBuf>)> {
    let endpoints = running::endpoints(folder).context("the node is not running")?;
    let Access { openstack, openstack_error, .. } =
        ask(&Destination::Local(folder.join(data::CONFIG)), None)?;
    Ok((openstack.with_context(|| openstack_error.unwrap_or_default())?, endpoints.ca_file))
}

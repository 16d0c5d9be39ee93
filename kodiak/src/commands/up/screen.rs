//! What `kodiak up` prints on a terminal.

use std::path::Path;

use kodiak_node::config::data;
use kodiak_node::config::endpoints::{Endpoints, S3, shell_word};
use kodiak_node::control_plane::{compute, dashboard};

use super::describe::readable_ca;

/// For an operator who cannot read the node's credentials. With `sudo`, the server would get the wrong ssh key.
const LAUNCH_WITH_OWN_LOGIN: &str = "
  Save clouds.yaml from the dashboard's Account page in ~/.config/openstack.
  Start a server:       kodiak launch debian web";

/// The dashboard, one set of S3 settings, the next steps and any warning.
pub fn short(endpoints: &Endpoints, folder: &Path) -> String {
    let dashboard = endpoints.services.get(dashboard::SERVICE.name);
    let paragraphs = [
        dashboard.map(|url| (dashboard::SERVICE.hint)(url, endpoints)),
        endpoints.s3.as_ref().map(|s3| s3_settings(s3, endpoints)),
        Some(next_steps(endpoints, folder)),
        endpoints.warning(),
    ];
    paragraphs.into_iter().flatten().collect::<Vec<_>>().join("\n\n")
}

fn s3_settings(S3 { url, access_key, secret_key, region }: &S3, endpoints: &Endpoints) -> String {
    let trust = endpoints.ca_file.as_ref().map(shell_word).map(|original| {
        let (file, copy) = readable_ca(&original, endpoints.other_owner().as_deref());
        format!("{copy}\n  export AWS_CA_BUNDLE={file}\n  For a browser, import that file as a certificate authority.")
    });
    format!(
        "S3
  export AWS_ENDPOINT_URL={url} AWS_DEFAULT_REGION={region}
  export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}{}",
        shell_word(access_key),
        shell_word(secret_key),
        trust.unwrap_or_default()
    )
}

fn next_steps(endpoints: &Endpoints, folder: &Path) -> String {
    let sudo = endpoints.other_owner().map(|owner| format!("sudo -u {owner} ")).unwrap_or_default();
    let implied = std::env::var_os("KODIAK_DATA").map_or_else(data::default_folder, Into::into);
    let data = if data::resolve(&implied) == folder {
        String::new()
    } else {
        format!(" --data {}", shell_word(folder))
    };
    let step = |purpose: &str, command: &str| format!("\n  {purpose:22}{sudo}kodiak {command}{data}");
    let first = match endpoints.services.contains_key(compute::SERVICE.name) {
        true if !kodiak_host::prerequisites().iter().all(|check| check.ok) => {
            step("Servers need setup:", "doctor")
        }
        true if endpoints.identity.is_some() && sudo.is_empty() => {
            step("Start a server:", "launch debian web")
        }
        true if endpoints.services.contains_key(dashboard::SERVICE.name) => LAUNCH_WITH_OWN_LOGIN.to_owned(),
        _ if endpoints.s3.is_some() => step("Create a bucket:", "bucket create photos"),
        _ => step("Check the store:", "status"),
    };
    format!("Next{first}{}", step("Other clients:", "up --all"))
}

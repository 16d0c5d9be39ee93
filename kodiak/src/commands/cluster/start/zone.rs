//! The zone of a new node: a number, or the zone of its Kubernetes node.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use clap::Args;
use kodiak_listener::Trust;
use kodiak_node::operator;
use serde_json::Value;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const LABEL: &str = "topology.kubernetes.io/zone";

#[derive(Args, Debug)]
pub struct ZoneArguments {
    /// Zone: a failure domain, such as a rack or a room. First start only.
    #[arg(long, default_value_t = 1, conflicts_with = "kubernetes_node")]
    zone: u32,
    /// In a pod, take the zone from the topology.kubernetes.io/zone label of this Kubernetes node. The pod's service
    /// account must be allowed to get the node. First start only.
    #[arg(long, value_name = "NAME", requires = "kubernetes_zones")]
    kubernetes_node: Option<String>,
    /// Comma-separated values of that label. The first is zone 1, the second zone 2, and so on.
    #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "kubernetes_node")]
    kubernetes_zones: Vec<String>,
}

impl ZoneArguments {
    pub fn resolve(&self) -> Result<u32> {
        let Some(node) = &self.kubernetes_node else { return Ok(self.zone) };
        let label = operator::runtime()?.block_on(zone_label(node));
        let label = label.with_context(|| format!("cannot read the zone of Kubernetes node {node}"))?;

        let index = self.kubernetes_zones.iter().position(|zone| *zone == label);
        let index =
            index.with_context(|| format!("{node} is in zone {label}: add that to --kubernetes-zones"))?;
        Ok(u32::try_from(index + 1)?)
    }
}

/// The downward API gives a pod its node's name, but not the node's labels.
async fn zone_label(node: &str) -> Result<String> {
    let variable = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let account = Path::new(SERVICE_ACCOUNT);
    let token =
        std::fs::read_to_string(account.join("token")).context("the pod has no service account token")?;

    let tls = Trust::new(Some(&account.join("ca.crt")))?.client_config()?;
    let direct = Vec::from_iter(host.parse::<IpAddr>().ok());
    let client = kodiak_service::client::client_with_tls(tls, &direct)?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let request = client.get(format!("https://{host}:{port}/api/v1/nodes/{node}")).bearer_auth(token.trim());
    let body: Value = request.send().await?.error_for_status()?.json().await?;

    let label = body["metadata"]["labels"][LABEL].as_str();
    label.map(str::to_owned).with_context(|| format!("it has no label {LABEL}"))
}

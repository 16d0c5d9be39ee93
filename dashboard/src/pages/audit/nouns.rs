//! What the collections in OpenStack's paths are called.

use crate::i18n::{Text, t};

/// A kind of resource, and the words that stand for it in paths and attributes.
pub type Noun = (&'static [&'static str], Text);

const IDENTITY: &[Noun] = &[
    (&["OS-EC2"], t("access key")),
    (&["access_rules"], t("access rule")),
    (&["access_tokens", "access_token", "request_token", "authorize"], t("OAuth token")),
    (&["application_credentials"], t("application credential")),
    (&["consumers"], t("OAuth consumer")),
    (&["credentials"], t("credential")),
    (&["domains"], t("domain")),
    (&["endpoint_groups"], t("endpoint group")),
    (&["endpoints"], t("endpoint")),
    (&["groups"], t("group")),
    (&["identity_providers"], t("identity provider")),
    (&["implies"], t("implied role")),
    (&["limits", "registered_limits"], t("limit")),
    (&["mappings"], t("mapping")),
    (&["policies"], t("policy")),
    (&["projects"], t("project")),
    (&["regions"], t("region")),
    (&["roles"], t("role")),
    (&["services"], t("service")),
    (&["trusts"], t("trust")),
    (&["users"], t("user")),
];

/// The other services, whose paths refer to each other's resources.
const CLOUD: &[Noun] = &[
    (&["attachments"], t("attachment")),
    (&["backups"], t("backup")),
    (&["cgsnapshots", "group_snapshots"], t("group snapshot")),
    (&["clusters", "os-services"], t("service")),
    (&["flavors"], t("flavor")),
    (&["floatingips"], t("floating IP")),
    (&["group_types"], t("group type")),
    (&["groups", "consistencygroups"], t("volume group")),
    (&["images", "cache"], t("image")),
    (&["messages"], t("message")),
    (&["namespaces"], t("metadata namespace")),
    (&["networks", "network"], t("network")),
    (&["os-aggregates"], t("host aggregate")),
    (&["os-certificates"], t("certificate")),
    (&["os-keypairs"], t("key pair")),
    (&["os-quota-class-sets"], t("quota class")),
    (&["os-server-groups"], t("server group")),
    (&["os-volume-transfer", "volume-transfers"], t("volume transfer")),
    (&["ports", "os-interface"], t("port")),
    (&["qos-specs"], t("QoS policy")),
    (&["quotas", "os-quota-sets", "default-types"], t("project")),
    (&["rbac-policies"], t("policy")),
    (&["routers"], t("router")),
    (&["security-groups", "os-security-groups", "security_group"], t("security group")),
    (&["servers", "os-volumes_boot"], t("server")),
    (&["snapshots", "manageable_snapshots", "os-snapshot-manage"], t("snapshot")),
    (&["stores"], t("store")),
    (&["subnetpools"], t("subnet pool")),
    (&["subnets", "subnet"], t("subnet")),
    (&["tasks"], t("task")),
    (&["types"], t("volume type")),
    (&["volumes", "volume", "os-volume_attachments", "manageable_volumes", "os-volume-manage"], t("volume")),
];

pub fn find(service: &str, word: &str) -> Option<Noun> {
    let nouns = if service == "identity" { IDENTITY } else { CLOUD };
    nouns.iter().find(|(words, _)| words.contains(&word)).copied()
}

//! Networks: overlays for projects, flat and VLAN networks for providers.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Write;
use kodiak_service::fields::{Flag, Whole};
use serde::Deserialize;

use super::input::{Text, clearable, set, set_flag, set_number};
use super::support::require;
use super::{Actor, Managed, admit, delete, lan_network, segments};
use crate::Settings;
use crate::model::{
    FLOATING_IP, Feature, Meta, Network, NetworkId, NetworkType, ROUTER_GATEWAY, conflict, dns, invalid,
};
use crate::store::{self, changes, names, ports};

const MIN_MTU: i64 = 68;
pub(super) const MIN_IPV6_MTU: i64 = 1280;

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewNetwork {
    pub admin_state_up: Option<Flag>,
    pub shared: Flag,
    #[serde(rename = "router:external")]
    pub is_external: Flag,
    pub mtu: Option<Whole>,
    pub port_security_enabled: Option<Flag>,
    #[serde(rename = "provider:network_type")]
    pub network_type: Option<NetworkType>,
    #[serde(rename = "provider:physical_network")]
    pub physical_network: Option<Text>,
    #[serde(rename = "provider:segmentation_id")]
    pub segmentation_id: Option<Whole>,
    pub dns_domain: Option<Text>,
    /// Terraform names the provider attributes only in this form.
    pub segments: Option<Vec<SegmentRequest>>,
}

/// Terraform sends an empty string or 0 for an attribute that is not set.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SegmentRequest {
    #[serde(rename = "provider:network_type")]
    network_type: NetworkType,
    #[serde(rename = "provider:physical_network")]
    physical_network: Option<Text>,
    #[serde(rename = "provider:segmentation_id")]
    segmentation_id: Option<Whole>,
}

impl NewNetwork {
    fn is_provider(&self) -> bool {
        self.network_type.is_some() || self.physical_network.is_some() || self.segmentation_id.is_some()
    }

    /// Moves the only entry of `segments` to the provider attributes.
    fn flattened(mut self) -> Result<NewNetwork> {
        let mut segments = self.segments.take().unwrap_or_default();
        let Some(segment) = segments.pop() else { return Ok(self) };
        if !segments.is_empty() || self.is_provider() {
            return Err(invalid(
                "a network has one segment: send one entry in segments, or the provider attributes",
            ));
        }
        Ok(NewNetwork {
            network_type: Some(segment.network_type),
            physical_network: segment.physical_network.filter(|name| !name.0.is_empty()),
            segmentation_id: segment.segmentation_id.filter(|id| id.0 != 0),
            ..self
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkUpdate {
    admin_state_up: Option<Flag>,
    shared: Option<Flag>,
    #[serde(rename = "router:external")]
    is_external: Option<Flag>,
    mtu: Option<Whole>,
    port_security_enabled: Option<Flag>,
    #[serde(deserialize_with = "clearable")]
    dns_domain: Option<Text>,
}

#[async_trait]
impl Managed for Network {
    type Create = NewNetwork;
    type Update = NetworkUpdate;

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: NewNetwork) -> Result<Network> {
        let (project, request) = (&meta.project_id, request.flattened()?);
        actor.require_if(request.shared.0, "create_network:shared", project)?;
        actor.require_if(request.is_external.0, "create_network:router:external", project)?;
        actor.require_if(request.is_provider(), "create_network:provider", project)?;
        let settings = &*actor.settings;
        let network_type = segments::choose_type(settings, request.network_type)?;
        let is_secured = settings.supports(Feature::SecurityGroups);
        let mut network = Network {
            id: NetworkId::random(),
            meta,
            admin_state_up: request.admin_state_up.is_none_or(|flag| flag.0),
            shared: request.shared.0,
            is_external: request.is_external.0,
            mtu: request.mtu.map_or(0, |mtu| mtu.0),
            port_security_enabled: request.port_security_enabled.map_or(is_secured, |flag| flag.0),
            network_type,
            physical_network: request.physical_network.map(|name| name.0),
            segmentation_id: request.segmentation_id.map(|id| id.0),
            dns_domain: dns::parse_domain(&request.dns_domain.unwrap_or_default().0)?,
        };
        if network.mtu == 0 {
            network.mtu = segments::max_mtu(settings, &network)?;
        }
        check_mtu(settings, &network, MIN_MTU)?;
        check_support(settings, &network)?;
        segments::reserve(db, settings, &mut network).await?;
        admit(db, network).await
    }

    async fn change(
        &mut self,
        db: &mut Write,
        actor: &Actor,
        before: &Network,
        request: NetworkUpdate,
    ) -> Result<()> {
        set_flag(&mut self.admin_state_up, request.admin_state_up);
        set_flag(&mut self.shared, request.shared);
        set_flag(&mut self.is_external, request.is_external);
        set_flag(&mut self.port_security_enabled, request.port_security_enabled);
        set_number(&mut self.mtu, request.mtu);
        set(&mut self.dns_domain, request.dns_domain.map(|text| dns::parse_domain(&text.0)).transpose()?);
        let (id, project) = (&self.id, &self.meta.project_id);
        actor.require_if(self.shared != before.shared, "create_network:shared", project)?;
        actor.require_if(
            self.is_external != before.is_external,
            "create_network:router:external",
            project,
        )?;
        actor.require_if(
            self.port_security_enabled != before.port_security_enabled && self.is_lan(),
            "create_port:port_security_enabled",
            self.authority(),
        )?;
        if before.shared && !self.shared && ports::has_foreign_ports(db, self).await? {
            let message = format!("Network {id} must stay shared: other projects have ports on it.");
            return Err(conflict("InvalidSharedSetting", message));
        }
        for owner in [ROUTER_GATEWAY, FLOATING_IP] {
            if before.is_external && !self.is_external && !ports::owned_by(db, id, owner).await?.is_empty() {
                let message =
                    format!("Network {id} must stay external: it has router gateways or floating IPs.");
                return Err(conflict("ExternalNetworkInUse", message));
            }
        }
        let has_ipv6 = store::subnets_of(db, &[id]).await?.iter().any(|subnet| subnet.ip_version == 6);
        if self.mtu != before.mtu {
            check_mtu(&actor.settings, self, if has_ipv6 { MIN_IPV6_MTU } else { MIN_MTU })?;
        }
        check_support(&actor.settings, self)?;
        if self.mtu != before.mtu
            || self.admin_state_up != before.admin_state_up
            || self.search_domain() != before.search_domain()
        {
            changes::record_attached(db, id).await?;
        }
        if self.domain() != before.domain() {
            names::record_domain(db, id).await?;
        }
        Ok(())
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        if ports::is_network_in_use(db, &self.id).await? {
            let reason = "There are one or more ports still in use on the network";
            return Err(conflict("NetworkInUse", format!("Cannot delete network {}. {reason}.", self.id)));
        }
        // Without a router gateway on the network, none of its floating IPs is associated.
        for floating in store::floating_ips_on(db, &self.id).await? {
            delete(db, &floating).await?;
        }
        for subnet in store::subnets_of(db, &[&self.id]).await? {
            super::lan::refuse_change(self, &subnet)?;
            store::remove(db, &subnet).await?;
        }
        for policy in store::policies_of(db, &[&self.id]).await? {
            store::remove(db, &policy).await?;
        }
        Ok(())
    }
}

fn check_mtu(settings: &Settings, network: &Network, min: i64) -> Result<()> {
    let (mtu, max) = (network.mtu, segments::max_mtu(settings, network)?);
    if (min..=max).contains(&mtu) {
        Ok(())
    } else {
        Err(invalid(format!("mtu {mtu} is not between {min} and {max}")))
    }
}

fn check_support(settings: &Settings, network: &Network) -> Result<()> {
    if network.is_external {
        lan_network::refuse_router(network)?;
    }
    require(settings, network.port_security_enabled, Feature::SecurityGroups)?;
    require(settings, !network.dns_domain.is_empty(), Feature::Dns)?;
    require(settings, !network.admin_state_up, Feature::AdminState)
}

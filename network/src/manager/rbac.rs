//! RBAC policies, each of which shares one network with one project.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Write;
use serde::Deserialize;

use super::input::Text;
use super::{Actor, Managed};
use crate::model::{Meta, Network, NetworkId, RbacPolicy, RbacPolicyId, conflict, invalid};
use crate::store::{self, ports};

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewPolicy {
    object_type: Text,
    object_id: NetworkId,
    action: Text,
    #[serde(alias = "target_project")]
    target_tenant: Text,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyUpdate {
    #[serde(alias = "target_project")]
    target_tenant: Option<Text>,
}

#[async_trait]
impl Managed for RbacPolicy {
    type Create = NewPolicy;
    type Update = PolicyUpdate;
    const HAS_NAME: bool = false;

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: NewPolicy) -> Result<RbacPolicy> {
        if request.object_type.0 != RbacPolicy::OBJECT_TYPE || request.action.0 != RbacPolicy::ACTION {
            return Err(invalid(
                "a policy must have the object_type network and the action access_as_shared",
            ));
        }
        let network: Network = actor.find(db, &request.object_id).await?;
        actor.require_if(true, "create_rbac_policy", network.authority())?;

        let target_project = request.target_tenant.0;
        let policy = RbacPolicy { id: RbacPolicyId::random(), meta, network_id: network.id, target_project };
        check_target(db, &policy).await?;
        store::insert(db, &policy).await?;
        Ok(policy)
    }

    async fn change(
        &mut self,
        db: &mut Write,
        _: &Actor,
        before: &Self,
        request: PolicyUpdate,
    ) -> Result<()> {
        let Some(target) = request.target_tenant.filter(|target| target.0 != before.target_project) else {
            return Ok(());
        };
        before.release(db).await?;
        self.target_project = target.0;
        check_target(db, self).await
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        let network: Network = store::get(db, &self.network_id).await?;
        let keeps_access = network.shared || network.meta.project_id == self.target_project;
        if keeps_access || !ports::has_port_of(db, &network.id, &self.target_project).await? {
            return Ok(());
        }
        let message = format!("Project {} still has ports on network {}.", self.target_project, network.id);
        Err(conflict("RbacPolicyInUse", message))
    }
}

async fn check_target(db: &mut Write, policy: &RbacPolicy) -> Result<()> {
    let (network, target) = (&policy.network_id, &policy.target_project);
    if target.is_empty() || target == "*" {
        return Err(invalid("target_tenant must be one project. For all projects, make the network shared"));
    }
    if store::is_shared_with(db, network, target).await? {
        let message = format!("Network {network} is already shared with project {target}.");
        return Err(conflict("DuplicateRbacPolicy", message));
    }
    Ok(())
}

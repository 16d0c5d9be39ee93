//! Reports operators' changes of the map, for the audit trail.

use std::net::IpAddr;
use std::pin::Pin;

use super::Membership;
use crate::{Caller, Change, Request, Response};

pub(super) type OnOperation =
    Box<dyn Fn(Operation) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// A change that an operator has requested. It holds no secret.
#[derive(Debug)]
#[non_exhaustive]
pub struct Operation {
    /// The name and address of the member on which the command ran. `None` for a node that joins.
    pub member: Option<(String, IpAddr)>,
    /// Such as `DrainNode`.
    pub action: &'static str,
    /// The node, device or policy, and its new values.
    pub resource: String,
    /// Why it failed.
    pub error: Option<String>,
}

impl Membership {
    /// Sets what is awaited before an operator's change is acknowledged. Only the first one given is kept.
    pub fn on_operation(
        &self,
        record: impl Fn(Operation) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync + 'static,
    ) {
        let _ = self.on_operation.set(Box::new(record));
    }

    pub(crate) fn operation(&self, caller: &Caller, action: &'static str, resource: String) -> Operation {
        let member = match caller {
            Caller::Member(name) => self.map().member(name).map(|member| (name.clone(), member.address.ip())),
            Caller::Anonymous => None,
        };
        Operation { member, action, resource, error: None }
    }

    pub(super) fn operation_of(&self, caller: &Caller, request: &Request) -> Option<Operation> {
        let (action, resource) = match request {
            Request::Join(join) => ("JoinNode", format!("{} address={}", join.name, join.address)),
            // Any other member passes the change on to a voter.
            Request::Change(change) if self.map().voters().any(|voter| voter.name == self.name) => {
                describe(change)?
            }
            _ => return None,
        };
        Some(self.operation(caller, action, resource))
    }

    pub(crate) async fn audit(&self, operation: Option<Operation>, response: &Response) {
        let (Some(mut operation), Some(record)) = (operation, self.on_operation.get()) else { return };
        if let Response::Refused(refusal) = response {
            operation.error = Some(refusal.to_string());
        }
        record(operation).await;
    }
}

fn describe(change: &Change) -> Option<(&'static str, String)> {
    Some(match change {
        // Nodes make these changes by themselves.
        Change::Admit(_) | Change::Present { .. } | Change::Settle => return None,
        Change::AddToken { .. } => ("CreateJoinToken", String::new()),
        Change::Drain { name } => ("DrainNode", name.clone()),
        Change::Remove { name, force } => ("RemoveNode", format!("{name} force={force}")),
        Change::Replace { old, new } => ("ReplaceNode", format!("{old} new={new}")),
        Change::RemoveDevice { node, device } => ("RemoveDevice", format!("{node}/{device}")),
        Change::SetWeight { node, device, weight } => {
            ("SetWeight", format!("{node}/{device} weight={weight}"))
        }
        Change::Rebalance => ("Rebalance", String::new()),
        Change::AddPolicy(policy) => ("AddPolicy", policy.name.clone()),
        Change::SetPolicy { name, update } => {
            let renamed = update.name.iter().map(|name| format!(" name={name}"));
            let deprecated = update.deprecated.map(|deprecated| format!(" deprecated={deprecated}"));
            let default = update.default.then(|| " default=true".to_owned());
            ("SetPolicy", name.clone() + &renamed.chain(deprecated).chain(default).collect::<String>())
        }
        Change::IncreasePartPower { power } => ("IncreasePartPower", format!("power={power}")),
    })
}

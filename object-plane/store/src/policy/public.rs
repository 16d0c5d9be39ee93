//! The definition of a public policy in S3 Block Public Access.
//!
//! A statement that allows `*` is public unless a condition limits it to fixed identities or narrow address ranges.

use ipnet::IpNet;

use super::Statement;
use super::condition::{Condition, Test};
use super::key::Key;
use super::pattern::Pattern;

impl Statement {
    pub(super) fn allows_everyone(&self) -> bool {
        self.allows && self.principals.has_everyone()
    }

    pub(super) fn is_public(&self) -> bool {
        self.allows_everyone() && !self.conditions.iter().any(limits_audience)
    }
}

fn limits_audience(condition: &Condition) -> bool {
    let limits = match (&condition.key, &condition.test) {
        (Key::SourceIp, Test::Networks(networks)) => networks.iter().all(is_narrow),
        (
            Key::PrincipalAccount | Key::PrincipalArn | Key::UserId | Key::AbsentSource,
            Test::Patterns(values),
        ) => {
            // Unsigned requests have the account and user id "anonymous".
            values.iter().all(|value| Pattern::is_fixed(value) && !value.matches_fixed("anonymous"))
        }
        _ => false,
    };
    limits && condition.requires_match()
}

fn is_narrow(network: &IpNet) -> bool {
    match network {
        IpNet::V4(network) => network.prefix_len() >= 8,
        IpNet::V6(network) => {
            network.prefix_len() >= 32 || network.prefix_len() >= 7 && network.network().is_unique_local()
        }
    }
}

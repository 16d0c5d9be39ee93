//! Changes of the storage policies.

use kodiak_ring::RingBuilder;
use kodiak_storage_api::{Protection, check_policy_name};

use super::classes::require_devices;
use super::protection::raise_metadata;
use super::rings::{Wanted, refuses, settle_ring};
use super::{ChangeError, Moment, NewPolicy, PolicyUpdate, Standings};
use crate::{ClusterMap, Member, Mode, Policy, RingFile};

/// Policies at most: each has a ring in the map.
pub(super) const MAX_POLICIES: usize = 32;
/// Copies of a replicated policy at most.
pub(super) const MAX_REPLICAS: u16 = 16;

/// Adds a policy with its own ring. If it needs more metadata replicas, later changes add them.
pub(super) fn add(map: &mut ClusterMap, new: &NewPolicy, now: u64) -> Result<(), ChangeError> {
    let (new, class) = new.split_class();
    check_new_name(map, &new.name)?;
    if map.policies.len() >= MAX_POLICIES {
        return Err(ChangeError::TooMany { what: "policies".into(), max: MAX_POLICIES });
    }
    if new.mode == Mode::Available && new.protection != Protection::Replicated {
        return Err(ChangeError::AvailableErasure);
    }
    let replicas = match new.protection {
        Protection::Replicated if (1..=MAX_REPLICAS).contains(&new.replicas) => new.replicas,
        Protection::Replicated => return Err(ChangeError::Replicas { max: MAX_REPLICAS }),
        Protection::Erasure(code) => code.fragments() as u16,
    };
    let devices = map.active().flat_map(|member| &member.devices).filter(|device| device.weight > 0).count();
    if let Protection::Erasure(code) = new.protection
        && devices < code.fragments()
    {
        let error = format!(
            "erasure code {code} needs {replicas} devices, but the cluster has {devices}. Add devices or nodes, or choose \
             a code with fewer fragments"
        );
        return Err(ChangeError::Ring { ring: new.name.clone(), error });
    }
    let refuses = |error| refuses(&new.name, &error);
    let first = &map.policies[0].ring.builder().map_err(refuses)?;
    let (power, hours) = (new.part_power.unwrap_or(first.part_power()), first.min_part_hours());
    let seed = first.seed().wrapping_add(map.policies.len() as u64);
    let mut ring = RingBuilder::new(power, 1.0, hours, seed).map_err(refuses)?;
    if class.is_some() || map.has_classes() {
        ring.add_devices_of(first).map_err(refuses)?;
        ring.limit_to_class(class.as_deref()).map_err(refuses)?;
        require_devices(&new.name, &ring, ring.usable_devices().count(), replicas.into())?;
    }
    let mut policy = Policy {
        name: new.name.clone(),
        protection: new.protection,
        replicas,
        mode: new.mode,
        ring: RingFile::of(&ring),
        deprecated: false,
        unmoved: true,
    };
    let members: Vec<Member> = map.active().cloned().collect();
    // Nobody lacks anything of a ring that begins.
    let moment = Moment { now, standings: &Standings::default() };
    settle_ring(&mut ring, &members, Wanted::of(&policy), moment).map_err(refuses)?;
    policy.ring = RingFile::of(&ring);
    if new.default {
        map.default_policy = map.policies.len() as u16;
    }
    map.policies.push(policy);
    raise_metadata(map)
}

/// A policy gets another name, is deprecated or no longer, or becomes the default.
pub(super) fn set(map: &mut ClusterMap, name: &str, update: &PolicyUpdate) -> Result<(), ChangeError> {
    let index = map.find_policy(name)?;
    if let Some(renamed) = update.name.as_ref().filter(|renamed| **renamed != map.policies[index].name) {
        if !renamed.eq_ignore_ascii_case(name) {
            check_new_name(map, renamed)?;
        }
        map.policies[index].name = renamed.clone();
    }
    if let Some(deprecated) = update.deprecated {
        map.policies[index].deprecated = deprecated;
    }
    if update.default {
        map.default_policy = index as u16;
    }
    if map.policies[usize::from(map.default_policy)].deprecated {
        return Err(ChangeError::DeprecatedDefault { name: name.to_owned() });
    }
    Ok(())
}

fn check_new_name(map: &ClusterMap, name: &str) -> Result<(), ChangeError> {
    check_policy_name(name).map_err(ChangeError::Name)?;
    match map.policies.iter().any(|policy| policy.name.eq_ignore_ascii_case(name)) {
        true => Err(ChangeError::PolicyTaken { name: name.to_owned() }),
        false => Ok(()),
    }
}

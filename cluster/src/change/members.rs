//! Changes of the members and their devices.

use std::net::SocketAddr;

use kodiak_ring::NewDevice;

use super::classes::{introduce, split_class};
use super::protection::keep_fragments;
use super::rings::{held, keep_replicas, keep_whole, settle_rings};
use super::{Admission, Change, ChangeError, Moment};
use crate::map::check_name;
use crate::{
    ClusterMap, KeyDigest, MAX_MEMBERS, Member, MemberDevice, MemberState, Removed, Token, TokenHash,
};

/// Removed members that are remembered.
const REMEMBERED: usize = 256;
/// Tokens that may be good at once.
const MAX_TOKENS: usize = 1000;
/// Ends the name of a member to replace that was working when the operator asked. Nothing has checked it for last
/// copies, so it is drained even if it has failed since. Older releases find no such member and leave it alone.
const DRAIN_ONLY: &str = "/drain";
/// Ends the name of a member to replace that was down. It may return and take writes, so it is only drained, unless its
/// successor has checked for last copies again and has repeated the change without this suffix.
const RECHECK: &str = "/recheck";
/// Ends the name in the removal of a node that cancels its own join.
const WITHDRAW: &str = "/withdraw";
/// Ends the name of a lost member whose place is kept for a new node of the same name.
const VACATE: &str = "/vacate";
/// The key of such a member, which no certificate matches.
const NO_KEY: KeyDigest = KeyDigest([0; 32]);

// The released variants cannot gain fields, so these changes are expressed through names.
impl Change {
    /// Like [`Change::Replace`], for a successor that has not started. See [`Member::unchecked_predecessor`].
    pub fn replace_after_check(old: &str, new: &str) -> Change {
        Change::Replace { old: format!("{old}{RECHECK}"), new: new.to_owned() }
    }

    /// Revokes a lost member's certificate, and lets an empty node of the same name take over its partitions. The rings
    /// do not change, so this works even if the other members could not hold all fragments of an erasure code.
    pub fn vacate(name: &str) -> Change {
        Change::Replace { old: format!("{name}{VACATE}"), new: name.to_owned() }
    }

    /// Cancels the join of a node that has not started. Unlike a removed node, it can use its token again.
    pub fn withdraw(name: &str) -> Change {
        Change::Remove { name: format!("{name}{WITHDRAW}"), force: false }
    }
}

impl Member {
    /// Whether a new node may join under this member's name. See [`Change::vacate`].
    pub fn is_vacant(&self) -> bool {
        self.key == NO_KEY
    }

    /// The node that this one's first start drains, unless a [`Change::Replace`] first permits giving it up.
    pub fn unchecked_predecessor(&self) -> Option<&str> {
        let MemberState::Joining { replaces } = &self.state else { return None };
        replaces.as_ref()?.strip_suffix(RECHECK)
    }
}

pub(super) fn add_token(map: &mut ClusterMap, hash: TokenHash, expires: u64) -> Result<(), ChangeError> {
    if map.tokens.len() >= MAX_TOKENS {
        // Used ones are kept only to say so.
        map.tokens.retain(|token| token.used_by.is_none());
    }
    if map.tokens.len() >= MAX_TOKENS {
        return Err(ChangeError::TooMany { what: "join tokens".into(), max: MAX_TOKENS });
    }
    map.tokens.push(Token { hash, expires, used_by: None });
    Ok(())
}

/// Whether the map changes: a machine that did not hear the answer asks again with its token and key.
pub(super) fn admit(
    map: &mut ClusterMap,
    new: &Admission,
    token: &Token,
    now: u64,
) -> Result<bool, ChangeError> {
    let has_withdrawn =
        |key| map.members.iter().all(|it| it.key != key) && map.removed.iter().all(|it| it.key != key);
    match token.used_by.filter(|&key| key != new.key || !has_withdrawn(key)) {
        Some(key) if key == new.key && map.member(&new.name).is_some_and(|m| m.key == key) => {
            return Ok(false);
        }
        Some(_) => return Err(ChangeError::TokenUsed),
        None if token.expires <= now => return Err(ChangeError::TokenExpired),
        None => {}
    }
    match map.members.iter_mut().find(|member| member.name == new.name && member.is_vacant()) {
        // The rings keep its replicas apart from those of the other zones.
        Some(Member { name, region, zone, .. }) if (*region, *zone) != (new.region, new.zone) => {
            let problem =
                format!("the name {name} is reserved for region {region}, zone {zone}: join from that zone");
            return Err(ChangeError::Name(problem));
        }
        // It votes only on later maps, on which the lost node cannot have voted. Its empty disks are backfilled.
        Some(member) => {
            member.key = new.key;
            member.clock = map.next_clock;
            member.address = new.address;
        }
        None => insert(map, new)?,
    }
    map.next_clock += 1;
    for token in map.tokens.iter_mut().filter(|token| token.hash == new.token) {
        token.used_by = Some(new.key);
    }
    Ok(true)
}

fn insert(map: &mut ClusterMap, new: &Admission) -> Result<(), ChangeError> {
    check_name(&new.name).map_err(ChangeError::Name)?;
    if map.members.len() >= MAX_MEMBERS {
        return Err(ChangeError::TooMany { what: "members".into(), max: MAX_MEMBERS });
    }
    let place = map.members.binary_search_by(|member| member.name.cmp(&new.name));
    let Err(place) = place else { return Err(ChangeError::NameTaken { name: new.name.clone() }) };
    let member = Member {
        name: new.name.clone(),
        clock: map.next_clock,
        address: new.address,
        region: new.region,
        zone: new.zone,
        devices: Vec::new(),
        key: new.key,
        state: MemberState::Joining { replaces: None },
    };
    map.members.insert(place, member);
    Ok(())
}

/// Whether the map changes.
pub(super) fn present(
    map: &mut ClusterMap,
    name: &str,
    address: SocketAddr,
    devices: &[MemberDevice],
    moment: Moment<'_>,
) -> Result<bool, ChangeError> {
    let devices = &take_classes(map, name, devices)?;
    let has_other_voters = map.active().any(|member| member.name != name);
    let member = find_mut(map, name)?;
    if devices.is_empty() && member.devices.is_empty() && has_other_voters {
        return present_stateless(map, name, address, moment);
    }
    let replaces = match &member.state {
        MemberState::Joining { replaces } => Some(replaces.clone()),
        MemberState::Active | MemberState::Draining => None,
    };
    let known = |device: &MemberDevice| member.devices.iter().find(|own| own.name == device.name);
    let fresh = devices.iter().filter(|device| known(device).is_none()).count();
    let changed = devices.iter().any(|device| known(device).is_none_or(|own| own.disk != device.disk));
    if replaces.is_none() && !changed && member.address == address {
        return Ok(false);
    }
    member.address = address;
    let draining = member.state == MemberState::Draining;
    for device in devices {
        match member.devices.iter_mut().find(|own| own.name == device.name) {
            // The weight is the map's, unless the device is new.
            Some(own) => own.disk = device.disk,
            None => member
                .devices
                .push(MemberDevice { weight: if draining { 0 } else { device.weight }, ..device.clone() }),
        }
    }
    if let Some(replaced) = &replaces {
        member.state = MemberState::Active;
        if let Some(old) = replaced {
            finish_replacement(map, old, moment)?;
        }
    }
    if fresh > 0 || replaces.is_some() {
        settle_rings(map, moment)?;
    }
    Ok(true)
}

/// Records the classes that new devices have behind their names, and returns the devices with their plain names.
fn take_classes(
    map: &mut ClusterMap,
    node: &str,
    devices: &[MemberDevice],
) -> Result<Vec<MemberDevice>, ChangeError> {
    let member = find_mut(map, node)?.clone();
    let mut plain = Vec::new();
    for device in devices {
        let (name, class) = split_class(&device.name);
        let is_new = member.devices.iter().all(|known| known.name != name);
        // Only an operator's change gives a map its first class.
        if let Some(class) = class.filter(|_| is_new && map.has_classes()) {
            let new = NewDevice::new(member.region, member.zone, node, name);
            introduce(map, &new, class).map_err(|error| ChangeError::Name(error.to_string()))?;
        }
        plain.push(MemberDevice { name: name.to_owned(), ..device.clone() });
    }
    Ok(plain)
}

/// Also takes away the vote of a member that has lost its last device, or that an older release has made active.
fn present_stateless(
    map: &mut ClusterMap,
    name: &str,
    address: SocketAddr,
    moment: Moment<'_>,
) -> Result<bool, ChangeError> {
    let member = find_mut(map, name)?;
    if member.is_stateless() && member.address == address {
        return Ok(false);
    }
    member.address = address;
    let before = std::mem::replace(&mut member.state, MemberState::stateless());
    if let MemberState::Joining { replaces: Some(old) } = before
        && finish_replacement(map, &old, moment)?
    {
        settle_rings(map, moment)?;
    }
    Ok(true)
}

pub(super) fn drain(map: &mut ClusterMap, name: &str, moment: Moment<'_>) -> Result<(), ChangeError> {
    begin_draining(map, name)?;
    settle_rings(map, moment).map(drop)
}

fn begin_draining(map: &mut ClusterMap, name: &str) -> Result<(), ChangeError> {
    let member = find_mut(map, name)?;
    if member.is_stateless() {
        return Ok(());
    }
    if !member.has_started() {
        return Err(ChangeError::NotUp { name: name.to_owned() });
    }
    member.state = MemberState::Draining;
    member.devices.iter_mut().for_each(|device| device.weight = 0);
    keep_replicas(map)
}

/// A member that is replaced is given up if it is gone. One that answers is drained: it may have what nobody else has.
fn give_way(map: &mut ClusterMap, name: &str, moment: Moment<'_>) -> Result<(), ChangeError> {
    if works(find_mut(map, name)?, moment) { begin_draining(map, name) } else { forget(map, name) }
}

fn works(member: &Member, Moment { standings, .. }: Moment<'_>) -> bool {
    standings.has_answered(&member.name)
        && member.devices.iter().any(|device| !standings.has_failed(&member.name, &device.name))
}

/// Returns whether the member that a starting node replaces was still there.
fn finish_replacement(map: &mut ClusterMap, replaces: &str, moment: Moment<'_>) -> Result<bool, ChangeError> {
    match replaces.strip_suffix(DRAIN_ONLY).or(replaces.strip_suffix(RECHECK)) {
        Some(old) if map.member(old).is_some() => begin_draining(map, old)?,
        None if map.member(replaces).is_some() => give_way(map, replaces, moment)?,
        _ => return Ok(false),
    }
    Ok(true)
}

pub(super) fn remove(
    map: &mut ClusterMap,
    name: &str,
    force: bool,
    moment: Moment<'_>,
) -> Result<(), ChangeError> {
    if let Some(name) = name.strip_suffix(WITHDRAW)
        && !find_mut(map, name)?.has_started()
    {
        map.members.retain(|member| member.name != name);
        return Ok(());
    }
    let has_devices = !find_mut(map, name)?.devices.is_empty();
    let partitions = held(map, |node, _| node == name)?;
    if partitions > 0 && !force {
        return Err(ChangeError::StillHolds { name: name.to_owned(), partitions });
    }
    // A drain empties it in the rings at once; its data follow.
    if has_devices && !force && !moment.standings.are_whole() {
        return Err(ChangeError::StillCopied { name: name.to_owned(), why: moment.standings.why() });
    }
    forget(map, name)?;
    if force {
        keep_fragments(map)?
    } else {
        keep_replicas(map)?
    }
    settle_rings(map, moment).map(drop)
}

/// Removes several lost members in one step, so that no replica is assigned to one of them in between.
pub(super) fn abandon(map: &mut ClusterMap, names: &[String], moment: Moment<'_>) -> Result<(), ChangeError> {
    names.iter().try_for_each(|name| forget(map, name))?;
    // Fragments may share a node for now, because no replacement can join before the quorum is back.
    settle_rings(map, moment).map(drop)
}

pub(super) fn replace(
    map: &mut ClusterMap,
    old: &str,
    new: &str,
    moment: Moment<'_>,
) -> Result<(), ChangeError> {
    if let Some(name) = old.strip_suffix(VACATE) {
        return vacate(map, name, moment);
    }
    let (old, if_down) = old.strip_suffix(RECHECK).map_or((old, ""), |old| (old, RECHECK));
    if old == new {
        return Err(ChangeError::Itself);
    }
    let suffix = if works(find_mut(map, old)?, moment) { DRAIN_ONLY } else { if_down };
    let member = find_mut(map, new)?;
    if !member.has_started() {
        member.state = MemberState::Joining { replaces: Some(format!("{old}{suffix}")) };
        return Ok(());
    }
    give_way(map, old, moment)?;
    keep_fragments(map)?;
    settle_rings(map, moment).map(drop)
}

fn vacate(map: &mut ClusterMap, name: &str, moment: Moment<'_>) -> Result<(), ChangeError> {
    if moment.standings.has_answered(name) {
        return Err(ChangeError::Itself);
    }
    let key = std::mem::replace(&mut find_mut(map, name)?.key, NO_KEY);
    revoke(map, name, key);
    Ok(())
}

pub(super) fn remove_device(
    map: &mut ClusterMap,
    node: &str,
    device: &str,
    moment: Moment<'_>,
) -> Result<(), ChangeError> {
    device_mut(map, node, device)?;
    find_mut(map, node)?.devices.retain(|own| own.name != device);
    keep_replicas(map)?;
    keep_whole(map, (node, device), moment.standings)?;
    settle_rings(map, moment).map(drop)
}

fn find_mut<'m>(map: &'m mut ClusterMap, name: &str) -> Result<&'m mut Member, ChangeError> {
    map.member_mut(name).ok_or_else(|| ChangeError::NoMember { name: name.to_owned() })
}

pub(super) fn device_mut<'m>(
    map: &'m mut ClusterMap,
    node: &str,
    device: &str,
) -> Result<&'m mut MemberDevice, ChangeError> {
    let own = find_mut(map, node)?.devices.iter_mut().find(|own| own.name == device);
    own.ok_or_else(|| ChangeError::NoDevice { node: node.to_owned(), device: device.to_owned() })
}

/// Takes a member out of the list.
fn forget(map: &mut ClusterMap, name: &str) -> Result<(), ChangeError> {
    let key = find_mut(map, name)?.key;
    map.members.retain(|other| other.name != name);
    if map.active().next().is_none() {
        return Err(ChangeError::LastMember { name: name.to_owned() });
    }
    revoke(map, name, key);
    Ok(())
}

fn revoke(map: &mut ClusterMap, name: &str, key: KeyDigest) {
    map.removed.push(Removed { name: name.to_owned(), key, epoch: map.epoch.next() });
    let surplus = map.removed.len().saturating_sub(REMEMBERED);
    // Entries without a node's name are other state of the map, and stay.
    map.removed.extract_if(..surplus, |entry| check_name(&entry.name).is_ok()).for_each(drop);
}

//! Chooses the chassis that carry the routers' outside traffic, and those that serve floating IPs themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use kodiak_host::{CHASSIS, PHYSICAL_NETWORK};

use super::chassis::Chassis;
use crate::model::Ip;

/// OVN monitors each pair of a router's gateways, so Neutron has the same limit.
const MAX_GATEWAYS: usize = 5;
/// A chassis that has lost all other gateways takes itself for cut off, and stops routing. Of two, either would therefore
/// stop the other by failing.
const MIN_CANDIDATES: usize = 3;

/// The chassis that offer to be gateways.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gateways {
    /// The built-in OVN has its provider network on this chassis, whatever other hosts offer.
    built_in: Option<String>,
    /// `None` unless the built-in OVN has failover.
    members: Option<Members>,
    /// The physical networks of each chassis.
    offers: BTreeMap<String, BTreeSet<String>>,
}

/// The control nodes, each of which has a provider network of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Members {
    /// The chassis that can carry the routers, the preferred one last.
    candidates: Vec<String>,
    /// Whether the active node reaches no other node through a tunnel. It is then the only gateway.
    is_isolated: bool,
    /// The floating IPs that each host can serve.
    ranges: BTreeMap<String, RangeInclusive<Ipv4Addr>>,
}

impl Gateways {
    pub fn new(chassis: &[Chassis], built_in: Option<&str>) -> Gateways {
        let offering = chassis.iter().filter(|it| it.is_gateway && built_in != Some(&it.name));
        let offers = offering.map(|it| (it.name.clone(), it.bridge_mappings.keys().cloned().collect()));
        Gateways { built_in: built_in.map(Into::into), members: None, offers: offers.collect() }
    }

    /// Lets the control nodes share the work of the built-in provider network.
    pub fn with_members(self, chassis: &[Chassis], is_isolated: bool) -> Gateways {
        let own = self.built_in.clone().unwrap_or_default();
        let mut members: Vec<&Chassis> = chassis.iter().filter(|it| it.is_member && it.is_gateway).collect();
        let ranges: BTreeMap<_, _> =
            members.iter().filter_map(|it| Some((it.host.clone(), it.floating_range.clone()?))).collect();

        // A dead node stays, because the routers pause while OVN begins to monitor a new set of chassis.
        members.sort_by_key(|it| (it.floating_range.is_none(), it.name != own, it.is_stopped, &it.name));
        members.truncate(MAX_GATEWAYS);
        // Only a node on the LAN can find out that it is isolated.
        let candidates = match members.len() < MIN_CANDIDATES || ranges.is_empty() {
            true => vec![own],
            false => members.iter().rev().map(|it| it.name.clone()).collect(),
        };
        Gateways { members: Some(Members { candidates, is_isolated, ranges }), ..self }
    }

    /// The chassis that could carry the routers of the built-in provider network. There are none without failover.
    pub fn candidates(&self) -> Vec<&str> {
        self.members.iter().flat_map(|members| &members.candidates).map(String::as_str).collect()
    }

    /// Whether a host serves this floating IP for a port that is bound to it. Otherwise the router's gateway does.
    pub fn is_served_by(&self, host: &str, address: Ip) -> bool {
        let range = self.members.as_ref().and_then(|members| members.ranges.get(host));
        matches!(address.0, IpAddr::V4(address) if range.is_some_and(|range| range.contains(&address)))
    }

    /// The chassis for a router's gateway port, the preferred one last.
    ///
    /// On the built-in provider network all routers have the same, because they share one address on the LAN. Elsewhere
    /// rendezvous hashing spreads the routers, and moves only those that a new or removed chassis affects.
    pub fn choose(&self, port: &str, physical_network: Option<&str>) -> Vec<&str> {
        if let Some(own) = &self.built_in
            && physical_network.is_none_or(|network| network == PHYSICAL_NETWORK)
        {
            let has_backups = self.members.as_ref().is_some_and(|members| !members.is_isolated);
            return if has_backups { self.candidates() } else { vec![own] };
        }
        let reaches = |networks: &BTreeSet<String>| physical_network.is_none_or(|it| networks.contains(it));
        let offers = self.offers.iter().filter(|(_, networks)| reaches(networks));
        let mut names: Vec<&str> = offers.map(|(name, _)| name.as_str()).collect();
        // Without a chassis, OVN would route through the port and skip NAT.
        if names.is_empty() {
            return vec![CHASSIS];
        }
        names.sort_by_cached_key(|name| *blake3::hash(format!("{port} {name}").as_bytes()).as_bytes());
        names.split_off(names.len().saturating_sub(MAX_GATEWAYS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chassis(name: &str, is_gateway: bool, network: &str) -> Chassis {
        let bridge_mappings = [(network.to_owned(), "br-ex".to_owned())].into();
        Chassis { name: name.into(), is_gateway, bridge_mappings, ..Chassis::default() }
    }

    #[test]
    fn a_gateway_must_offer_and_reach_the_network() {
        let all = [chassis("a", true, "public"), chassis("b", false, "public"), chassis("c", true, "other")];
        let (external, built_in) = (Gateways::new(&all, None), Gateways::new(&all, Some(CHASSIS)));
        assert_eq!(external.choose("port", Some("public")), ["a"]);
        assert_eq!(external.choose("port", Some("unmapped")), [CHASSIS]);
        assert_eq!(built_in.choose("port", Some("public")), [CHASSIS]);
        assert_eq!(built_in.choose("port", Some("other")), ["c"]);
    }

    fn member(name: &str) -> Chassis {
        let floating_range = Some(Ipv4Addr::new(10, 1, 0, 2)..=Ipv4Addr::new(10, 1, 0, 9));
        Chassis { host: name.into(), is_member: true, floating_range, ..chassis(name, true, "public") }
    }

    fn shared(all: &[Chassis]) -> Gateways {
        Gateways::new(all, Some("b")).with_members(all, false)
    }

    #[test]
    fn backups_are_used_only_where_their_failure_cannot_stop_the_routers() {
        let all = ["a", "b", "c"].map(member);
        assert_eq!(shared(&all).choose("port", Some("public")), ["c", "a", "b"]);
        assert_eq!(shared(&all[..2]).choose("port", Some("public")), ["b"]);

        let isolated = Gateways::new(&all, Some("b")).with_members(&all, true);
        assert_eq!(
            (isolated.choose("port", Some("public")), isolated.candidates()),
            (vec!["b"], vec!["c", "a", "b"])
        );
    }

    #[test]
    fn a_node_without_the_lan_is_the_last_choice() {
        let off = |name| Chassis { floating_range: None, ..member(name) };
        let order = |all: &[Chassis]| shared(all).choose("port", Some("public")).concat();
        assert_eq!(order(&[off("a"), member("b"), member("c")]), "acb");
        assert_eq!(order(&[member("a"), off("b"), member("c")]), "bca");
        assert_eq!(order(&[off("a"), off("b"), off("c")]), "b");
    }

    #[test]
    fn a_node_whose_kodiak_is_stopped_is_the_last_backup() {
        let stopped = |name| Chassis { is_stopped: true, ..member(name) };
        let order = |all: &[Chassis]| shared(all).choose("port", Some("public")).concat();
        assert_eq!(order(&[stopped("a"), member("b"), member("c")]), "acb");
        // After an outage of the database, no membership is recent.
        assert_eq!(order(&[member("a"), stopped("b"), stopped("c")]), "cab");
    }

    #[test]
    fn a_joined_host_cannot_make_itself_a_gateway() {
        let joined = Chassis { is_member: false, ..member("0") };
        let gateways = shared(&[joined, member("a"), member("b"), member("c")]);
        assert_eq!(gateways.choose("port", Some("public")), ["c", "a", "b"]);
        let serves = |host, last: u8| gateways.is_served_by(host, Ip([10, 1, 0, last].into()));
        assert_eq!((serves("a", 9), serves("a", 10), serves("0", 9)), (true, false, false));
    }

    #[test]
    fn removing_a_gateway_moves_only_its_routers() {
        let all: Vec<Chassis> = (0..8).map(|number| chassis(&number.to_string(), true, "public")).collect();
        let (before, after) = (Gateways::new(&all, None), Gateways::new(&all[1..], None));
        let mut used = BTreeSet::new();
        for port in (0..200).map(|number| format!("port {number}")) {
            let (old, new) = (before.choose(&port, Some("public")), after.choose(&port, Some("public")));
            assert_eq!(old.len(), MAX_GATEWAYS);
            assert_eq!(new.last(), old.iter().rfind(|name| **name != "0"));
            used.extend(old.last().copied());
        }
        assert_eq!(used.len(), all.len());
    }
}

//! Decides what to change on a switch, as a pure function.

use std::collections::{BTreeMap, BTreeSet};

use crate::store::switches::Entry;

/// The part of a switch's configuration that the driver reads.
#[derive(Default)]
pub struct Config {
    /// The name of each VLAN.
    pub vlans: BTreeMap<i64, String>,
    /// The interfaces in trunk mode.
    pub trunks: BTreeMap<String, Trunk>,
}

pub struct Trunk {
    pub is_aggregate: bool,
    /// Ids, and ranges such as `10..20`. An empty list allows every VLAN.
    pub allowed: Vec<String>,
}

impl Trunk {
    fn carries(&self, vlan: i64) -> bool {
        let covers = |item: &String| {
            let (first, last) = item.split_once("..").unwrap_or((item, item));
            matches!((first.parse::<i64>(), last.parse::<i64>()), (Ok(first), Ok(last)) if first <= vlan && vlan <= last)
        };
        self.allowed.is_empty() || self.allowed.iter().any(covers)
    }
}

/// The name of a VLAN that the driver creates. Renaming the VLAN on the switch keeps it from being removed.
pub fn vlan_name(vlan: i64) -> String {
    format!("kodiak-{vlan}")
}

#[derive(Default, Debug, PartialEq)]
pub struct Plan {
    pub create: Vec<Entry>,
    pub remove: Vec<Entry>,
    /// Records to drop once the switch has the changes.
    pub forget: Vec<Entry>,
}

impl Plan {
    /// `recorded` is what the driver created earlier.
    pub fn new(
        vlans: &BTreeSet<i64>,
        trunks: &[String],
        config: &Config,
        recorded: &BTreeSet<Entry>,
    ) -> Plan {
        let mut wanted = BTreeSet::new();
        for &vlan in vlans {
            wanted.insert(Entry { vlan, trunk: None });
            wanted.extend(trunks.iter().map(|name| Entry { vlan, trunk: Some(name.clone()) }));
        }
        let is_missing = |entry: &&Entry| match &entry.trunk {
            None => !config.vlans.contains_key(&entry.vlan),
            Some(name) => config.trunks.get(name).is_some_and(|trunk| !trunk.carries(entry.vlan)),
        };
        let mut plan =
            Plan { create: wanted.iter().filter(is_missing).cloned().collect(), ..Plan::default() };
        for entry in recorded.difference(&wanted) {
            match entry.trunk.as_ref().map(|name| config.trunks.get(name)) {
                None if config.vlans.get(&entry.vlan) == Some(&vlan_name(entry.vlan)) => {
                    plan.remove.push(entry.clone());
                }
                Some(Some(trunk)) if trunk.allowed.contains(&entry.vlan.to_string()) => {
                    // Removing the last entry would open the trunk to every VLAN.
                    let removed = plan.remove.iter().filter(|other| other.trunk == entry.trunk).count();
                    if removed + 1 == trunk.allowed.len() {
                        continue;
                    }
                    plan.remove.push(entry.clone());
                }
                _ => {}
            }
            plan.forget.push(entry.clone());
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(vlan: i64, trunk: &str) -> Entry {
        Entry { vlan, trunk: Some(trunk.to_owned()).filter(|name| !name.is_empty()) }
    }

    fn config(vlans: &[(i64, &str)], trunks: &[(&str, &[&str])]) -> Config {
        let trunk = |allowed: &[&str]| Trunk {
            is_aggregate: false,
            allowed: allowed.iter().map(|item| (*item).to_owned()).collect(),
        };
        Config {
            vlans: vlans.iter().map(|(id, name)| (*id, (*name).to_owned())).collect(),
            trunks: trunks.iter().map(|(name, allowed)| ((*name).to_owned(), trunk(allowed))).collect(),
        }
    }

    #[test]
    fn a_trunk_that_already_carries_the_vlan_is_left_alone() {
        let config = config(&[], &[("all", &[]), ("range", &["5..9"]), ("other", &["1", "70"])]);
        let trunks = ["all", "range", "other", "absent"].map(String::from);
        let plan = Plan::new(&[7].into(), &trunks, &config, &BTreeSet::new());
        assert_eq!(plan, Plan { create: vec![entry(7, ""), entry(7, "other")], ..Plan::default() });
    }

    #[test]
    fn removal_needs_a_record_and_an_unchanged_name() {
        let config =
            config(&[(7, "kodiak-7"), (8, "kodiak-8"), (9, "renamed")], &[("a", &["7", "8", "9..10"])]);
        let recorded = [entry(7, ""), entry(7, "a"), entry(9, ""), entry(9, "a")];
        let plan = Plan::new(&BTreeSet::new(), &["a".into()], &config, &recorded.clone().into());
        assert_eq!(plan, Plan { create: vec![], remove: recorded[..2].to_vec(), forget: recorded.to_vec() });
    }

    #[test]
    fn the_last_entry_of_a_trunk_stays() {
        let recorded = [entry(7, "a"), entry(8, "a")].into();
        let plan = Plan::new(&BTreeSet::new(), &[], &config(&[], &[("a", &["7", "8"])]), &recorded);
        assert_eq!(plan, Plan { create: vec![], remove: vec![entry(7, "a")], forget: vec![entry(7, "a")] });
    }
}

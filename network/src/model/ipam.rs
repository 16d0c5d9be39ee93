//! Address arithmetic. Nothing here takes time in proportion to the size of a range.

use std::collections::BTreeSet;

use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{Cidr, Ip};

/// An inclusive range of addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Range {
    pub start: Ip,
    pub end: Ip,
}

impl Range {
    pub fn contains(self, address: Ip) -> bool {
        self.start <= address && address <= self.end
    }

    fn size(self) -> u128 {
        (self.end.number() - self.start.number()).saturating_add(1)
    }
}

/// The addresses that hosts may have: not the network address, nor IPv4's broadcast address. Point-to-point and
/// single-address prefixes have neither.
pub fn hosts(cidr: Cidr) -> Range {
    let (first, last) = (cidr.first(), cidr.last());
    if cidr.host_bits() < 2 {
        return Range { start: first, end: last };
    }
    let end = if cidr.version() == 4 { last.with_number(last.number() - 1) } else { last };
    Range { start: first.with_number(first.number() + 1), end }
}

/// All host addresses except the gateway.
pub fn default_pools(cidr: Cidr, gateway: Option<Ip>) -> Vec<Range> {
    let all = hosts(cidr);
    let Some(gateway) = gateway.filter(|gateway| all.contains(*gateway)) else { return vec![all] };
    let below =
        (all.start < gateway).then(|| Range { end: gateway.with_number(gateway.number() - 1), ..all });
    let above =
        (gateway < all.end).then(|| Range { start: gateway.with_number(gateway.number() + 1), ..all });
    below.into_iter().chain(above).collect()
}

/// Random addresses to try, low ones first so that IPv6 addresses stay short. Random choice delays the reuse of an address.
pub fn candidates(pools: &[Range], random: &mut impl RngExt) -> Vec<Ip> {
    let total = pools.iter().fold(0, |sum: u128, pool| sum.saturating_add(pool.size()));
    let windows = [(250, 4), (1 << 16, 4), (total, 16)];
    let windows =
        windows.into_iter().flat_map(|(window, count)| std::iter::repeat_n(total.min(window), count));
    windows
        .filter(|window| *window > 0)
        .filter_map(|window| nth(pools, random.random_range(0..window)))
        .collect()
}

fn nth(pools: &[Range], mut index: u128) -> Option<Ip> {
    for pool in pools {
        if index < pool.size() {
            return Some(pool.start.with_number(pool.start.number() + index));
        }
        index -= pool.size();
    }
    None
}

/// The lowest address that is not in `used`.
pub fn first_free(pools: &[Range], used: &BTreeSet<Ip>) -> Option<Ip> {
    let addresses = |pool: &Range| {
        let start = pool.start;
        (start.number()..=pool.end.number()).map(move |number| start.with_number(number))
    };
    pools.iter().flat_map(addresses).find(|address| !used.contains(address))
}

/// The lowest prefix of this length inside `prefixes` that overlaps none of `used`.
pub fn free_prefix(prefixes: &[Cidr], used: &[Cidr], length: u8) -> Option<Cidr> {
    let mut used = used.to_vec();
    used.sort();
    prefixes.iter().find_map(|prefix| {
        let mut candidate = Cidr::new(prefix.first(), length)?;
        for taken in &used {
            if taken.overlaps(candidate) {
                let last = taken.last().max(candidate.last());
                let next = last.with_number(last.number().checked_add(1)?);
                candidate = Cidr::new(next, length).filter(|_| next > last)?;
            }
        }
        prefix.covers(candidate).then_some(candidate)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn cidr(text: &str) -> Cidr {
        text.parse().unwrap()
    }

    #[test]
    fn default_pools_leave_out_the_gateway_and_the_reserved_addresses() {
        let pools = |prefix, gateway: &str| {
            let pools = default_pools(cidr(prefix), gateway.parse().ok());
            pools.iter().map(|pool| format!("{}-{}", pool.start, pool.end)).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(pools("10.0.0.0/24", "10.0.0.9"), "10.0.0.1-10.0.0.8 10.0.0.10-10.0.0.254");
        assert_eq!(pools("10.0.0.0/31", ""), "10.0.0.0-10.0.0.1");
        assert_eq!(pools("10.0.0.0/32", "10.0.0.0"), "");
        assert_eq!(pools("fd00::/64", "fd00::1"), "fd00::2-fd00::ffff:ffff:ffff:ffff");
    }

    #[test]
    fn the_end_of_the_address_space_does_not_wrap() {
        for top in ["255.255.255.0/24", "ffff::/16"].map(cidr) {
            assert_eq!(free_prefix(&[top], &[top], 28), None);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn free_prefix_agrees_with_a_search(
            taken in prop::collection::vec((0..=255u8, 25..=30u8), 0..12),
            length in 23..=30u8,
        ) {
            let pool = cidr("10.0.0.0/24");
            let at = |(last, length): (u8, u8)| cidr(&format!("10.0.0.{last}/{length}"));
            let used = Cidr::merge(&taken.into_iter().map(at).collect::<Vec<_>>());
            let is_free = |prefix: &Cidr| pool.covers(*prefix) && !used.iter().any(|taken| taken.overlaps(*prefix));
            let searched = (0..=255).map(|last| at((last, length))).find(is_free);
            prop_assert_eq!(free_prefix(&[pool], &used, length), searched);
        }
    }
}

//! Tells a few slow devices from a store with two kinds of disks, or one that is busy everywhere.

use std::collections::BTreeSet;

const FACTOR: f64 = 5.0;
/// In seconds. It is more than a hard disk needs for a sync.
const MIN_EXCESS: f64 = 0.04;

pub(super) fn is_much_slower(mean: f64, peers: f64) -> bool {
    mean >= FACTOR * peers && mean >= peers + MIN_EXCESS
}

/// The mean of the slowest normal device, if some are outliers. `means` has each device's node and mean in seconds.
///
/// Outliers are one device, fewer than a third of all, or devices of one node among three or more.
pub(super) fn normal_limit(mut means: Vec<(&str, f64)>) -> Option<f64> {
    means.sort_by(|a, b| b.1.total_cmp(&a.1));
    let nodes = |devices: &[(&str, f64)]| devices.iter().map(|it| it.0).collect::<BTreeSet<_>>().len();
    let is_few = |count: usize| {
        count == 1 || 3 * count < means.len() || nodes(&means[..count]) == 1 && nodes(&means) >= 3
    };

    let counts = (1..means.len().saturating_sub(1)).rev();
    let mut gaps = counts.filter(|count| is_much_slower(means[count - 1].1, means[*count].1));
    gaps.find(|count| is_few(*count)).map(|count| means[count].1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_devices_or_one_node_can_be_outliers() {
        for (what, nodes, millis, expected) in [
            ("one disk", "aaaaaa", &[1, 2, 1, 300, 1, 1][..], Some(2)),
            ("one node", "aabbcc", &[1, 2, 300, 200, 1, 1], Some(2)),
            ("two of many", "abcdefg", &[1, 2, 300, 100, 1, 1, 1], Some(2)),
            ("a dying hard disk beside SSDs", "aaaaaa", &[1, 1, 1, 60, 70, 900], Some(70)),
            ("one hard disk beside SSDs", "aaaaaa", &[1, 1, 1, 1, 1, 30], None),
            ("busy hard disks beside SSDs", "aaabbbccc", &[1, 1, 200, 1, 1, 250, 1, 1, 220], None),
            ("busy everywhere", "aabbcc", &[400, 900, 500, 300, 600, 1200], None),
            ("this node is far from the others", "abc", &[1, 300, 300], None),
            ("nothing to compare with", "ab", &[1, 300], None),
        ] {
            let means = (0..millis.len()).map(|at| (&nodes[at..=at], f64::from(millis[at]) / 1000.0));
            let limit = normal_limit(means.collect()).map(|seconds| (seconds * 1000.0).round() as u32);
            assert_eq!(limit, expected, "{what}");
        }
    }
}

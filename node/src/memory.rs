//! Fits the memory budgets and the allocator to the machine and the cgroup's limit.

use std::ffi::{c_int, c_long};
use std::path::Path;

use bytesize::ByteSize;
use kodiak_storage_api::budget;
use kodiak_storage_node::NodeSettings;

/// `mi_option_purge_delay`, which the crate of mimalloc does not export.
const PURGE_DELAY: c_int = 15;
/// With mimalloc's default of a second, freed memory adds about 200 MiB to a burst of uploads.
const PURGE_AFTER_MS: c_long = 100;
/// Below this limit, partly used huge pages would take too much of it.
const HUGE_PAGES_FROM: u64 = 1 << 30;
/// With less, RocksDB flushes memtables that are nearly empty.
const BUFFERS_PER_DEVICE: usize = 16 << 20;

#[expect(unsafe_code, reason = "mimalloc's options have no safe interface")]
unsafe extern "C" {
    safe fn mi_option_set(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// Call it before the store is opened.
pub fn fit(devices: usize) {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mi_option_set(PURGE_DELAY, PURGE_AFTER_MS);
    }
    let Some(limit) = own_limit() else { return };
    budget::set_limit(limit);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let factor = growth(limit, cores, devices);
    budget::set_growth(factor);
    if limit < HUGE_PAGES_FROM {
        disable_huge_pages();
    }
    if limit < budget::MINIMUM {
        tracing::warn!(
            "the memory limit is {}: raise it to {}, or the node may be killed under load",
            ByteSize(limit),
            ByteSize(budget::MINIMUM)
        );
    } else if budget::scaled(100) < 100 {
        tracing::info!(limit = %ByteSize(limit), "reduced the memory budgets");
    } else if factor > 1 {
        tracing::info!(growth_factor = factor, cores, devices, memory = %ByteSize(limit), "raised the transfer budgets");
    }
}

/// The base budgets suit four cores or disks. Each multiple can take about 1 GiB, and needs 8 GiB of memory.
fn growth(limit: u64, cores: usize, devices: usize) -> usize {
    (cores.max(devices) / 4).min((limit >> 33) as usize).clamp(1, 16)
}

fn own_limit() -> Option<u64> {
    limit(|path| std::fs::read_to_string(path).unwrap_or_default())
}

#[expect(unsafe_code, reason = "the standard library has no `prctl`")]
fn disable_huge_pages() {
    // SAFETY: this call takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_u64, 0_u64, 0_u64, 0_u64) };
}

/// Scales a setting that has its default value. A generated `kodiak.toml` spells the defaults out.
pub fn scale_default(value: &mut usize, default: usize) {
    if *value == default {
        *value = budget::scaled(default);
    }
}

/// The storage settings under the limit.
pub fn storage(mut settings: NodeSettings) -> NodeSettings {
    let configured = (settings.index_cache, settings.index_buffers);
    grow_index(&mut settings, own_limit().unwrap_or(0));
    let defaults = NodeSettings::default();
    scale_default(&mut settings.index_cache, defaults.index_cache);
    let floor = settings.index_buffers.min(settings.devices.len() * BUFFERS_PER_DEVICE);
    scale_default(&mut settings.index_buffers, defaults.index_buffers);
    settings.index_buffers = settings.index_buffers.max(floor);
    if configured != (settings.index_cache, settings.index_buffers) {
        let [index_cache, index_buffers] =
            [settings.index_cache, settings.index_buffers].map(|bytes| ByteSize(bytes as u64));
        tracing::info!(%index_cache, %index_buffers, "sized the index memory for this machine");
    }
    settings
}

/// Gives the indexes a share of the memory beyond the full budgets.
fn grow_index(settings: &mut NodeSettings, limit: u64) {
    let (defaults, devices) = (NodeSettings::default(), settings.devices.len());
    let share = (limit.saturating_sub(budget::FULL) / 16) as usize;
    if settings.index_cache == defaults.index_cache {
        settings.index_cache += share.min(devices << 30);
    }
    if settings.index_buffers == defaults.index_buffers {
        settings.index_buffers =
            (devices * BUFFERS_PER_DEVICE).clamp(defaults.index_buffers, defaults.index_buffers + share);
    }
}

/// The lowest of the machine's memory and the limits of this process's cgroup and its ancestors, in version 1 or 2.
fn limit(read: impl Fn(&Path) -> String) -> Option<u64> {
    let total =
        read(Path::new("/proc/meminfo")).split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok());
    let mut limits = Vec::from_iter(total.map(|kib| kib << 10));
    for line in read(Path::new("/proc/self/cgroup")).lines() {
        let (root, files, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        // A container sees its own group at the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let folder = Path::new(root).join(group);
            limits
                .extend(files.iter().filter_map(|file| read(&folder.join(file)).trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        limit(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => {
                files.iter().filter(|(name, _)| Path::new(name) == path).map(|(_, text)| *text).collect()
            }
            Err(_) if path.ends_with("meminfo") => "MemTotal:  8 kB\nMemFree:  1 kB\n".into(),
            Err(_) => groups.into(),
        })
    }

    #[test]
    fn budgets_follow_the_machine_and_configured_sizes_stay() {
        let sizes = |gib: u64, cores, devices, mut settings: NodeSettings| {
            settings.devices =
                vec![kodiak_storage_node::DeviceSettings { name: "d".into(), path: "d".into() }; devices];
            grow_index(&mut settings, gib << 30);
            (growth(gib << 30, cores, devices), settings.index_cache >> 20, settings.index_buffers >> 20)
        };
        assert_eq!(sizes(256, 64, 24, NodeSettings::default()), (16, 16256, 384));
        assert_eq!(sizes(64, 4, 24, NodeSettings::default()), (6, 3968, 384));
        assert_eq!(sizes(256, 2, 1, NodeSettings::default()), (1, 1152, 96));
        assert_eq!(sizes(4, 64, 24, NodeSettings::default()), (1, 128, 96));
        let configured =
            NodeSettings { index_cache: 100 << 20, index_buffers: 50 << 20, ..NodeSettings::default() };
        assert_eq!(sizes(256, 64, 24, configured), (16, 100, 50));
    }

    #[test]
    fn the_lowest_limit_counts() {
        assert_eq!(limit_with("0::/\n", &[("memory.max", "max\n")]), Some(8192));
        assert_eq!(limit_with("0::/\n", &[("memory.max", "700\n"), ("memory.high", "600\n")]), Some(600));
        assert_eq!(
            limit_with("0::/a/b\n", &[("a/b/memory.max", "900\n"), ("a/memory.max", "500\n")]),
            Some(500)
        );
        assert_eq!(
            limit_with("4:memory:/docker/1\n0::/\n", &[("memory/memory.limit_in_bytes", "400\n")]),
            Some(400)
        );
    }

    #[test]
    fn the_option_number_is_that_of_the_purge_delay() {
        assert_eq!(mi_option_get(PURGE_DELAY), 1000);
    }
}

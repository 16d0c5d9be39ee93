//! Whether a guest that sees its host's own CPU can continue on another host.

use std::collections::BTreeSet;

use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

/// Flags that describe the host's kernel rather than the CPU, and that a kernel update or a boot option removes.
const KERNEL_FLAGS: [&str; 4] = ["invpcid_single", "pti", "split_lock_detect", "tsc_known_freq"];

/// A machine's CPU, from `/proc/cpuinfo`.
#[derive(Debug, Serialize, Deserialize)]
pub struct HostCpu {
    name: String,
    /// The vendor, family and model, one in each line.
    model: String,
    flags: String,
}

impl HostCpu {
    pub fn read() -> Result<HostCpu> {
        Ok(HostCpu::parse(&std::fs::read_to_string("/proc/cpuinfo").map_err(Error::internal)?))
    }

    fn parse(text: &str) -> HostCpu {
        let field = |name: &str| {
            let mut fields = text.lines().filter_map(|line| line.split_once(':'));
            fields.find(|(key, _)| key.trim() == name).map_or("", |(_, value)| value.trim())
        };
        let model = ["vendor_id", "cpu family", "model"].map(field).join("\n");
        HostCpu { name: field("model name").into(), model, flags: field("flags").into() }
    }

    /// The name with a digest of the model and flags. An earlier release sends and compares only this.
    pub fn summary(&self) -> String {
        let digest = blake3::hash(format!("{}\n{}", self.model, self.flags).as_bytes());
        format!("{} ({})", self.name, &digest.to_hex()[..8])
    }

    /// Why this machine cannot take a guest from a source with this CPU, or with only this summary.
    pub fn objection(&self, source: Option<&HostCpu>, summary: &str) -> Option<String> {
        let Some(source) = source.filter(|source| source.model == self.model) else {
            return (summary != self.summary()).then(|| format!("has {}", self.summary()));
        };
        let own: BTreeSet<&str> = self.flags.split(' ').chain(KERNEL_FLAGS).collect();
        let missing: Vec<&str> = source.flags.split(' ').filter(|flag| !own.contains(flag)).collect();
        (!missing.is_empty()).then(|| format!("lacks its flags {}", missing.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(model: u32, flags: &str) -> HostCpu {
        HostCpu::parse(&format!(
            "vendor_id : V\ncpu family : 6\nmodel : {model}\nmodel name : N\nflags : {flags}\n"
        ))
    }

    #[test]
    fn the_target_needs_the_same_model_and_at_least_the_same_flags() {
        let source = cpu(85, "fpu rtm hle pti");
        let objection = |target: HostCpu| target.objection(Some(&source), &source.summary());
        assert_eq!(objection(cpu(85, "fpu rtm hle md_clear")), None);
        assert_eq!(objection(cpu(85, "fpu pti")).unwrap(), "lacks its flags rtm, hle");
        assert!(objection(cpu(106, "fpu rtm hle pti")).unwrap().starts_with("has N ("));

        let released = format!("N ({})", &blake3::hash(b"V\n6\n85\nfpu rtm hle pti").to_hex()[..8]);
        assert_eq!(source.objection(None, &released), None);
        assert!(cpu(85, "fpu").objection(None, &released).is_some());
    }
}

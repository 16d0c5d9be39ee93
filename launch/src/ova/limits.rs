//! Finds the refusals that would otherwise come only after the upload.

use serde_json::Value;

use super::{Plan, invalid};
use crate::api::{COMPUTE, Request, VOLUME};
use crate::{Cloud, Result};

impl Cloud {
    pub(super) async fn check_import_limits(&self, plan: &Plan) -> Result<()> {
        if plan.name.chars().count() > 255 {
            return Err(invalid("the server's name is longer than 255 characters"));
        }
        if plan.options.highly_available {
            self.required_store_type().await?;
        }

        let compute: Value = self.fetch(Request::get(COMPUTE, &["limits"]), "limits").await?;
        let volume: Value = self.fetch(Request::get(VOLUME, &["limits"]), "limits").await?;
        let gigabytes: u64 = plan.disks_gib.iter().sum();
        for (quota, limits, maximum, used, needed) in [
            ("instances", &compute, "maxTotalInstances", "totalInstancesUsed", 1),
            ("cores", &compute, "maxTotalCores", "totalCoresUsed", plan.vcpus),
            ("ram", &compute, "maxTotalRAMSize", "totalRAMUsed", plan.memory_mib),
            ("volumes", &volume, "maxTotalVolumes", "totalVolumesUsed", plan.disks_gib.len() as u64),
            ("gigabytes", &volume, "maxTotalVolumeGigabytes", "totalGigabytesUsed", gigabytes),
        ] {
            // A quota of -1 is unlimited.
            let Some(maximum) = limits["absolute"][maximum].as_u64() else { continue };
            let free = maximum.saturating_sub(limits["absolute"][used].as_u64().unwrap_or(0));
            if needed > free {
                return Err(invalid(format!(
                    "it needs {needed} of the {quota} quota, which has {free} left"
                )));
            }
        }
        Ok(())
    }
}

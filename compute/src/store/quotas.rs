//! What a project may have.

use kodiak_service::quota::{Quotas, Resource, UNLIMITED, nova};

/// For limits on one request, server, user or group. The caller passes the whole amount to `check`.
const fn cap(name: &'static str, limit: i64) -> Resource {
    Resource { name, limit, used: "SELECT COUNT(*) AS used FROM compute_counters WHERE name = $1 AND 1 = 0" }
}

pub const QUOTAS: Quotas = Quotas {
    service: "compute",
    resources: &[
        Resource {
            name: "instances",
            limit: 10,
            used: "SELECT instances AS used FROM compute_usage WHERE project_id = $1",
        },
        Resource {
            name: "cores",
            limit: 20,
            used: "SELECT cores AS used FROM compute_usage WHERE project_id = $1",
        },
        Resource {
            name: "ram",
            limit: 51_200,
            used: "SELECT ram AS used FROM compute_usage WHERE project_id = $1",
        },
        Resource {
            name: "server_groups",
            limit: 10,
            used: "SELECT COUNT(*) AS used FROM compute_server_groups WHERE project_id = $1",
        },
        cap("server_group_members", 10),
        cap("key_pairs", 100),
        cap("metadata_items", 128),
        // Old microversions require these. File injection is refused, and the network service has its own quotas.
        cap("injected_files", 5),
        cap("injected_file_content_bytes", 10_240),
        cap("injected_file_path_bytes", 255),
        cap("fixed_ips", UNLIMITED),
        cap("floating_ips", UNLIMITED),
        cap("security_groups", UNLIMITED),
        cap("security_group_rules", UNLIMITED),
    ],
    kinds: None,
    refusal: nova,
};

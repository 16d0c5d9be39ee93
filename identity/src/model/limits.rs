//! How much of something a project may have. Each service counts its own usage: see `kodiak_service::quota`.

use kodiak_service::record;
use serde::{Deserialize, Serialize};

record! {
    /// What each project may have, unless a [`Limit`] says otherwise.
    #[derive(Clone, Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct RegisteredLimit in "registered_limits" {
        /// The id.
        pub id: String,
        /// The service that counts.
        pub service_id: String,
        /// Where; none is everywhere.
        #[serde(default)]
        pub region_id: Option<String>,
        /// What is counted, as `volumes`.
        pub resource_name: String,
        /// How much; -1 is as much as there is.
        pub default_limit: i64,
        /// What for.
        #[serde(default)]
        pub description: Option<String>,
    }
}

record! {
    /// What one project or domain may have.
    #[derive(Clone, Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Limit in "limits" {
        /// The id.
        pub id: String,
        /// The project, if it is not a domain's.
        #[serde(default)]
        pub project_id: Option<String>,
        /// The domain, if it is not a project's.
        #[serde(default)]
        pub domain_id: Option<String>,
        /// The service that counts.
        pub service_id: String,
        /// Where; none is everywhere.
        #[serde(default)]
        pub region_id: Option<String>,
        /// What is counted, as in the [`RegisteredLimit`] that it takes the place of.
        pub resource_name: String,
        /// How much; -1 is as much as there is.
        pub resource_limit: i64,
        /// Why.
        #[serde(default)]
        pub description: Option<String>,
    }
}

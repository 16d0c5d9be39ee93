//! The settings of etcd, Patroni and PostgreSQL.

use std::path::Path;

use reqwest::Url;
use serde_json::{Value, json};

use crate::certificates::{AUTHORITY, CLIENT, CLIENT_KEY, MEMBER, MEMBER_KEY, OWNER, SUPERUSER};
use crate::error::Context;
use crate::folder::{ETCD, POSTGRES};
use crate::{Folder, MEMBERS, Node, Result};

/// When a commit is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Commits {
    /// There is one member, so nothing can take over.
    Local,
    /// The first standby is still copying the database. It cannot take over until it confirms commits.
    AwaitingStandby,
    /// No commit is acknowledged before another member has it.
    Replicated,
}

/// How etcd finds its cluster. A member with state on disk ignores this.
pub(crate) enum Bootstrap {
    New,
    /// With the label and the peer URL of each member.
    Existing(Vec<(String, String)>),
}

/// Patroni's settings for all members, which it reads from etcd.
pub(crate) fn shared(commits: Commits) -> Value {
    json!({
        // Patroni's minimum. It requires loop_wait + 2 * retry_timeout <= ttl.
        "ttl": 20,
        "loop_wait": 2,
        "retry_timeout": 9,
        "synchronous_mode": commits != Commits::Local,
        "synchronous_mode_strict": commits == Commits::Replicated,
        // Every standby that is connected confirms each commit, so any one survivor has them all.
        "synchronous_node_count": MEMBERS - 1,
        // A crashed primary may have damaged or older files, so a standby takes over at once.
        "primary_start_timeout": 0,
        // A synchronous standby lacks only what was never acknowledged, however much that is.
        "maximum_lag_on_failover": 1_u64 << 40,
        "postgresql": {
            "use_pg_rewind": true,
            // Without slots, a dead standby cannot fill the disk. One that falls further behind takes a new copy.
            "use_slots": false,
            "parameters": { "max_connections": 500, "wal_keep_size": "1GB" },
        },
    })
}

/// Patroni's settings for one member. It has no `bootstrap` section, so Patroni never creates an empty database.
pub(crate) fn patroni(folder: &Folder, own: &Node, members: &[&Node], programs: &Path) -> Value {
    let ports = own.ports();
    let [authority, certificate, key] = [AUTHORITY, MEMBER, MEMBER_KEY].map(|name| folder.text_path(name));
    let hosts: Vec<String> = members.iter().map(|node| node.ports().etcd.to_string()).collect();
    let login = json!({
        "username": SUPERUSER,
        "sslmode": "verify-ca",
        "sslrootcert": authority,
        "sslcert": certificate,
        "sslkey": key,
    });
    json!({
        "scope": "kodiak",
        "name": own.member().label(),
        "watchdog": { "mode": "off" },
        "etcd": { "hosts": hosts, "protocol": "https", "cacert": authority, "cert": certificate, "key": key },
        "restapi": {
            "listen": ports.patroni,
            "connect_address": ports.patroni,
            "cafile": authority,
            "certfile": certificate,
            "keyfile": key,
            "verify_client": "required",
        },
        "ctl": { "cacert": authority, "certfile": certificate, "keyfile": key },
        "postgresql": {
            "listen": ports.postgres,
            "connect_address": ports.postgres,
            "bin_dir": programs.display().to_string(),
            "data_dir": folder.text_path(POSTGRES),
            "pgpass": folder.text_path("pgpass"),
            "remove_data_directory_on_rewind_failure": true,
            "basebackup": { "checkpoint": "fast" },
            "authentication": { "superuser": login, "replication": login },
            "pg_hba": ["hostssl all all all cert", "hostssl replication all all cert"],
            "parameters": {
                "unix_socket_directories": "",
                // systemd deletes a login user's POSIX shared memory when that user logs out.
                "dynamic_shared_memory_type": "mmap",
                "ssl": "on",
                "ssl_min_protocol_version": "TLSv1.3",
                "ssl_ca_file": authority,
                "ssl_cert_file": certificate,
                "ssl_key_file": key,
                // Commits wait this long for a standby that has died.
                "wal_sender_timeout": "6s",
                "wal_receiver_timeout": "10s",
                "wal_retrieve_retry_interval": "1s",
                // A failed statement can contain a user's data.
                "log_min_error_statement": "panic",
            },
        },
    })
}

pub(crate) fn etcd_arguments(folder: &Folder, own: &Node, bootstrap: Bootstrap) -> Vec<String> {
    let label = own.member().label();
    let client_url = format!("https://{}", own.ports().etcd);
    let (state, members) = match bootstrap {
        Bootstrap::New => ("new", vec![(label.clone(), own.peer_url())]),
        Bootstrap::Existing(members) => ("existing", members),
    };
    let members: Vec<String> = members.iter().map(|(label, url)| format!("{label}={url}")).collect();
    let mut arguments = vec![
        format!("--name={label}"),
        etcd_data_argument(folder),
        format!("--listen-client-urls={client_url}"),
        format!("--advertise-client-urls={client_url}"),
        format!("--listen-peer-urls={}", own.peer_url()),
        format!("--initial-advertise-peer-urls={}", own.peer_url()),
        format!("--initial-cluster-state={state}"),
        format!("--initial-cluster={}", members.join(",")),
        // A new cluster gets a new ID, so members of an earlier one cannot talk to it.
        format!("--initial-cluster-token={:x}", rand::random::<u128>()),
    ];
    for side in ["", "peer-"] {
        arguments.extend([
            format!("--{side}client-cert-auth"),
            format!("--{side}trusted-ca-file={}", folder.text_path(AUTHORITY)),
            format!("--{side}cert-file={}", folder.text_path(MEMBER)),
            format!("--{side}key-file={}", folder.text_path(MEMBER_KEY)),
        ]);
    }
    let fixed = [
        "--enable-v2",
        "--pre-vote",
        "--heartbeat-interval=150",
        "--election-timeout=1500",
        "--snapshot-count=5000",
        "--logger=zap",
        "--log-level=warn",
        // A machine with several addresses can connect from one that its certificate does not name.
        "--experimental-peer-skip-client-san-verification",
    ];
    arguments.extend(fixed.map(String::from));
    arguments
}

pub(crate) fn etcd_data_argument(folder: &Folder) -> String {
    format!("--data-dir={}", folder.text_path(ETCD))
}

/// The URL with which the services connect.
pub(crate) fn url(folder: &Folder, members: &[&Node]) -> Result<String> {
    let files = [("sslrootcert", AUTHORITY), ("sslcert", CLIENT), ("sslkey", CLIENT_KEY)];
    let files = files.map(|(parameter, name)| (parameter, folder.text_path(name)));
    let encoded =
        Url::parse_with_params("postgres://host?sslmode=verify-full", files).context("encode a URL")?;
    let hosts: Vec<String> = members.iter().map(|node| node.ports().postgres.to_string()).collect();
    Ok(format!("postgres://{OWNER}@{}/{OWNER}?{}\n", hosts.join(","), encoded.query().unwrap_or_default()))
}

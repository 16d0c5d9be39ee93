"""Settings for an etcd and a Patroni that an operator runs beside Kodiak, on three machines and without TLS."""

import json
from collections.abc import Sequence
from pathlib import Path

import requests
from framework import Api

PASSWORD = "secret"


def database_url(addresses: Sequence[str]) -> str:
    return f"postgres://postgres:{PASSWORD}@{','.join(f'{it}:5432' for it in addresses)}/postgres"


def etcd_command(address: str, addresses: Sequence[str], folder: Path) -> list[str]:
    return [
        "etcd",
        f"--name={address}",
        f"--data-dir={folder}",
        f"--initial-cluster={','.join(f'{it}=http://{it}:2380' for it in addresses)}",
        f"--listen-peer-urls=http://{address}:2380",
        f"--initial-advertise-peer-urls=http://{address}:2380",
        "--listen-client-urls=http://127.0.0.1:2379",
        "--advertise-client-urls=http://127.0.0.1:2379",
        "--auto-compaction-retention=1h",
        "--pre-vote=true",
        "--enable-v2=true",
    ]


def patroni_config(name: str, address: str, addresses: Sequence[str], folder: Path) -> str:
    """The text of patroni.yml. `folder` is PostgreSQL's data directory."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda it: int(it.parent.name))
    shared = {
        "ttl": 20,
        "loop_wait": 2,
        "retry_timeout": 9,
        # A commit is never acknowledged before a second machine has it.
        "synchronous_mode": True,
        "synchronous_mode_strict": True,
        "postgresql": {"use_pg_rewind": True, "parameters": {"max_connections": 200, "wal_keep_size": "1GB"}},
    }
    postgresql = {
        "listen": f"{address}:5432",
        "connect_address": f"{address}:5432",
        "bin_dir": str(programs),
        "data_dir": str(folder),
        "pgpass": f"{folder}.pgpass",
        # A former primary that cannot be rewound is cloned again.
        "remove_data_directory_on_rewind_failure": True,
        "parameters": {"unix_socket_directories": ""},
        "authentication": {
            "superuser": {"username": "postgres", "password": PASSWORD},
            "replication": {"username": "replicator", "password": PASSWORD},
        },
        "pg_hba": [f"host all,replication all {it}/32 scram-sha-256" for it in addresses],
    }
    settings = {
        "scope": "kodiak",
        "name": name,
        # Not etcd3: with it, Patroni 3.0 lets a primary that was cut off take the lead back, which loses commits.
        "etcd": {"host": "127.0.0.1:2379"},
        "restapi": {
            "listen": f"{address}:8008",
            "connect_address": f"{address}:8008",
            "authentication": {"username": "patroni", "password": PASSWORD},
        },
        "bootstrap": {"dcs": shared, "initdb": ["data-checksums", {"encoding": "UTF8"}]},
        "postgresql": postgresql,
    }
    return json.dumps(settings, indent=2)


def has_role(address: str, role: str) -> bool:
    """`role` is one of Patroni's health checks: `primary`, `synchronous` or `asynchronous`."""
    try:
        return Api(f"http://{address}:8008").send("GET", f"/{role}", timeout=5).ok
    except requests.RequestException:
        return False

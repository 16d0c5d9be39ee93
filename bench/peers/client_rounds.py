"""Times the real clients. The stores take turns, and each turn starts an empty store."""

import time
from pathlib import Path

import probes
from clients import AwsCli, Client, DuckDb, Restic, Workspace
from driver import LoadFailed
from loads import MIB
from results import ClientSample, Results
from rounds import SETUP_ERRORS, Plan, note, running, temporary_folder, turns
from signed import S3Endpoint
from stores import Store


def record_failure(results: Results, key: str, error: Exception) -> None:
    results.errors[key] = str(error)
    note(f"{key} failed: {error}")


def install_clients(results: Results) -> list[Client]:
    """Returns the clients that could be installed."""
    installed: list[Client] = []
    for client in AwsCli(), Restic(), DuckDb():
        try:
            client.install()
            installed.append(client)
        except SETUP_ERRORS as error:
            record_failure(results, client.name, error)
    return installed


def run_turn(plan: Plan, client: Client, source: Path, store: Store, round_name: str) -> list[ClientSample]:
    """An upload counts only if the download that follows it is correct."""
    sizes = [path.stat().st_size for path in source.rglob("*") if path.is_file()]
    data, samples = f"{len(sizes):,} files, {sum(sizes) / MIB:,.0f} MiB", []
    with running(plan, store, https=False) as driver, temporary_folder(plan) as home:
        driver.write_first_object()
        workspace = Workspace(source, home, S3Endpoint.read(driver.folder))
        for task in client.tasks(workspace):
            probes.evict(driver.folder)
            usage, started = probes.Usage(driver.pids), time.monotonic()
            output = workspace.run(task.command)
            seconds, cpu = time.monotonic() - started, usage.cpu_seconds()
            workspace.verify(task, output)
            note(f"{store.server.name}: {client.name}, {task.name}: {seconds:.2f} s, CPU {cpu:.2f} s")
            samples.append(ClientSample(store.key, f"{client.name}, {task.name}", data, round_name, seconds, cpu))
    return samples


def run(plan: Plan, clients: list[Client], scale: float, results: Results) -> None:
    for client in clients:
        with temporary_folder(plan) as source:
            try:
                client.create_data(source, scale)
            except SETUP_ERRORS as error:
                record_failure(results, client.name, error)
                continue
            for round_name, stores in turns(plan):
                for store in (store for store in stores if store.serves_clients):
                    try:
                        results.clients += run_turn(plan, client, source, store, round_name)
                    except (*SETUP_ERRORS, LoadFailed) as error:
                        record_failure(results, f"{store.key}, {client.name}", error)

"""Lets Kodiak's volume service use the storage that OpenStack Cinder has a driver for, through cinderlib.

It is a child process that speaks JSON, a line each. The first line it reads opens the storage:

    {"backend": {Cinder's options, with "volume_driver"}, "state": "/path/of/its/database"}

It answers {"ready": true}, or {"error": TEXT} and ends. Each line after that is {"id": N, "op": NAME, ...},
answered by {"id": N, "ok": VALUE} or {"id": N, "error": TEXT, "missing": whether a volume is not there}.
It ends when its input does. Sizes are in GiB. Every op may be asked for again, as its answer may have been lost:

    create {name, size}      makes a volume, unless there is one of the name
    copy {from, to, size}    makes "to", of at least the size, with the bytes of "from", in place of any that is there
    resize {name, size}      makes a volume larger, unless it is
    delete {name}            deletes a volume and its connections, if it is there
    connect {name}           {"type", "data"} as the driver says them, and the "initiator" that iSCSI has to name
    disconnect {name}        takes that back
    list {}                  [[name, size], ...]
    room {}                  {"total", "free"}, each null if the driver does not know
"""
import json
import logging
import os
import socket
import sys
import uuid

LOG = logging.getLogger("kodiak")
PART = "part-"


class Missing(Exception):
    """There is no volume of the name."""


def find(backend, name):
    """The volume of the name, or None."""
    return next(iter(backend.volumes_filtered(volume_name=name)), None)


def get(backend, name):
    """The volume of the name, which has to be there."""
    volume = find(backend, name)
    if volume is None:
        raise Missing(f"there is no volume {name}")
    return volume


def drop(volume):
    """Deletes a volume and its connections."""
    for connection in list(volume.connections):
        connection.disconnect()
    volume.delete()


def make(backend, name, size, source=None):
    """Makes a volume in the place of any that has the name."""
    # The database knows a volume before the storage has it, so that none is forgotten if this process is killed.
    part = cinderlib.Volume(backend, name=f"{PART}{uuid.uuid4()}", size=size, status="creating")
    if source:
        # Not clone(), which lets the new volume inherit where and how the old one is connected.
        part._ovo.update({"size": source.size, "host": source.host, "source_volid": source.id})
    part.save()
    try:
        if source:
            part._ovo.update(backend.driver.create_cloned_volume(part._ovo, source._ovo) or {})
            part._ovo.status = "available"
            part.save()
        else:
            part.create()
        if part.size < size:
            part.extend(size)
        old = find(backend, name)
        if old:
            drop(old)
        part._ovo.display_name = name
        part.save()
    except Exception:
        try:
            drop(part)
        except Exception:
            LOG.exception("failed to delete %s; will retry at the next start", part.name)
        raise


def create(backend, request):
    if not find(backend, request["name"]):
        make(backend, request["name"], request["size"])


def copy(backend, request):
    make(backend, request["to"], request["size"], get(backend, request["from"]))


def resize(backend, request):
    volume = get(backend, request["name"])
    if volume.size < request["size"]:
        volume.extend(request["size"])


def delete(backend, request):
    volume = find(backend, request["name"])
    if volume:
        drop(volume)


def connect(backend, request):
    volume = get(backend, request["name"])
    # QEMU is the initiator, not this host's kernel, whose names and tools may not even be there.
    host = socket.gethostname()
    connector = {
        "host": host, "ip": cfg.CONF.my_ip, "initiator": f"iqn.2008-11.org.linux-kvm:{host}",
        "multipath": False, "platform": os.uname().machine, "os_type": sys.platform, "do_local_attach": False,
    }
    connection = volume.connections[0] if volume.connections else volume.connect(connector)
    return {
        "type": connection.conn_info["driver_volume_type"], "data": connection.conn_info["data"],
        "initiator": connection.connector_info["initiator"],
    }


def disconnect(backend, request):
    for connection in list(get(backend, request["name"]).connections):
        connection.disconnect()


def list_volumes(backend, _request):
    return [[volume.name, volume.size] for volume in backend.volumes_filtered() if not volume.name.startswith(PART)]


def room(backend, _request):
    # cinderlib makes volumes in the first pool.
    pool = backend.stats(refresh=True)["pools"][0]
    sizes = {"total": pool.get("total_capacity_gb"), "free": pool.get("free_capacity_gb")}
    return {key: float(size) if isinstance(size, (int, float)) else None for key, size in sizes.items()}


OPS = {
    "create": create, "copy": copy, "resize": resize, "delete": delete, "connect": connect,
    "disconnect": disconnect, "list": list_volumes, "room": room,
}


def start(backend, state):
    """Opens the storage, and clears what a killed process left half made."""
    folder = os.path.dirname(os.path.abspath(state))
    cinderlib.setup(
        persistence_config={"storage": "db", "connection": f"sqlite:///{os.path.abspath(state)}"},
        file_locks_path=folder, state_path=folder, disable_logs=False, host="kodiak",
    )
    # The database finds volumes by the backend's name, which must not change with the options.
    backend = cinderlib.Backend(**{**backend, "volume_backend_name": "kodiak"})
    for volume in backend.volumes_filtered():
        try:
            if volume.name.startswith(PART):
                drop(volume)
            elif volume.connections:
                # A driver that serves volumes from this host may have to begin anew.
                changes = backend.driver.ensure_export(cinderlib.objects.CONTEXT, volume._ovo)
                # cinderlib cannot save a volume that is as it was.
                if changes:
                    volume._ovo.update(changes)
                    volume.save()
        except Exception:
            LOG.exception("failed to clean up or re-export %s", volume.name)
    return backend


def answer(value):
    print(json.dumps(value), file=answers, flush=True)


# The database has what arrays are logged into with.
os.umask(0o077)
# Libraries and the commands they run must neither write between the answers nor read the requests.
answers = os.fdopen(os.dup(1), "w")
requests = os.fdopen(os.dup(0))
os.dup2(2, 1)
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
try:
    # This file has the name of the package it needs.
    sys.path = [path for path in sys.path if not os.path.isfile(os.path.join(path, "cinderlib.py"))]
    import cinderlib
    from oslo_config import cfg
    opened = start(**json.loads(requests.readline()))
except Exception as error:
    LOG.exception("failed to open the storage backend")
    answer({"error": str(error) or repr(error)})
    sys.exit(1)
answer({"ready": True})
for line in requests:
    asked = json.loads(line)
    try:
        answer({"id": asked["id"], "ok": OPS[asked["op"]](opened, asked)})
    except Missing as error:
        answer({"id": asked["id"], "error": str(error), "missing": True})
    except Exception as error:
        LOG.exception("%s failed", asked["op"])
        answer({"id": asked["id"], "error": str(error) or repr(error), "missing": False})

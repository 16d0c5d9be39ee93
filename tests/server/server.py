"""An emulated Debian server with nested KVM. The test process is another computer on its LAN."""

import contextlib
import os
import shlex
import subprocess
import time
from pathlib import Path

ADDRESS = "192.168.77.10"
CLIENT = "192.168.77.1"
#: Seconds that any step may take on an emulated CPU.
TIMEOUT = 900
#: QEMU emulates AMD's SVM, which is enough for KVM. A richer model boots much more slowly.
CPU = "qemu64,+svm,+npt,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq"
BOOT = "root=/dev/vda rw console=ttyS0 net.ifnames=0 mitigations=off cryptomgr.notests no_timer_check nowatchdog"
# With two emulated CPUs, the kernel can crash in KVM or while it patches its own code. So the second starts offline.
BOOT += " maxcpus=1 tsc=reliable"
SSH = ["-F", "none", "-oBatchMode=yes", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
SSH += ["-oLogLevel=ERROR", "-oConnectTimeout=60", "-oServerAliveInterval=30"]


def wait_until(what, condition):
    """Polls rarely, because each attempt costs the server seconds. Returns the first true value."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(5)
    return value


def check(*command):
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, f"{command[-1]} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


class Server:
    def __init__(self, image: Path, folder: Path, counts_instructions: bool = False):
        """With `counts_instructions`, the server's clock advances two nanoseconds for each instruction.

        Its programs then see a slow CPU of a fixed speed, so their timeouts do not depend on this computer.
        """
        assert os.environ.get("KODIAK_ISOLATED"), "run these tests with tests/server/run"
        self.key, self.console = image / "key", folder / "console.log"
        self.options = [*SSH, "-i", str(self.key)]
        self.ssh = ["ssh", *self.options, f"admin@{ADDRESS}"]
        check("ip", "tuntap", "add", "lan", "mode", "tap")
        check("ip", "address", "add", f"{CLIENT}/24", "dev", "lan")
        check("ip", "link", "set", "lan", "up")
        check("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", image / "disk", folder / "disk")
        qemu = ["qemu-system-x86_64", "-accel", "tcg,tb-size=1024", "-machine", "q35", "-cpu", CPU, "-m", "4096"]
        qemu += ["-nodefaults", "-display", "none", "-serial", f"file:{self.console}", "-device", "virtio-rng-pci"]
        qemu += ["-smp", "2", "-kernel", image / "kernel", "-initrd", image / "initrd"]
        qemu += ["-append", f"{BOOT} systemd.default_timeout_start_sec={TIMEOUT}"]
        qemu += ["-drive", f"file={folder / 'disk'},if=virtio,cache=unsafe"]
        qemu += ["-nic", "tap,ifname=lan,script=no,downscript=no,model=virtio-net-pci"]
        qemu += ["-monitor", f"unix:{folder / 'monitor'},server,nowait"]
        qemu += ["-icount", "shift=1"] if counts_instructions else []
        self.qemu = subprocess.Popen(qemu)

    def close(self):
        self.qemu.kill()
        self.qemu.wait()
        check("ip", "link", "delete", "lan")

    def run(self, script):
        """Runs shell commands as the account `admin`, and stops at the first that fails."""
        return check(*self.ssh, f"set -e\n{script}")

    def attempt(self, script):
        """The output of a command, or None if it fails."""
        command = [*self.ssh, script]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT)
        return done.stdout if done.returncode == 0 else None

    def write(self, path, text):
        self.run(f"printf %s {shlex.quote(text)} | sudo tee {path}")

    def enable_second_cpu(self):
        """Runs both emulated CPUs on one core.

        When any CPU restores its FPU state, QEMU 7.2 changes the first CPU's SVM flags without a lock.
        From another core, that can undo a concurrent change and crash the server's kernel.
        """
        core = max(os.sched_getaffinity(0))
        for thread in os.listdir(f"/proc/{self.qemu.pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), {core})
        self.write("/sys/devices/system/cpu/cpu1/online", "1")

    def disable_second_cpu(self):
        """The kernel patches its own code when the last guest or cgroup ends. See `BOOT`."""
        self.write("/sys/devices/system/cpu/cpu1/online", "0")

    def copy(self, file: Path):
        check("scp", *self.options, file, f"admin@{ADDRESS}:")

    def boot_id(self):
        assert self.qemu.poll() is None, self.console.read_text(errors="replace")[-4000:]
        return self.attempt("cat /proc/sys/kernel/random/boot_id")

    def reboot(self):
        before = self.run("cat /proc/sys/kernel/random/boot_id")
        self.attempt("sudo systemctl reboot")
        wait_until("the server has rebooted", lambda: self.boot_id() not in (None, before))

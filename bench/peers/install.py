"""What the stores are installed with: Debian's packages, PyPI, conda-forge. All of it stays in the cache."""

import os
import pathlib
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
CACHE = pathlib.Path(os.environ.get("KODIAK_CACHE", pathlib.Path.home() / ".cache/kodiak"))


class CannotInstall(Exception):
    """A store cannot be installed here; says why."""


def output_of(*command, **options):
    """What a program prints; an error with its last words where it fails."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    if done.returncode:
        said = (done.stderr.strip() or done.stdout.strip()).splitlines()[-3:]
        raise CannotInstall(f"{pathlib.Path(str(command[0])).name} failed: {' / '.join(said)}")
    return done.stdout.strip()


def packages(*names):
    """Installs Debian packages; their maintainers' scripts start no daemon where policy-rc.d forbids it."""
    output_of(ROOT / "scripts/packages", *names)


def venv(name, *requirements):
    """A Python environment with these packages; its `bin`."""
    folder = CACHE / "peers" / name
    if not (folder / "ready").exists():
        output_of(sys.executable, "-m", "venv", "--clear", folder)
        output_of(folder / "bin/pip", "install", "-q", "--disable-pip-version-check", *requirements)
        (folder / "ready").touch()
    return folder / "bin"


def conda(package: str, version: str, *others: str) -> pathlib.Path:
    """Installs a conda-forge package into an environment of its own, and returns its `bin`."""
    folder = CACHE / "peers" / f"conda-{package}-{version}"
    if not (folder / "ready").exists():
        if not shutil.which("micromamba"):
            raise CannotInstall(f"{package} comes from conda-forge, but micromamba is not on PATH. Install it as the "
                                "Mamba manual describes under 'Micromamba Installation', then run this again.")
        shutil.rmtree(folder, ignore_errors=True)
        output_of("micromamba", "create", "--yes", "--quiet", "--root-prefix", CACHE / "peers" / "micromamba",
                  "--prefix", folder, "--override-channels", "--channel", "conda-forge", f"{package}={version}",
                  *others)
        (folder / "ready").touch()
    return folder / "bin"

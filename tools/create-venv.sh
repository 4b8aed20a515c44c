#!/bin/sh
# Creates a virtual environment with pip, unless it exists. Usage: create-venv.sh PYTHON FOLDER
set -eu
python=$1
venv=$2
[ -x "$venv/bin/pip" ] && [ -x "$venv/bin/python" ] && exit 0

fail() {
    echo "error: $1" >&2
    exit 2
}

command -v "$python" >/dev/null 2>&1 || fail "$python is not here; install Python 3.11, 3.12 or 3.13, or run make PYTHON=/path/to/python3"
"$python" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))' ||
    fail "$("$python" --version) is not supported; run make PYTHON=python3.11 (or 3.12, 3.13)"
[ "$("$python" -c 'import platform; print(platform.system(), platform.machine())')" != "Darwin x86_64" ] ||
    fail "PyTorch has no current build for Intel Macs; use Linux, or a Mac with Apple silicon and a Python for arm64"

"$python" -c 'import ensurepip' 2>/dev/null && exec "$python" -m venv "$venv"

# Debian and Ubuntu keep ensurepip in a package that only root can install. Any other installer can stand in for it.
if "$python" -m pip --version >/dev/null 2>&1; then
    "$python" -m venv --without-pip "$venv" && "$python" -m pip --python "$venv/bin/python" install --quiet pip && exit 0
fi
if command -v uv >/dev/null 2>&1; then
    exec uv venv --quiet --seed --allow-existing --python "$python" "$venv"
fi
package=$("$python" -c 'import sys; print(f"python3.{sys.version_info.minor}-venv")')
if command -v apt-get >/dev/null 2>&1 && [ "$(id -u)" = 0 ]; then
    echo "installing $package"
    apt-get update -qq && apt-get install -y -qq --no-install-recommends "$package" >/dev/null
    exec "$python" -m venv "$venv"
fi
fail "$python has neither ensurepip nor a working pip; install uv, which needs no root, or run: sudo apt-get install $package"

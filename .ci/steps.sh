# What the scripts in .ci share: their tools, their environments, and the report of their steps.
# shellcheck shell=bash
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export PIP_DISABLE_PIP_VERSION_CHECK=1 PYTHONUNBUFFERED=1 CI="${CI:-true}"
unset PYTHONDONTWRITEBYTECODE

work=$(mktemp -d)
chmod 755 "$work" # Root's PostgreSQL servers run as nobody.
trap 'rm -rf "$work"' EXIT
PATH=$PATH:$work/uv/bin:$work/usr/bin
touch "$work/report"

in_gate="not long and not nightly"
explorer=tests/store/rules/exploration/test_invariants.py

# choose STEPS [NAME...]: run only the named ones of a script's steps, or all of them if none is named.
# With --list, print the steps as JSON for the hosted workflow, and exit.
choose() {
    local name
    chosen=$1
    [ "${2-}" != --list ] || { echo "[\"${1// /\", \"}\"]"; exit; }
    for name in "${@:2}"; do
        is_chosen "$name" || { echo "there is no step '$name': choose from ${1// /, }" >&2; exit 2; }
    done
    [ $# = 1 ] || chosen=${*:2}
}

# is_chosen NAME...: whether any of these steps is to run.
is_chosen() {
    local name
    for name; do
        [[ " $chosen " != *" $name "* ]] || return 0
    done
    return 1
}

# step NAME COMMAND...: run it if it is chosen. A failure stops no other step, so that one run shows them all.
# Steps may run side by side, so each prints its output when it has ended.
step() {
    local began=$SECONDS outcome=ok
    is_chosen "$1" || return 0
    ("${@:2}") >"$work/$1.log" 2>&1 & # In an `if` or before `||`, bash would ignore `set -e` inside it.
    wait $! || outcome=FAILED
    printf '\n== %s\n%s\n' "$1" "$(cat "$work/$1.log")"
    printf '%-16s %-6s %5d s\n' "$1" "$outcome" $((SECONDS - began)) >>"$work/report"
}

report() {
    printf '\n== steps\n%s\n%-23s %5d s\n' "$(cat "$work/report")" "all" "$SECONDS"
    ! grep -q FAILED "$work/report"
}

# use_pins: from here on, no new release of a package changes what is installed. The date holds for the step
# that chooses the oldest versions.
pins=()
use_pins() {
    pins=(--constraint "$PWD/.ci/constraints.txt")
    UV_EXCLUDE_NEWER=$(sed -n 's/^# released before: //p' .ci/constraints.txt)
    export UV_EXCLUDE_NEWER
}

install_uv() {
    python3 -m venv --without-pip "$work/uv"
    python3 -m pip --python "$work/uv/bin/python" install --quiet ${pins[@]+"${pins[@]}"} uv # macOS's bash needs the "+".
}

# from_debian PACKAGE...: install these, and apt's lists if it has none. Without root, do that yourself.
from_debian() {
    local package missing=()
    command -v apt-get >/dev/null || return 0
    for package; do
        dpkg -s "$package" >/dev/null 2>&1 || missing+=("$package")
    done
    if [ "$(id -u)" = 0 ] && { [ ${#missing[@]} -gt 0 ] || ! apt-cache show prometheus >/dev/null 2>&1; }; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}" >/dev/null
    fi
}

# What the whole suite needs: a connection pooler, network namespaces as three hosts, a browser, strace to
# count syncs, a broker for Celery and RQ, systemd to check a unit file, and curl for the manual.
install_tools() {
    command -v apt-get >/dev/null || return 0
    from_debian pgbouncer iproute2 util-linux chromium strace redis-server systemd curl
    # promtool tries the alerts of the deployment page. Its package would start a server, so it is only unpacked.
    command -v promtool >/dev/null || (cd "$work" && apt-get download -qq prometheus && dpkg -x prometheus_*.deb .)
}

# from_conda NAME PACKAGE: install a program from conda-forge into $work/NAME, once.
from_conda() {
    command -v micromamba >/dev/null || { echo "needs micromamba, to install $2"; return 1; }
    [ -d "$work/$1" ] || micromamba create --yes --quiet --no-pyc --prefix "$work/$1" --channel conda-forge "$2"
}

# environment NAME [OPTION OF UV]: conda-forge's Pythons are optimised, and pyenv's take half as long again.
environment() {
    [ ! -d "$work/$1" ] || return 0
    from_conda python python=3.15
    uv venv --quiet --seed --python "$work/python/bin/python" "$work/$1" # Tests of old builds call pip.
    uv pip install --quiet --python "$work/$1" "${@:2}" -e ".[dev]"
}

# lint_python ENVIRONMENT_FOLDER
lint_python() {
    "$1/bin/ruff" check .
    "$1/bin/ruff" format --check .
    nice -n 19 "$1/bin/mypy"
}

# lane NAME ENVIRONMENT MARKERS ARGUMENTS...: a run of pytest, in which an unlisted skip fails.
lane() {
    step "$1" env EFFECTLOG_TEST_LANE="$1" "$work/$2/bin/python" -m pytest -q -p no:cacheprovider -m "${@:3}"
}

# The commands stand in the README between these markers, so that what is tested is what is written.
command_after() {
    awk -v marker="<!-- ci: $1 -->" '$0 == marker {found = 1; next} found && /^```/ {if (inside) exit; inside = 1; next} inside' README.md
}

# enter_sdist NAME: README's commands run there. It has no history, and a contributor's .venv stays.
enter_sdist() {
    uv build --quiet --sdist --out-dir "$work/$1"
    tar -xf "$work/$1"/*.tar.gz -C "$work/$1" --strip-components=1
    cd "$work/$1"
}

# Shared preamble of the scripts that test Roster with other software. Their first argument is the `roster` binary.
#
# Sets `root`, `here` (the script's directory), `roster` and `work` (a temporary directory). Processes that a script
# starts are killed when it exits. Tools are installed once, in the directory roster-tests of the user's cache. If a
# tool is missing, the script exits with 77, as in automake.

me=$(basename "$0")
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
tools=${XDG_CACHE_HOME:-~/.cache}/roster-tests
mkdir -p "$tools"

roster=${1:-}
if [[ -n $roster ]]; then
    [[ -x $roster ]] || { echo "$me: $roster is not an executable; build it with: cargo build" >&2; exit 2; }
    roster=$(realpath "$roster")
fi

work=$(mktemp -d)
# Maven exits before the JVM's optimizing compiler would pay off.
export MAVEN_OPTS="-XX:+UseSerialGC -XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}"

finish() {
    kill $(jobs -p) 2>/dev/null || true
    wait || true
    rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' HUP INT TERM

# Runs a command in the background and waits for it, so that a signal to the script stops it immediately.
interruptible() {
    "$@" &
    wait $!
}

cannot_run() {
    echo "$me: $1" >&2
    exit 77
}

needs_roster() {
    [[ -n $roster ]] || { echo "$me: pass the binary to test: $me target/debug/roster" >&2; exit 2; }
}

# needs COMMAND...: exits unless all of these commands are on the PATH.
needs() {
    local tool
    for tool; do
        command -v "$tool" >/dev/null || cannot_run "$tool is not on the PATH; install it"
    done
}

# Runs a command under the lock that keeps other scripts from installing tools at the same time.
alone() {
    flock --close "$tools/lock" "$@"
}

# needs_from_debian COMMAND=PACKAGE...: as root on Debian, installs the packages of the commands that are missing.
needs_from_debian() {
    local wanted missing=()
    for wanted; do
        command -v "${wanted%=*}" >/dev/null || missing+=("${wanted#*=}")
    done
    if ((${#missing[@]})) && [[ $(id -u) == 0 ]] && command -v apt-get >/dev/null; then
        # RUNLEVEL=1 keeps the packages from starting servers.
        RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive alone sh -c \
            'apt-get update -qq && apt-get install -y -qq --no-install-recommends "$@"' - "${missing[@]}" >/dev/null || true
    fi
    needs "${@%=*}"
}

# needs_from_conda PACKAGE=VERSION...: puts these packages of conda-forge on the PATH.
needs_from_conda() {
    local prefix=$tools/$(IFS=+ && echo "${*//=/-}")
    if [[ ! -e $prefix/installed ]]; then
        needs micromamba
        alone sh -c '[ -e "$0/installed" ] || { rm -rf "$0" &&
            micromamba create --yes --quiet --prefix "$0" --channel conda-forge "$@" && touch "$0/installed"; }' \
            "$prefix" "$@" >/dev/null || cannot_run "micromamba cannot install $* from conda-forge"
    fi
    PATH=$prefix/bin:$PATH
}

# create_python DIRECTORY ARGUMENT...: creates a virtual environment in DIRECTORY/venv, runs `pip install` with the arguments in
# it, and sets `python`. PYTHON selects the interpreter (default: python3).
create_python() {
    local venv=$1/venv interpreter=${PYTHON:-python3} version=0.14.1
    local uv=$tools/uv-$version/bin/uv
    shift
    needs "$interpreter"
    python=$venv/bin/python
    [[ -x $uv ]] || alone sh -c '[ -x "$1/bin/uv" ] || { "$0" -m venv "$1" &&
        "$1/bin/pip" install --quiet --disable-pip-version-check "$2"; }' "$interpreter" "${uv%/bin/uv}" "uv==$version" || true
    # uv takes a fraction of pip's time. It does not read pip's settings, so it may not reach the packages.
    export UV_CACHE_DIR=$tools/wheels
    if ! { "$uv" venv --quiet --python "$(command -v "$interpreter")" "$venv" && "$uv" pip install --quiet --python "$python" "$@"; }; then
        "$interpreter" -m venv --clear "$venv"
        "$python" -m pip install --quiet --disable-pip-version-check --no-compile "$@"
    fi
    # Python compiles only the modules that the tests import, and keeps them out of the repository.
    export PYTHONPYCACHEPREFIX=$work/bytecode
    unset PYTHONDONTWRITEBYTECODE
}

# copy_of_repository DIRECTORY: copies the files that git does not ignore, including uncommitted changes.
copy_of_repository() {
    git -C "$root" ls-files -z --cached --others --exclude-standard |
        tar --create --directory "$root" --ignore-failed-read --null --files-from - | tar --extract --directory "$1"
}

# Runs Python with cluster.py, which starts nodes, on its import path.
run_python() {
    ROSTER=$roster TMPDIR=$work PYTHONPATH=$root/cluster-tests/common:${PYTHONPATH:-} interruptible "$python" "$@"
}

# start_cluster ARGUMENT...: starts `roster dev` on free ports, and sets `nodes` to their addresses, separated by commas.
start_cluster() {
    local log
    log=$(mktemp -p "$work")
    "$roster" dev --api-port 0 --no-agent --log warn "$@" >"$log" 2>&1 &
    # Wait until `roster dev` prints the addresses, which it does when all nodes are ready, or until it exits.
    until grep -q 'Stop with Ctrl-C' "$log"; do
        kill -0 $! 2>/dev/null || { echo "$me: roster dev exited:" >&2; cat "$log" >&2; exit 1; }
        sleep 0.1
    done
    nodes=$(sed -n 's|^ *node [0-9]* *http://\([^ ]*\) .*|\1|p' "$log" | paste -sd ,)
}

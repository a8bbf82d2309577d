# Common start of `run-tests` and `screenshots`: checks the arguments, installs Chromium and creates a Python
# environment. Sets `here`, `roster`, `work` and `python`. All started processes end with the script. Exit code 77:
# Chromium is not available.

me=$(basename "$0")
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
roster=${1:-}
[[ -n $roster ]] || { echo "$me: name the program to test: $me target/debug/roster" >&2; exit 2; }
[[ -x $roster ]] || { echo "$me: $roster is not an executable; build it with: cargo build" >&2; exit 2; }
roster=$(cd "$(dirname "$roster")" && pwd)/$(basename "$roster")

have_chromium() {
    command -v chromium >/dev/null && command -v chromedriver >/dev/null
}

if ! have_chromium; then
    if [[ $(id -u) == 0 ]] && command -v apt-get >/dev/null; then
        {
            apt-get update -qq
            DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends chromium chromium-driver
        } >/dev/null || echo "$me: Chromium could not be installed" >&2
    fi
    have_chromium || {
        echo "$me: chromium and chromedriver are not on the PATH: install them (Debian: apt-get install chromium chromium-driver)" >&2
        exit 77
    }
fi

work=$(mktemp -d)
child=
finish() {
    # Python stops the cluster and the browser when it gets SIGTERM.
    if [[ -n $child ]]; then
        kill "$child" 2>/dev/null || true
        wait "$child" 2>/dev/null || true
    fi
    rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' HUP INT TERM

source "$here/../python.sh"
create_python "$work" -r "$here/requirements.txt"

# Runs Python in the background, so that the shell can handle signals.
run_python() {
    local status=0
    ROSTER=$roster TMPDIR=$work "$python" "$@" &
    child=$!
    wait "$child" || status=$?
    child=
    return "$status"
}

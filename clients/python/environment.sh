# Common start of `run-tests` here and in ../openstack: checks the argument, creates a Python environment, installs the
# package `here` with its tests, and starts a cluster if there is a program. Sets `work` and `python`, and exports
# ROSTER_BINARY and ROSTER_ENDPOINT. All started processes end with the script.

roster=${1:-}
if [[ -n $roster ]]; then
    [[ -x $roster ]] || { echo "run-tests: $roster is not an executable; build it with: cargo build --release" >&2; exit 2; }
    roster=$(cd "$(dirname "$roster")" && pwd)/$(basename "$roster")
fi

work=$(mktemp -d)
cluster=
finish() {
    if [[ -n $cluster ]]; then
        kill "$cluster" 2>/dev/null || true
        wait "$cluster" 2>/dev/null || true
    fi
    rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' HUP INT TERM

# Builds from copies in the same folder structure, so that no build files are left in the repository.
mkdir "$work/clients"
cp -R "$here/../python" "$here/../openstack" "$work/clients"
source "$here/../../cluster-tests/python.sh"
packages=("$work/clients/$(basename "$here")[test]")
# roster-openstack needs roster-client, which is not on a package index.
[[ $here == */python ]] || packages+=("$work/clients/python")
create_python "$work" "${packages[@]}"

if [[ -n $roster ]]; then
    # The election timeout is long enough that a busy machine causes no elections.
    ROSTER_ELECTION_TIMEOUT=1s "$roster" dev --api-port 0 --peer-port 0 --data-dir "$work/data" --log warn >"$work/roster.log" 2>&1 &
    cluster=$!
    # `roster dev` prints the addresses when all nodes are ready, or ends.
    until grep -q 'Stop with Ctrl-C' "$work/roster.log"; do
        kill -0 "$cluster" 2>/dev/null || { echo "run-tests: roster dev exited:" >&2; cat "$work/roster.log" >&2; exit 1; }
        sleep 0.1
    done
    ROSTER_ENDPOINT=$(sed -n 's|^ *node [0-9]* *http://\([^ ]*\) .*|\1|p' "$work/roster.log" | paste -sd ,)
    export ROSTER_ENDPOINT ROSTER_BINARY=$roster
fi

# Common start of `run-tests` here and in ../openstack: creates a Python environment, installs the package `here` with
# its tests, and starts a cluster if there is a binary. Exports ROSTER_BINARY and ROSTER_ENDPOINT.

source "$(dirname "${BASH_SOURCE[0]}")/../../cluster-tests/common/suite.sh"

# Builds from copies in the same directory structure, so that no build files are left in the repository.
mkdir "$work/clients"
cp -R "$here/../python" "$here/../openstack" "$work/clients"
packages=("$work/clients/$(basename "$here")[test]")
# roster-openstack needs roster-client, which is not on a package index.
[[ $here == */python ]] || packages+=("$work/clients/python")
create_python "$work" "${packages[@]}"

if [[ -n $roster ]]; then
    # The election timeout is long enough that a busy machine causes no elections.
    ROSTER_ELECTION_TIMEOUT=1s start_cluster
    export ROSTER_ENDPOINT=$nodes ROSTER_BINARY=$roster
fi

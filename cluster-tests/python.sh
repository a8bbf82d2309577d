# Creates the Python environments of all test scripts.

# create_python FOLDER ARGUMENT...: creates a virtual environment in FOLDER/venv, runs `pip install` with the arguments in
# it, and sets `python`. PYTHON selects the interpreter (default: python3).
create_python() {
    local folder=$1 venv=$1/venv
    shift
    python=$venv/bin/python
    # uv takes a fraction of pip's time. It does not read pip's settings, so it may not reach the packages.
    if ! { command -v uv >/dev/null && uv venv --quiet --python "$(command -v "${PYTHON:-python3}")" "$venv" &&
        uv pip install --quiet --python "$python" "$@"; }; then
        "${PYTHON:-python3}" -m venv --clear "$venv"
        "$python" -m pip install --quiet --disable-pip-version-check --no-compile "$@"
    fi
    # Python compiles only the modules that the tests import, and keeps them out of the repository.
    export PYTHONPYCACHEPREFIX=$folder/bytecode
    unset PYTHONDONTWRITEBYTECODE
}

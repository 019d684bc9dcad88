# Prepares the environment for a build. The other scripts source this file.
# shellcheck shell=bash

# All scripts use the same target directory. By default it is outside of the working copy, so that a new clone can reuse earlier builds.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/cirrus/target}

fail() {
    echo "$(basename "$0"): $*" >&2
    exit 1
}

# Fails unless Cirrus can be built on this system. This part must also run in the old bash of macOS.
check_system() {
    local system
    system="$(uname -s) on $(uname -m)"
    case $system in
    'Linux on x86_64' | 'Linux on aarch64')
        ! getconf GNU_LIBC_VERSION >/dev/null 2>&1 || return 0
        system="$system without glibc"
        ;;
    esac
    fail "Cirrus needs Linux with glibc on x86_64 or aarch64, and this is $system. $(container_advice)"
}

container_advice() {
    cat <<'ADVICE'
To work in a container, run this in the repository, and then repeat your command there:
  docker run --rm -it --network host --shm-size 5g -v "$PWD":/cirrus -v cirrus-cache:/root/.cache -w /cirrus rust:1.100-trixie
The nodes listen on 127.0.0.1. To reach them from outside the container, enable host networking in Docker Desktop's settings.
ADVICE
}

check_system

as_root() {
    if ((EUID == 0)); then
        "$@"
    else
        command -v sudo >/dev/null || fail "run this as root, or install sudo, to: $*"
        sudo "$@"
    fi
}

# shellcheck source=scripts/setup/prerequisites.sh
source "$(dirname "${BASH_SOURCE[0]}")/prerequisites.sh"

# Whether $1 is among the other arguments.
is_among() {
    local wanted=$1 word
    for word in "${@:2}"; do
        [[ $word != "$wanted" ]] || return 0
    done
    return 1
}

# Installs the packages in the current folder's lock file, unless they are there.
install_node_modules() {
    # npm writes the second file last, so it is also missing after an installation that was interrupted.
    [[ package-lock.json -nt node_modules/.package-lock.json ]] || return 0
    # By default, Debian's npm 9.2 copies a local dependency instead of linking it, and then refuses our lock files.
    npm ci --ignore-scripts --prefer-offline --install-links=false --no-audit --loglevel=error
}

# Makes cargo link a RocksDB for development: a ready library if there is one, and otherwise our own.
# A ROCKSDB_LIB_DIR that is set already stays, unless CIRRUS_COMPILE_ROCKSDB=1 asks for our own.
use_any_rocksdb() {
    if [[ -n ${CIRRUS_COMPILE_ROCKSDB:-} ]]; then
        use_own_rocksdb
    elif [[ -z ${ROCKSDB_LIB_DIR:-} ]]; then
        ROCKSDB_LIB_DIR=$(scripts/setup/fetch-rocksdb) || use_own_rocksdb
        export ROCKSDB_LIB_DIR
    fi
}

# Makes cargo link the RocksDB that scripts/setup/build-rocksdb compiles. If this library is missing, starts to compile it in the background.
# Cargo needs it only to link programs, and can compile the Rust libraries in the meantime.
use_own_rocksdb() {
    [[ -z ${rocksdb_job:-} ]] || return 0
    ROCKSDB_LIB_DIR=$(scripts/setup/build-rocksdb --where) || fail "RocksDB cannot be compiled"
    export ROCKSDB_LIB_DIR
    [[ ! -f $ROCKSDB_LIB_DIR/librocksdb.a ]] || return 0
    # The compilers run in their own process group, so that the loop below can stop them when this script ends, even if the script is
    # killed. They have a low priority: our crates wait for each other, and RocksDB then uses the processors that would be idle.
    set -m
    nice -n 19 scripts/setup/build-rocksdb >/dev/null </dev/null &
    rocksdb_job=$!
    set +m
    (
        trap '' INT TERM HUP
        while kill -0 $$ && kill -0 "$rocksdb_job"; do sleep 1; done
        kill -- "-$rocksdb_job"
    ) &>/dev/null &
}

await_rocksdb() {
    [[ -n ${rocksdb_job:-} ]] || return 0
    wait "$rocksdb_job" || fail "RocksDB does not compile"
    rocksdb_job=
}

# Like use_any_rocksdb, but returns only when the library is there.
require_any_rocksdb() {
    use_any_rocksdb
    await_rocksdb >&2
}

# Builds a program. $1 is its name, and the other arguments are options for cargo, which must select packages.
build_program() {
    local name=$1
    shift
    if [[ -n ${rocksdb_job:-} ]]; then
        with_progress cargo build "$@" --lib || return
        await_rocksdb
    fi
    with_progress cargo build "$@" --bin "$name"
}

# Builds a program with the profile `dev`. Cargo chooses the features of dependencies for the selected packages, and compiles a dependency
# and all that use it again for each choice. So every build with this profile selects the whole workspace.
# cargo-hakari would align the features, too, but the release binary and the wheel would then depend on its list.
build_dev() {
    use_any_rocksdb
    [[ $1 != cirrus ]] || build_console_if_possible
    build_program "$1" --workspace
}

# A node works without its console, so a development build neither installs Node.js, nor fails for lack of it.
build_console_if_possible() {
    local problem
    problem=$(problem_with node)
    if [[ -n $problem ]]; then
        echo "The web console is not built; all else works without it. For the console, $problem" >&2
    elif ! scripts/setup/build-console; then
        echo "The web console is not built, because of the error above; all else works without it." >&2
    fi
}

# Prints a range of minutes for work that takes $1 minutes of processor time on a slow machine. A fast one needs a third of that. Our
# crates wait for each other, so more than six processors gain little.
estimated_minutes() {
    local processors slow
    processors=$(nproc)
    ((processors <= 6)) || processors=6
    slow=$(($1 / processors + 1))
    echo "$((slow / 3 + 1)) to $slow minutes"
}

# Says how long the first build of the binary takes, if that is still to come.
announce_first_build() {
    [[ ! -e $CARGO_TARGET_DIR/debug/cirrus ]] || return 0
    echo "The first build takes about $(estimated_minutes 50) with this machine's processors. Later runs reuse it." >&2
}

# Builds the binary for deployment and benchmarks, and sets `release_binary` to its path. Do not call this in a command substitution: a
# failed build would not stop the script there, and the script would use an older binary.
build_release() {
    echo "Optimising everything as one program, which takes minutes" >&2
    # This overrides a ROCKSDB_LIB_DIR from the developer's shell, which may name a library for development.
    use_own_rocksdb
    scripts/setup/build-console || return
    # The two libraries are named so that they compile while RocksDB does.
    build_program cirrus --release -p cirrus -p cirrus-cli -p cirrus-server
    # shellcheck disable=SC2034  # Read by the scripts that source this.
    release_binary=$CARGO_TARGET_DIR/release/cirrus
}

# Runs a command, such as cargo, that shows its own progress on a terminal. Without a terminal, this prints a line every minute.
with_progress() {
    if [[ -t 2 ]]; then
        "$@"
        return
    fi
    local started=$SECONDS status=0 ticker
    (
        pause=
        trap 'kill $pause 2>/dev/null; exit 0' TERM
        # The loop ends with the script, even if the script is killed.
        while kill -0 $$ 2>/dev/null; do
            sleep 60 &
            pause=$!
            wait "$pause"
            echo "    … still at it after $(((SECONDS - started) / 60)) min: $*" >&2
        done
    ) >/dev/null &
    ticker=$!
    "$@" || status=$?
    kill "$ticker" 2>/dev/null || true
    wait "$ticker" 2>/dev/null || true
    return "$status"
}

# Gives the program `cirrus` the name $2 in the copy of the source in $1. Its package keeps its name, which Cargo.lock has.
rename_binary() {
    sed -i -E "/^default-run = /s/\"cirrus\"/\"$2\"/; /^\[\[bin\]\]/,/^\$/s/^name = \"cirrus\"/name = \"$2\"/" "$1"/crates/*/Cargo.toml
}

# Prints the commit that CHANGELOG.md names for version $1, or for the last release if $1 is empty.
release_commit() {
    local commit
    commit=$(sed -n "s/^## \[${1:-.*}\] .*(commit \([0-9a-f]*\))\$/\1/p" CHANGELOG.md | head -n 1)
    [[ -n $commit ]] || fail "CHANGELOG.md names no commit for ${1:-any release}"
    echo "$commit"
}

# Fetches the commit $1 if it is missing, as in a shallow clone.
require_commit() {
    git cat-file -e "$1" 2>/dev/null || git fetch --quiet origin "$1" || fail "this repository lacks commit $1"
}

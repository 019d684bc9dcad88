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
  docker run --rm -it --shm-size 5g -v "$PWD":/cirrus -v cirrus-cache:/root/.cache -w /cirrus rust:1.95-trixie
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

has_cpp_compiler() {
    command -v c++ >/dev/null
}

# Whether libclang is installed with its own headers. The build needs it to generate RocksDB's Rust bindings.
has_libclang() {
    [[ -n ${LIBCLANG_PATH:-} ]] || {
        compgen -G '/usr/lib/llvm-*/lib/libclang*.so*' >/dev/null &&
            compgen -G '/usr/lib/llvm-*/lib/clang/*/include/stddef.h' >/dev/null
    }
}

has_python_venv() {
    python3 -c 'import ensurepip, venv' 2>/dev/null
}

# Installs the Debian packages that the arguments name, if there are any.
install_packages() {
    (($#)) || return 0
    command -v apt-get >/dev/null ||
        fail "this system has no apt-get; install what Debian calls $* and try again. $(container_advice)"
    echo "Installing $*" >&2
    as_root apt-get update -qq >&2
    as_root env DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends ca-certificates "$@" >&2
}

# Installs the programs and libraries that a build needs. The argument "package" adds those for making packages, and "test" adds those for
# the tests. "python" only installs those for the Python package, which does not contain RocksDB. "cost" adds Valgrind, and
# "containers" what scripts/ci/check-containers needs. "node" only installs Node.js, and "typescript" also the browser for its tests.
install_missing() {
    local packages=()
    if [[ ${1:-} == node || ${1:-} == typescript ]]; then
        command -v node >/dev/null || packages+=(nodejs)
        command -v npm >/dev/null || packages+=(npm)
        [[ $1 == node ]] || command -v chromium >/dev/null || packages+=(chromium)
    else
        has_cpp_compiler || packages+=(g++)
        [[ ${1:-} == python ]] || has_libclang || packages+=(libclang-dev)
    fi
    if [[ ${1:-} == containers ]]; then
        PATH=$PATH:/usr/sbin command -v ip >/dev/null || packages+=(iproute2)
        command -v openssl >/dev/null || packages+=(openssl)
    fi
    if [[ ${1:-} == test || ${1:-} == package || ${1:-} == containers ]]; then
        command -v python3 >/dev/null || packages+=(python3)
        command -v dpkg-shlibdeps >/dev/null || packages+=(dpkg-dev)
    fi
    if [[ ${1:-} == test || ${1:-} == python ]]; then
        has_python_venv || packages+=(python3 python3-venv)
    fi
    if [[ ${1:-} == test || ${1:-} == containers ]]; then
        command -v curl >/dev/null || packages+=(curl)
    fi
    if [[ ${1:-} == test ]]; then
        command -v shellcheck >/dev/null || packages+=(shellcheck)
    fi
    if [[ ${1:-} == cost ]]; then
        command -v valgrind >/dev/null || packages+=(valgrind)
    fi
    install_packages "${packages[@]}"
    [[ ${1:-} != node && ${1:-} != typescript ]] || return 0

    # If the toolchain was installed for this user only, it may not be in a script's PATH.
    command -v cargo >/dev/null || PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
    if ! command -v cargo >/dev/null; then
        command -v curl >/dev/null || { as_root apt-get update -qq && as_root apt-get install -y -qq curl ca-certificates; } >&2
        echo "Installing Rust for this user, with rustup" >&2
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs |
            sh -s -- -y --no-modify-path --profile minimal --default-toolchain none >&2 ||
            fail "Rust could not be installed; see https://rustup.rs"
        PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
    fi
    # With rustup, this command installs the pinned toolchain if it is missing.
    cargo --version >&2
    if [[ ${1:-} == test ]] && ! { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; then
        command -v rustup >/dev/null || fail "this Rust toolchain lacks rustfmt or clippy"
        rustup component add rustfmt clippy >&2
    fi
    if [[ ${1:-} == test ]] && ! cargo nextest --version >/dev/null 2>&1; then
        echo "Installing cargo-nextest, which takes minutes" >&2
        with_progress cargo install --quiet --locked cargo-nextest --version 0.9.143 >&2
    fi
}

# Installs the packages in the current folder's lock file, unless they are there.
install_node_modules() {
    # npm writes the second file last, so it is also missing after an installation that was interrupted.
    [[ ! package-lock.json -nt node_modules/.package-lock.json ]] || npm ci --ignore-scripts --prefer-offline --loglevel=error
}

# Makes cargo link a RocksDB for development: a ready library if there is one, and otherwise our own (docs/decisions/0085).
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
    [[ $name != cirrus ]] || scripts/setup/build-console || return
    if [[ -n ${rocksdb_job:-} ]]; then
        with_progress cargo build "$@" --lib || return
        await_rocksdb
    fi
    with_progress cargo build "$@" --bin "$name"
}

# Builds a program with the profile `dev`. Cargo chooses the features of dependencies for the selected packages, and compiles a dependency
# and all that use it again for each choice. So every build with this profile selects the whole workspace (docs/decisions/0054).
build_dev() {
    use_any_rocksdb
    build_program "$1" --workspace
}

# Builds the binary for deployment and benchmarks, and sets `release_binary` to its path. Do not call this in a command substitution: a
# failed build would not stop the script there, and the script would use an older binary.
build_release() {
    echo "Optimising everything as one program, which takes minutes" >&2
    # This overrides a ROCKSDB_LIB_DIR from the developer's shell, which may name a library for development.
    use_own_rocksdb
    build_program cirrus --release -p cirrus-cli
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

# Prints the commit of the last release, which CHANGELOG.md names.
last_release_commit() {
    local commit
    commit=$(sed -n 's/^## .*(commit \([0-9a-f]*\))$/\1/p' CHANGELOG.md | head -n 1)
    [[ -n $commit ]] || fail "CHANGELOG.md names no release commit"
    echo "$commit"
}

# Fetches the commit $1 if it is missing, as in a shallow clone.
require_commit() {
    git cat-file -e "$1" 2>/dev/null || git fetch --quiet origin "$1" || fail "this repository lacks commit $1"
}

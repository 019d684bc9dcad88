# Finds, checks and installs the programs that builds and tests need. build-environment.sh sources this file.
# Programs such as Node.js are not downloaded from their makers: we would have to track checksums, and run what no administrator has chosen.
# shellcheck shell=bash

# The packages of each prerequisite. One without a row is a command whose package has the same name.
PACKAGES='
name            apt-get               dnf          zypper                      pacman
c++             g++                   gcc-c++      gcc-c++                     gcc
libclang        libclang-dev          clang-devel  clang-devel                 clang
python          python3,python3-venv  python3      python3                     python
venv            python3,python3-venv  python3      python3                     python
sqlite3         sqlite3               sqlite       sqlite3                     sqlite
ip              iproute2              iproute      iproute2                    iproute2
shellcheck      shellcheck            ShellCheck   ShellCheck                  shellcheck
dpkg-shlibdeps  dpkg-dev              dpkg-dev     dpkg                        dpkg
'

# --- Checks.

has_command() {
    command -v "$1" >/dev/null
}

# Whether version $1 is at least version $2.
is_at_least() {
    printf '%s\n' "$2" "$1" | sort --version-sort --check=quiet
}

# Whether libclang is installed with its own headers. The build needs both to generate RocksDB's Rust bindings.
has_libclang() {
    [[ -z ${LIBCLANG_PATH:-} ]] || return 0
    local folder
    for folder in /usr/lib{,64} /usr/local/lib{,64} /usr/lib{,64}/llvm*/lib{,64} $(llvm-config --libdir 2>/dev/null); do
        compgen -G "$folder/libclang.so*" >/dev/null || compgen -G "$folder/libclang-[0-9]*.so*" >/dev/null || continue
        # Fedora has the library in lib64, and the headers in lib.
        if compgen -G "$folder/../lib*/clang/*/include/stddef.h" >/dev/null; then return 0; fi
    done
    return 1
}

# Whether prerequisite $1 is there, in whatever version.
is_installed() {
    case $1 in
    c++) [[ -n ${CXX:-} ]] || has_command c++ ;;
    libclang) has_libclang ;;
    # Most systems package an older version, so none is installed, and `node_problem` says what to do.
    node) ;;
    python | venv) python3 -c 'import ensurepip, venv' 2>/dev/null ;;
    *) PATH=$PATH:/usr/sbin has_command "$1" ;;
    esac
}

# Prints why prerequisite $1 cannot be used, or nothing if it can.
problem_with() {
    if ! is_installed "$1"; then
        # shellcheck disable=SC2046  # Each word is a package.
        installation_advice $(packages_of "$1")
        return
    fi
    case $1 in
    c++) compiler_problem ;;
    node) node_problem ;;
    python) python_problem ;;
    chromium) chromium --version &>/dev/null || echo "chromium is installed, but does not start" ;;
    esac
}

# RocksDB needs these versions. They are also the first to know `using enum`.
compiler_problem() {
    ${CXX:-c++} -std=c++20 -fsyntax-only -x c++ - <<<'enum class E { a }; using enum E;' &>/dev/null ||
        echo "GCC 11 or Clang 13 or later is needed, and the compiler is $(${CXX:-c++} --version 2>&1 | head -n 1). Name a newer one in CXX"
}

node_problem() {
    local version
    version=$(node --version 2>/dev/null) || version=
    is_at_least "${version#v}" 26 && has_command npm ||
        echo "Node.js 26 or later is needed, with npm, and this machine has ${version:-none}. Install it from https://nodejs.org"
}

# The packages that the tests pin have wheels for these versions.
python_problem() {
    python3 -c 'import sys; sys.exit(not (3, 10) <= sys.version_info[:2] <= (3, 13))' ||
        echo "Python 3.10 to 3.13 is needed, and this is $(python3 --version)"
}

# --- Installation.

package_manager() {
    local manager
    for manager in apt-get dnf zypper pacman; do
        if has_command $manager; then echo $manager && return; fi
    done
}

# Prints the packages of prerequisite $1. On an unknown system, these are Debian's.
packages_of() {
    local manager
    manager=$(package_manager)
    awk -v name="$1" -v manager="${manager:-apt-get}" '
        $1 == "name" { for (i = 2; i <= NF; i++) if ($i == manager) column = i }
        $1 == name { packages = $column }
        END { gsub(",", " ", packages); print (packages ? packages : name) }' <<<"$PACKAGES"
}

# Says how to install the packages that the arguments name.
installation_advice() {
    local command
    case $(package_manager) in
    apt-get) command="apt-get update && apt-get install $*" ;;
    dnf) command="dnf install $*" ;;
    zypper) command="zypper install $*" ;;
    pacman) command="pacman -S $*" ;;
    *) echo "packages are missing. Install what Debian calls: $*" && return ;;
    esac
    echo "packages are missing. Run this as root: $command"
}

# Whether these scripts can install packages by themselves. On a terminal, sudo may ask for a password.
can_install() {
    has_command apt-get || return 1
    ((EUID == 0)) || sudo --non-interactive true 2>/dev/null || { [[ -t 0 ]] && has_command sudo; }
}

# Installs the packages that the arguments name. Returns 1 if that is impossible or fails.
try_to_install() {
    can_install || return 1
    echo "Installing $*" >&2
    # One unreachable source makes the update fail, although the others may have the packages.
    as_root sh -c 'apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends ca-certificates "$@"' sh "$@" >&2
}

# Like try_to_install, but a failure ends the script with the command that installs the packages.
install_packages() {
    (($# == 0)) || try_to_install "$@" || fail "$(installation_advice "$@")"
}

# Prints the packages of those prerequisites among the arguments that are not installed.
missing_packages() {
    local name
    for name; do
        is_installed "$name" || packages_of "$name"
    done
}

# Installs the prerequisites that the arguments name. Ends the script unless all of them can be used afterwards.
require() {
    local name problem
    # shellcheck disable=SC2046  # Each word is a package.
    install_packages $(missing_packages "$@")
    for name; do
        problem=$(problem_with "$name")
        [[ -z $problem ]] || fail "$problem"
    done
}

# Installs prerequisite $1 if it is missing and that is possible. If it cannot be used afterwards, prints why.
provide() {
    local output
    case $1 in
    redis | prometheus)
        if ! output=$("scripts/setup/fetch-$1" 2>&1); then
            # The last line of a failed script is its reason.
            output=${output##*"fetch-$1: "}
            tail -n 1 <<<"${output:-scripts/setup/fetch-$1 has failed}"
        fi
        ;;
    *)
        # shellcheck disable=SC2046  # Each word is a package.
        is_installed "$1" || try_to_install $(packages_of "$1") || true
        problem_with "$1"
        ;;
    esac
}

# Prints parts of the names of the tests that need prerequisite $1, one on each line.
tests_that_need() {
    awk -v program="$1" '$1 == program { print $2 }' tests/third-party-programs.txt
}

# --- Rust.

require_rust() {
    # If the toolchain was installed for this user only, it may not be in a script's PATH.
    has_command cargo || PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
    if ! has_command cargo; then
        require curl
        echo "Installing Rust for this user, with rustup" >&2
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs |
            sh -s -- -y --no-modify-path --profile minimal --default-toolchain none >&2 ||
            fail "Rust could not be installed; see https://rustup.rs"
    fi

    local needed version
    needed=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
    # With rustup, this command installs the pinned toolchain if it is missing.
    version=$(cargo --version | cut -d ' ' -f 2) || fail "cargo does not start; see https://rustup.rs"
    is_at_least "$version" "$needed" || fail "Rust $needed or later is needed, and this is $version. Install it from https://rustup.rs"
}

require_nextest() {
    ! cargo nextest --version &>/dev/null || return 0
    echo "Compiling cargo-nextest, which runs the tests. That takes up to 5 minutes on two processors." >&2
    # The program mostly waits, so optimising it would cost more time than it saves.
    CARGO_PROFILE_DEV_DEBUG=false with_progress env -u CARGO_TARGET_DIR \
        cargo install --quiet --debug --locked cargo-nextest --version 0.9.143 >&2
}

# Installs what a build of Cirrus needs, and the further prerequisites that the arguments name.
# shellcheck disable=SC2120  # Most scripts need no further ones.
install_missing() {
    require c++ libclang "$@"
    require_rust
}

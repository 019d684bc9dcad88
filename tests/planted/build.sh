# shellcheck shell=bash
# Builds programs from a copy of the source code that has all planted bugs. Source this after scripts/setup/build-environment.sh.

# Writes the patched source code to the empty directory $1.
write_planted_source() {
    local directory=$1 patch
    git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents --preserve=mode -t "$directory"
    for patch in tests/planted/*.patch tests/hostile/*.patch; do
        # Git would ignore a patch for files outside of its working copy, so it must not find one above.
        GIT_DIR=/dev/null git -C "$directory" apply "$PWD/$patch" || fail "$patch does not fit the source code any more"
    done

    # With a version of their own, the copy's crates do not replace those of the working copy in the target directory. Otherwise, later
    # builds would watch the copy's files, and miss changes to the real ones. For the same reason, the programs get names of their own.
    sed -i 's/^version = "\(.*\)"$/version = "\1-planted"/' "$directory/Cargo.toml"
    sed -i 's/^name = "cirrus-simulate"$/name = "cirrus-planted"/' "$directory/crates/tools/simulator/Cargo.toml"
    rename_binary "$directory" cirrus-planted-node
}

# Brings the copy in $1 up to date. Unchanged files and folders keep their times, so that cargo can reuse what it compiled.
update_planted_copy() {
    local copy=$1 fresh=$1.new file
    rm -rf "$fresh"
    mkdir -p "$fresh" "$copy"
    write_planted_source "$fresh"

    find "$copy" -type f -printf '%P\0' | while IFS= read -r -d '' file; do
        if cmp -s "$fresh/$file" "$copy/$file"; then printf '%s\0' "$fresh/$file"; else printf '%s\0' "$copy/$file"; fi
    done | xargs -0 rm -f
    find "$copy" -mindepth 1 -type d -empty -delete

    # Only new and changed files are left.
    cp -R "$fresh/." "$copy"
    rm -rf "$fresh"
}

# Builds $CARGO_TARGET_DIR/debug/$1: the simulator `cirrus-planted`, or the binary `cirrus-planted-node`.
build_planted() {
    local copy=$CARGO_TARGET_DIR/planted
    install_missing
    require_any_rocksdb
    update_planted_copy "$copy"
    (cd "$copy" && build_dev "$1")
}

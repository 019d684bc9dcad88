# A tag such as v0.2.0 makes a release with all packages. If the repository has the variable IMAGE_REGISTRY, the image also goes to that
# registry, under the repository's own name. The secrets REGISTRY_USER and REGISTRY_PASSWORD are for a registry that is not GitHub's.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/long-checks.yml

  packages:
    strategy:
      matrix:
        # The packages need the build machine's glibc or a newer one, so these are the oldest runners.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: |
          binary=$(scripts/release/build)
          CIRRUS_BINARY=$binary scripts/release/package
      - run: cp "$(scripts/release/package-python)" dist
      - run: scripts/ci/check-containers --image dist/*.oci.tar image
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist

  publish:
    needs: [checks, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      IMAGE: ${{ vars.IMAGE_REGISTRY && format('{0}/{1}', vars.IMAGE_REGISTRY, github.repository) || 'localhost/cirrus' }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: scripts/release/packaging/complete-release "$GITHUB_REF_NAME" "${IMAGE,,}" dist >"$RUNNER_TEMP/notes.md"
      - name: Push the image
        if: vars.IMAGE_REGISTRY
        env:
          ACCOUNT: ${{ secrets.REGISTRY_USER || github.actor }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          buildah login --username "$ACCOUNT" --password-stdin "${IMAGE%%/*}" <<<"$PASSWORD"
          buildah manifest create release
          for archive in dist/*.oci.tar; do buildah manifest add release "oci-archive:$archive"; done
          buildah manifest push --all release "docker://${IMAGE,,}:${GITHUB_REF_NAME#v}"
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file "$RUNNER_TEMP/notes.md" dist/*
        env:
          GH_TOKEN: ${{ github.token }}

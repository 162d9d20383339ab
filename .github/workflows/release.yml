# Tests and builds everything. If all of that succeeds for a version's tag, it publishes the image and the Helm chart,
# and then the wheels, because PyPI accepts a version only once. Started on a branch, it only pushes to ghcr.io/OWNER/rehearsal.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  wheels:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: pipx run cibuildwheel==4.4.0  # configured by [tool.cibuildwheel] in pyproject.toml
      - run: .github/check-distributions wheelhouse/*.whl
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: wheels-${{ matrix.os }}
          path: wheelhouse/*.whl

  source:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - name: Check that the tag is the package's version
        if: startsWith(github.ref, 'refs/tags/v')
        run: grep -Fx "__version__ = \"${GITHUB_REF_NAME#v}\"" rusd/__init__.py
      - name: Check that `make release` has prepared this commit for this repository
        run: make release REPOSITORY="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" && git diff --exit-code
      - run: pipx run build --sdist
      - run: .github/check-distributions dist/*.tar.gz
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: source
          path: dist/*.tar.gz

  containers:
    needs: [test, wheels, source]
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
      id-token: write  # keyless signing, so no key is stored
      attestations: write
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - uses: sigstore/cosign-installer@faadad0cce49287aee09b3a48701e75088a2c6ad  # v4.0.0
        with:
          cosign-release: v3.0.4
      - uses: anchore/sbom-action/download-syft@f8bdd1d8ac5e901a77a92f111440fdb1b593736b  # v0.20.6
        with:
          syft-version: v1.44.0
      - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4  # v4.3.1
        with:
          version: v4.2.0
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0  # v5.0.0
        with:
          pattern: image-*
          path: dist
          merge-multiple: true
      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}
          [[ $GITHUB_REF == refs/tags/v* ]] || registry+=/rehearsal
          echo "REGISTRY=$registry" >> "$GITHUB_ENV"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
      - run: make push-image ARCH=amd64
      - run: make push-image ARCH=arm64
      - run: make push-index push-chart sign
      - id: digests
        run: printf 'image=%s\nchart=%s\n' "$(cat dist/image.digest)" "$(cat dist/chart.digest)" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a  # v3.0.0
        with:
          subject-name: ${{ env.REGISTRY }}/rusd
          subject-digest: ${{ steps.digests.outputs.image }}
          push-to-registry: true
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a  # v3.0.0
        with:
          subject-name: ${{ env.REGISTRY }}/charts/rusd
          subject-digest: ${{ steps.digests.outputs.chart }}
          push-to-registry: true

  pypi:
    needs: containers
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write  # trusted publishing, so no PyPI token is stored
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0  # v5.0.0
        with:
          pattern: "{source,wheels-*}"
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33  # v1.14.2

  github-release:
    needs: pypi
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          pages="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --title "rusd ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($pages/CHANGELOG.md), and [how to install it]($pages/docs/getting-started/install.md)."

  # macOS is experimental, so no job above waits for these two.
  macos-wheels:
    runs-on: macos-15  # cryptography has no wheels for Intel Macs
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8  # v5.0.0
      - run: pipx run cibuildwheel==4.4.0
      - run: .github/check-distributions wheelhouse/*.whl
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: macos-wheels
          path: wheelhouse/*.whl

  macos-pypi:
    needs: [pypi, macos-wheels]
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0  # v5.0.0
        with:
          name: macos-wheels
          path: dist
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33  # v1.14.2

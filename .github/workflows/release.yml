name: Release

# A tag such as v0.1.0 publishes a release. A manual run only builds and tests the files.
# docs/internals/releasing.md lists the settings and variables that this needs.
on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: scripts/check advisories

  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, parts: archive wheel npm deb image sbom chart}
          - {runner: ubuntu-24.04-arm, parts: archive wheel npm deb image sbom}
          - {runner: macos-15, parts: archive wheel npm}
          - {runner: macos-15-intel, parts: archive wheel npm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - name: Check that the tag is the version, and that the version has frozen data and a changelog
        if: github.event_name == 'push'
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          ls "cluster-tests/upgrades/frozen/$(cut -d . -f 1,2 <<<"$version").tar.xz"
          grep -Fx "## ${version%%-*}" CHANGELOG.md
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@249970729cb0ef3589644e2896645e5dc5ba9c38 # v6.5.0
        with:
          node-version: 26
      - if: runner.os == 'Linux'
        uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
        with:
          go-version-file: cluster-tests/sdk/go/go.mod
          cache: false
      - if: runner.os == 'Linux'
        uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: rustup update stable --no-self-update
      - name: Install GNU tools
        if: runner.os == 'macOS'
        run: |
          brew install coreutils gnu-tar
          for formula in coreutils gnu-tar; do echo "$(brew --prefix $formula)/libexec/gnubin"; done >>"$GITHUB_PATH"
      - name: Build
        env:
          BRISTLECONE_MAINTAINER: ${{ vars.MAINTAINER }}
        run: |
          scripts/deploy/release --out files --image "ghcr.io/$(tr '[:upper:]' '[:lower:]' <<<"$GITHUB_REPOSITORY")" \
            ${{ matrix.parts }}
      - name: Run a workflow with the wheel
        run: |
          python -m pip install files/*.whl temporalio
          python cluster-tests/deploy/first_workflow.py
      - name: Run the binary of the npm package
        run: |
          cd "$(mktemp -d)"
          npm install --offline "$GITHUB_WORKSPACE"/files/*.npm.tgz
          npx --offline bristlecone version
      - name: Keep one copy of the npm package that all platforms share
        if: matrix.runner != 'ubuntu-24.04'
        run: find files -name '*.npm.tgz' ! -name '*-linux-*' ! -name '*-darwin-*' -delete
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: files-${{ matrix.runner }}
          path: files/bristlecone*

  # This job and the next read the same uploads as the jobs that publish.
  compare:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          path: files
          pattern: files-*
          merge-multiple: true
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version
      - name: Check that each package has the notices, and the binary of its platform's archive
        run: scripts/deploy/check_files.py files

  test:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, skips: --no-skips}
          # A preview. Some of the servers that the tests need may have no build for Arm.
          - {runner: ubuntu-24.04-arm, skips: ""}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
          # The test of upgrades builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/test-tools
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: files-${{ matrix.runner }}
          path: target/release-files
      # ci.yml explains root.
      - name: Run the tests against real processes and the SDKs with the archive's binary
        run: |
          sudo install -d /opt/release
          sudo tar --extract --strip-components=1 --directory /opt/release --file target/release-files/*.tar.gz
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" BRISTLECONE_BIN=/opt/release/bristlecone \
            scripts/test --ci --long ${{ matrix.skips }} api_fuzz cluster faults restarts soak upgrades \
            python go oldest_sdk typescript java security one_node containers safeguards service standby
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: test-logs-${{ matrix.runner }}
          path: target/test-logs/*.log

  publish:
    if: github.event_name == 'push'
    needs: [advisories, compare, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      # Sigstore signs for this workflow's identity, so there is no key to keep.
      id-token: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: files-*
          merge-multiple: true
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - uses: azure/setup-helm@9bc31f4ebc9c6b171d7bfbaa5d006ae7abdb4310 # v5.0.1
        with:
          version: v4.2.0
      - name: Sign the checksums
        run: |
          sha256sum bristlecone* >SHA256SUMS
          cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
      - name: Push and sign the image and the chart
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,} charts=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts
          version=${GITHUB_REF_NAME#v}
          # Buildah and Helm read this login too.
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          buildah manifest create all
          for file in *.image.tar; do buildah manifest add all "docker-archive:$file"; done
          buildah manifest push --all --format v2s2 --digestfile "$RUNNER_TEMP/digest" all "docker://$image:$version"
          cosign sign --yes "$image@$(cat "$RUNNER_TEMP/digest")"
          helm push "bristlecone-$version.tgz" "oci://$charts" 2>&1 | tee "$RUNNER_TEMP/pushed"
          cosign sign --yes "$charts/bristlecone@$(sed -n 's/^Digest: //p' "$RUNNER_TEMP/pushed")"
      - name: Create the release
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            --prerelease=${{ contains(github.ref_name, '-') }} bristlecone* SHA256SUMS*

  pypi:
    # Set this variable once PyPI has the project, with this workflow as its trusted publisher.
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: files-*
          merge-multiple: true
      # Twine exchanges the workflow's identity for a token.
      - run: pipx run twine==7.0.0 upload --non-interactive ./*.whl

  npm:
    # Set this variable once npm has all five packages, with this workflow as their trusted publisher.
    if: vars.PUBLISH_TO_NPM == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: npm
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: files-*
          merge-multiple: true
      - uses: actions/setup-node@249970729cb0ef3589644e2896645e5dc5ba9c38 # v6.5.0
        with:
          node-version: 26
      - name: Publish the binaries, and then the package that depends on them
        run: |
          version=${GITHUB_REF_NAME#v}
          for file in ./bristlecone-"$version"-*.npm.tgz "./bristlecone-$version.npm.tgz"; do
            npm publish "$file" --tag ${{ contains(github.ref_name, '-') && 'next' || 'latest' }}
          done

name: Release

# A tag such as v0.1.0 publishes a release. A manual run only builds the files.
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
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        if: github.event_name == 'push'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - uses: actions/setup-node@v4
        with:
          node-version: 24
      - if: runner.os == 'Linux'
        uses: actions/setup-go@v5
        with:
          go-version-file: cluster-tests/sdk/go/go.mod
          cache: false
      - if: runner.os == 'Linux'
        uses: mamba-org/setup-micromamba@v2
      - name: Install GNU tools
        if: runner.os == 'macOS'
        run: |
          brew install coreutils gnu-tar
          for formula in coreutils gnu-tar; do echo "$(brew --prefix $formula)/libexec/gnubin"; done >>"$GITHUB_PATH"
      - name: Build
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
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: files/bristlecone*

  publish:
    if: github.event_name == 'push'
    needs: build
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
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - uses: sigstore/cosign-installer@v4.0.0
      - uses: azure/setup-helm@v4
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
          gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes \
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
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1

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
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - uses: actions/setup-node@v4
        with:
          node-version: 24
      - name: Publish the binaries, and then the package that depends on them
        run: |
          version=${GITHUB_REF_NAME#v}
          for file in ./bristlecone-"$version"-*.npm.tgz "./bristlecone-$version.npm.tgz"; do
            npm publish "$file" --tag ${{ contains(github.ref_name, '-') && 'next' || 'latest' }}
          done

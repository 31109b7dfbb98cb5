# Pushing a tag vX.Y.Z publishes the image and the chart to the repository's registry, and creates
# a release with the wheel, the source archive and the chart. If the repository variable
# PUBLISH_TO_PYPI is true, it also publishes to PyPI. See docs/releasing.md for the checklist.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  files:
    name: Wheel, source archive and chart
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    outputs:
      # Any job of this run can replace an artifact under its name, but not under its id.
      artifact-id: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' pyproject.toml)
          if [[ $GITHUB_REF_NAME != "v$version" || $version == *dev* ]]; then
            echo "::error::Cannot release tag $GITHUB_REF_NAME with version $version. The tag must be vX.Y.Z and match a non-dev version in pyproject.toml."
            exit 1
          fi
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make packages REPOSITORY="ghcr.io/${GITHUB_REPOSITORY,,}"
      - uses: actions/upload-artifact@v7
        id: upload
        with:
          name: packages
          path: build/packages
          if-no-files-found: error

  test:
    needs: files
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository] actionlint refuses `$/`

  image:
    name: Publish image (${{ matrix.architecture }})
    needs: test
    strategy:
      matrix:
        include: # Native runners build and check each image without emulation.
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build the image
        run: |
          source=org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          make image IMAGE_OPTIONS="--label $source --label org.opencontainers.image.revision=$GITHUB_SHA"
      - name: Push the image
        env:
          ARCHITECTURE: ${{ matrix.architecture }}
          TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCHITECTURE
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker tag "dkv:${GITHUB_REF_NAME#v}" "$image"
          docker push "$image"

  registry:
    name: Publish multi-platform image and chart
    needs: [files, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          artifact-ids: ${{ needs.files.outputs.artifact-id }}
          path: build/packages
      - name: Push the image and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          helm push build/packages/dkv-*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"

  release:
    name: Publish the release
    needs: [files, registry]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          artifact-ids: ${{ needs.files.outputs.artifact-id }}
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          PRERELEASE: ${{ contains(github.ref_name, 'rc') }}
        run: |
          gh release create "$GITHUB_REF_NAME" dkv-* SHA256SUMS --repo "$GITHUB_REPOSITORY" \
            --verify-tag --prerelease="$PRERELEASE" --title "dkv ${GITHUB_REF_NAME#v}" \
            --notes "[Changelog and upgrade notes]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)"

  # This job comes last, because PyPI never lets a file be replaced.
  pypi:
    name: Publish to PyPI
    needs: [files, release]
    if: vars.PUBLISH_TO_PYPI == 'true'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      contents: read
      id-token: write # Trusted publishing exchanges this token for a short-lived one from PyPI.
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          artifact-ids: ${{ needs.files.outputs.artifact-id }}
          path: build/packages
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Upload the wheel and the source archive
        run: |
          python3 -m venv .venv
          .venv/bin/pip install --constraint requirements/release.txt uv
          .venv/bin/uv publish --trusted-publishing always build/packages/*.whl build/packages/*.tar.gz

# docs/releasing.md describes the procedure, and the variable and secrets that this workflow needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.RELEASE_REGISTRY }}

jobs:
  preflight:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the tag, the changelog and the registry
        run: |
          fail() { echo "::error::$1"; exit 1; }
          version="${GITHUB_REF_NAME#v}"
          grep -qxF "version = \"$version\"" Cargo.toml || fail "Cargo.toml does not have the version $version"
          grep -qxF "## $version" CHANGELOG.md || fail "CHANGELOG.md has no section for $version"
          [ -n "$REGISTRY" ] || fail "set the repository variable RELEASE_REGISTRY"

  gate:
    needs: preflight
    uses: ./.github/workflows/ci.yml

  macos:
    needs: preflight
    strategy:
      matrix:
        include:
          - {architecture: amd64, target: x86_64-apple-darwin}
          - {architecture: arm64, target: aarch64-apple-darwin}
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.95.0
        with:
          targets: ${{ matrix.target }}
      - run: brew install protobuf
      - name: Build clusterctl
        env:
          ARCHITECTURE: ${{ matrix.architecture }}
          TARGET: ${{ matrix.target }}
          LANDBRIDGE_IMAGE_REPOSITORY: ${{ vars.RELEASE_REGISTRY }}/landbridge
          LANDBRIDGE_REQUIRE_MAP: "1"
        run: |
          cargo build --locked --release --package clusterctl --target "$TARGET"
          mkdir files content
          cp "target/$TARGET/release/clusterctl" LICENSE content
          tar -cf "files/clusterctl_${GITHUB_REF_NAME#v}_darwin_$ARCHITECTURE.tar" -C content clusterctl LICENSE
      - uses: actions/upload-artifact@v4
        with:
          name: macos-${{ matrix.architecture }}
          path: files/*

  # This job publishes the image and the chart, so it runs after everything else that can fail.
  linux:
    needs: [gate, macos]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: buildpack-deps:bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Build before the login, so that no build script of a dependency runs beside the credentials.
      - run: cargo xtask release --registry "$REGISTRY"
      - name: Log in to the registry
        shell: bash
        env:
          USERNAME: ${{ secrets.REGISTRY_USERNAME }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          apt-get install --yes --no-install-recommends skopeo
          printf %s "$PASSWORD" | skopeo login --username "$USERNAME" --password-stdin "${REGISTRY%%/*}"
      - run: cargo xtask release --push "$REGISTRY"
      - uses: actions/upload-artifact@v4
        with:
          name: linux
          path: target/releases/landbridge-*/*

  draft:
    needs: linux
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: downloads
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          mkdir files
          find downloads -type f -exec mv --target-directory files {} +

          # The Linux job has collected the licences for all platforms.
          for archive in files/clusterctl_*_darwin_*.tar; do
            tar --append --file "$archive" --directory files THIRD-PARTY-LICENSES.txt
            gzip --no-name "$archive"
          done
          (cd files && sha256sum clusterctl_*_darwin_*.tar.gz > SHA256SUMS.darwin)

          awk -v heading="## ${GITHUB_REF_NAME#v}" '/^## /{is_wanted = ($0 == heading); next} is_wanted' CHANGELOG.md > notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md files/*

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
      - uses: dtolnay/rust-toolchain@1.100.1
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
          mkdir files
          cp "target/$TARGET/release/clusterctl" "files/darwin_$ARCHITECTURE"
      - uses: actions/upload-artifact@v4
        with:
          name: macos-${{ matrix.architecture }}
          path: files/*

  # This job publishes the image and the chart, so it runs after everything else that can fail.
  linux:
    needs: [gate, macos]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: buildpack-deps:bookworm
      options: --privileged --cgroupns=host --init --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Build before the login, so that no build script of a dependency runs beside the credentials.
      - run: cargo xtask release --registry "$REGISTRY"
      # A published version cannot be replaced, so test the files first.
      - run: cargo xtask soak release target/releases/landbridge-*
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
          for architecture in amd64 arm64; do
            install --mode 755 "files/darwin_$architecture" clusterctl-for-macos
            rm "files/darwin_$architecture"
            tar --create --gzip --owner 0 --group 0 --numeric-owner --transform 's/-for-macos//;s,files/,,' \
              --file "files/clusterctl_${GITHUB_REF_NAME#v}_darwin_$architecture.tar.gz" \
              clusterctl-for-macos LICENSE files/THIRD-PARTY-LICENSES.txt
          done
          (cd files && sha256sum clusterctl_*_darwin_*.tar.gz > SHA256SUMS.darwin)

          awk -v heading="## ${GITHUB_REF_NAME#v}" '/^## /{is_wanted = ($0 == heading); next} is_wanted' CHANGELOG.md > notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md files/*

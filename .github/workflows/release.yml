# Builds, tests and publishes the release for a tag that `make -f packaging/Makefile tag` created.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # This job runs downloaded build tools, so it has neither secrets nor write access.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The build needs Debian and root, because it tests the packages in a chroot.
    container:
      image: python:3.14-bookworm
      options: --init --privileged
    env:
      # The checkout belongs to the runner's user, but the container runs as root.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests take earlier versions from the history.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: make -f packaging/Makefile release
        env:
          DEB_MAINTAINER: ${{ vars.DEB_MAINTAINER }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release
          path: out/release
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      actions: write
      contents: write
      packages: write
    env:
      TAG: ${{ github.ref_name }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests take earlier versions from the history.
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
          path: out/release
      - run: make -f packaging/Makefile sign
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
      - run: make -f packaging/Makefile apt-repository
        env:
          APT_KEY: ${{ secrets.APT_KEY }}
      - run: make -f packaging/Makefile publish-image
        env:
          IMAGE: ghcr.io/${{ github.repository }}
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}
      - run: make -f packaging/Makefile publish
        env:
          GH_TOKEN: ${{ github.token }}
      - run: make -f packaging/Makefile publish-site
        env:
          GH_TOKEN: ${{ github.token }}

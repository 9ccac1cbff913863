# Builds the programs, Debian packages and images for x86-64 and aarch64, each on a machine of its
# architecture. A tag `vVERSION` also pushes the images and drafts a release; a manual run on a
# branch only builds. CONTRIBUTING.md names the variables and the secret.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  IMAGE: ${{ vars.IMAGE }}

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.read.outputs.version }}
    steps:
      - uses: actions/checkout@v7
      - id: read
        name: The tag is the version of the sources
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_TYPE" = tag ] && [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version"
            exit 1
          fi
          echo "version=$version" >> "$GITHUB_OUTPUT"

  packages:
    needs: version
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # The compiler of the Dockerfile.
    container:
      image: rust:1.100-bookworm
      # The loads for the profile need io_uring.
      options: --security-opt seccomp=unconfined --ulimit memlock=-1
    timeout-minutes: 150
    env:
      NAME: trunkline-${{ needs.version.outputs.version }}-linux-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v2
      - name: Debian package
        run: |
          mkdir dist
          scripts/packaging/with-old-glibc scripts/packaging/build-deb --output dist/
      # The step before has built both programs, and written the completions.
      - name: Archive of the programs
        run: |
          install -D --strip --target-directory="$NAME" target/pgo/trunkline target/release/trunkline-bench
          cp LICENSE README.md CHANGELOG.md target/release/third-party-notices "$NAME"
          cp --recursive target/release/completions scripts/packaging/{trunkline.8,trunkline-bench.1} "$NAME"
          "$NAME/trunkline" --version
          tar --create --gzip --file="dist/$NAME.tar.gz" "$NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  images:
    needs: [version, packages]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: packages-${{ matrix.arch }}
          path: packaged
      - name: Build
        run: |
          tar --extract --file packaged/*.tar.gz --directory packaged --strip-components 1
          docker build -f scripts/packaging/Dockerfile -t "trunkline:$ARCH" .
          docker build -f scripts/packaging/Dockerfile -t "trunkline:root-$ARCH" --target root .
      - name: The compose file becomes healthy under Docker's default profile
        run: |
          docker tag "trunkline:$ARCH" trunkline
          export COMPOSE_FILE=scripts/packaging/compose.yaml
          trap 'docker compose logs; docker compose down --volumes' EXIT
          docker compose up --no-build --detach --wait --wait-timeout 120
          docker run --rm --entrypoint trunkline-bench trunkline run --start trunkline --duration 1s
      - name: Save
        run: docker save --output "images-$ARCH.tar" "trunkline:$ARCH" "trunkline:root-$ARCH"
      - uses: actions/upload-artifact@v7
        with:
          name: images-${{ matrix.arch }}
          path: images-${{ matrix.arch }}.tar
          if-no-files-found: error

  # Nothing is published unless everything was built.
  publish:
    if: github.ref_type == 'tag'
    needs: [version, packages, images]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: dist
          merge-multiple: true
      - name: Push the images
        if: env.IMAGE != ''
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: |
          docker login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}" <<< "$REGISTRY_PASSWORD"
          for arch in amd64 arm64; do
            docker load --input "dist/images-$arch.tar"
            for variant in "$arch" "root-$arch"; do
              docker tag "trunkline:$variant" "$IMAGE:$VERSION-$variant"
              docker push "$IMAGE:$VERSION-$variant"
            done
          done
          for tag in "$VERSION" "$VERSION-root"; do
            docker buildx imagetools create --tag "$IMAGE:$tag" "$IMAGE:$tag-amd64" "$IMAGE:$tag-arm64"
          done
      - name: Draft the release
        working-directory: dist
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -- *.deb *.tar.gz > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Trunkline $VERSION" \
            --notes "CHANGELOG.md lists the changes." -- *.deb *.tar.gz SHA256SUMS

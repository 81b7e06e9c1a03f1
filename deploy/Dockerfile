# Builds the same image as `cargo xtask images`, for people who build with Docker:
#
#   docker build --file deploy/Dockerfile --tag registry.example/landbridge:0.1.0 .

FROM debian:bookworm AS build
# `rustc-web` is Debian's current Rust. Setup installs all other tools.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates cargo-web gcc git libc6-dev rustc-web
WORKDIR /landbridge
COPY . .
RUN cargo xtask setup --without-tests && cargo xtask images --root /image

FROM scratch
COPY --from=build /image /
ENV PATH=/usr/bin

# Builds the same image as `cargo xtask images`, for people who build with Docker:
#
#   docker build --file deploy/Dockerfile --tag registry.example/landbridge:0.1.0 .

FROM rust:1.100-bookworm AS build
WORKDIR /landbridge
COPY . .
# Setup installs all other tools.
RUN cargo xtask setup --without-tests && cargo xtask images --root /image

FROM scratch
COPY --from=build /image /
ENV PATH=/usr/bin

# gala-mpi in an image, for Docker, Podman or Buildah, from the root of the source:
#
#   docker build -f containers/Dockerfile -t gala-mpi .
#   docker run --rm --shm-size=1g gala-mpi mpirun -n 4 gala-mpi train --preset cartpole --out /tmp/cartpole
#
# It has MPICH, for one node. On a cluster the site's MPI is bound in and used in its place: docs/clusters.md.
FROM python:3.12-slim-bookworm AS build
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*
COPY . /src
RUN python -m venv /opt/gala-mpi \
    && /opt/gala-mpi/bin/pip install --no-cache-dir -c /src/constraints.txt "/src[mpich,analysis,fmu]"

FROM python:3.12-slim-bookworm
COPY --from=build /opt/gala-mpi /opt/gala-mpi
COPY jobs /opt/gala-mpi/jobs
ENV PATH=/opt/gala-mpi/bin:$PATH
CMD ["gala-mpi", "--help"]

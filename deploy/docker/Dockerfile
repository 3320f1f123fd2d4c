# Oncekeeper without an application. From the repository's folder: docker build -f deploy/docker/Dockerfile -t oncekeeper .
# docs/operate/services.md says how to add yours.
ARG PYTHON=3.15
FROM python:${PYTHON}-slim

# Process 1 must remove processes whose parents have ended. A node does not do that; tini does.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends tini \
 && rm -rf /var/lib/apt/lists/*

# The versions that the tests ran with. uv checks the hashes in this file, too.
RUN --mount=type=bind,target=/src,rw \
    python -m venv /tmp/uv \
 && /tmp/uv/bin/pip install --no-cache-dir "$(grep -o '^uv==[^ ]*' /src/requirements.lock)" \
 && /tmp/uv/bin/uv pip install --system --no-cache --constraints /src/requirements.lock "/src[kafka,postgres]" \
 && rm -rf /tmp/uv

# A new volume gets the owner of the folder in the image.
RUN useradd --uid 10001 --create-home oncekeeper \
 && install --directory --owner oncekeeper --group oncekeeper --mode 0700 /var/lib/oncekeeper
USER 10001
WORKDIR /app
ENV ONCEKEEPER_CLUSTER=/var/lib/oncekeeper

ENTRYPOINT ["tini", "--"]
CMD ["oncekeeper", "cluster", "up"]

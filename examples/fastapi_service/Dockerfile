# Build this image from the repository root, because it installs dkv from source.
ARG BASE_IMAGE=python:3.15.1-slim-bookworm
FROM ${BASE_IMAGE}
ARG PIP_INDEX_URL=https://pypi.org/simple
COPY requirements/runtime.txt requirements/dev.txt examples/fastapi_service/requirements.txt /src/
RUN python3 -m venv /opt/greeter \
    && /opt/greeter/bin/pip install --no-cache-dir -c /src/dev.txt -r /src/requirements.txt
COPY pyproject.toml README.md LICENSE /src/
COPY dkv /src/dkv
COPY actors /src/actors
COPY services /src/services
COPY cli /src/cli
RUN /opt/greeter/bin/pip install --no-cache-dir -c /src/runtime.txt /src
WORKDIR /app
COPY --chown=1000 examples/fastapi_service/greeter.py .
USER 1000
EXPOSE 8000
CMD ["/opt/greeter/bin/uvicorn", "--factory", "greeter:create_app", "--host", "0.0.0.0"]

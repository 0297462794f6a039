# One image for your project's relay, consumers and one-off commands.
# Copy this file and Dockerfile.dockerignore next to your manage.py, then run:
#   docker build -t myproject .
# Your requirements.txt must list this package with the extras that you use. It is not on PyPI yet, so
# give its git URL or a wheel. The build stage then needs git, or a COPY of the wheel.
# The option --metrics-port in the Compose and Kubernetes files needs the extra "prometheus".

FROM python:3.15-slim AS build
WORKDIR /app
COPY requirements.txt ./
RUN python -m venv /opt/venv && /opt/venv/bin/pip install --no-cache-dir -r requirements.txt

FROM python:3.15-slim
WORKDIR /app
ENV PATH=/opt/venv/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
RUN useradd --system --uid 10001 --no-create-home app
COPY --from=build /opt/venv /opt/venv
COPY . .
USER 10001
# The exec form makes the command process 1, so that it receives SIGTERM and can stop cleanly.
ENTRYPOINT ["python", "manage.py"]
CMD ["outbox_relay"]

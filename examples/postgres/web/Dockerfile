FROM debian:trixie-slim
RUN apt-get update \
 && apt-get install --yes --no-install-recommends python3-psycopg \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /app
COPY app.py .
USER nobody
CMD ["python3", "app.py"]

# A process service needs no Docker, so this app also runs in a CI job that is itself a container.
services:
  web:
    provider:
      type: process
      options:
        command: python3 -m http.server $$PORT
        files: [index.html]
    ports:
      - "127.0.0.1:${WEB_PORT:-8080}:8000"
    deploy:
      replicas: 2
